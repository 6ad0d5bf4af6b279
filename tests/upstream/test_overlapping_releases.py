"""Real programs whose old and new containers cannot run together."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from benchmarks.cluster.releases.sites import DATABASE, build_service, run_sites
from dray.cli.base.exit_status import ExitCode

STOP_FIRST = {"deploy": {"update_config": {"order": "stop-first"}}}


def deploy_and_fetch(sites, project, web, **others):
    """Deploy a release that must succeed and serve."""
    status, messages = sites.deploy(project, web, **others)
    assert status == 0, messages
    wait_for_page(sites, project, f"release {web['environment']['RELEASE']}")


def wait_for_page(sites, project, page):
    """Wait until a site responds with a page."""
    sites.cluster.wait(lambda: sites.fetch(project) == page, page, deadline_s=90, poll_s=1)


def check_blocked_migration(sites, project, options):
    """The migration waits for the old container's transaction, and all requests wait behind it."""
    environment = {
        "GUNICORN_CMD_ARGS": options,
        "PASSWORD": "secret",
        "QUERY": "select * from orders",
        "TRANSACTION": "select * from orders",
    }
    old = build_service("gunicorn", {**environment, "RELEASE": 1})
    migration = "alter table orders add if not exists note text"
    new = build_service("gunicorn", {**environment, "RELEASE": 2, "MIGRATION": migration})
    deploy_and_fetch(sites, project, old, db=DATABASE)
    with sites.visit(project):
        status, messages = sites.deploy(project, new, db=DATABASE)
        assert status == ExitCode.ROLLED_BACK, messages
        assert "order: stop-first" in messages
        # PostgreSQL does not notice that the migration's client is gone.
        assert sites.fetch(project) == ""
        sites.cluster.wait(
            lambda: f"{project}/web" in sites.cluster.try_dray("status")[1],
            "status reports the service",
            deadline_s=90,
            poll_s=3,
        )
        deploy_and_fetch(sites, project, new | STOP_FIRST, db=DATABASE)


def check_polling_bot(sites):
    """The API ends one copy's long poll when the other one polls, and that copy exits."""
    api = build_service("node", {})
    old, new = (build_service("node", {"POLL": "http://api:8000/poll", "RELEASE": n}) for n in "12")
    new["environment"]["LOAD_S"] = "20"  # it polls before it serves
    workers = [build_service("php", {"RELEASE": release}) for release in "12"]
    deploy_and_fetch(sites, "bot", old, api=api, worker=workers[0])
    status, messages = sites.deploy("bot", new, api=api, worker=workers[1])
    assert status == ExitCode.ROLLED_BACK, messages
    for text in ("order: stop-first", "new release: worker", "previous release: web"):
        assert text in messages
    wait_for_page(sites, "bot", "release 1")
    assert "dray revert -p bot" in messages
    sites.cluster.dray("revert", "-p", "bot", limit_s=150)
    assert "RELEASE=1" in sites.cluster.dray("exec", "bot/worker", "env")
    deploy_and_fetch(sites, "bot", new | STOP_FIRST, api=api, worker=workers[1])


@pytest.mark.timeout(1200)
def test_an_update_that_harms_the_old_container_ends_and_names_stop_first(lab_factory):
    """With that order, the same release works."""
    with run_sites(lab_factory(1)) as sites, ThreadPoolExecutor(3) as pool:
        checks = [
            pool.submit(check_blocked_migration, sites, "sync", "--timeout 0"),
            pool.submit(check_blocked_migration, sites, "threads", "--timeout 0 --threads 4"),
            pool.submit(check_polling_bot, sites),
        ]
    if errors := [error for check in checks if (error := check.exception())]:
        raise ExceptionGroup("some projects have failed", errors)
