"""A write may not add a second writer to a volume, and says when a volume starts empty."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.data.databases import identify_server
from dray.errors import FailedPrecondition
from dray.model import ServiceKey
from dray.scheduler.commands.core.rules.volumes import list_empty_volume_warnings
from dray.scheduler.commands.core.rules.writers import check_database_servers, check_orphan_takeover
from dray.scheduler.features.volumes.core.problems import list_server_symptoms
from dray.scheduler.store.core.records import ProjectRecord
from tests.support.builders import a_record, a_snapshot
from tests.unit.scheduler.commands.cluster import load, store

MOUNT = 'volumes: ["data:/var/lib/postgresql/data"]'
DB = f"image: postgres, {MOUNT}"
APP = 'image: app, volumes: ["data:/data"]'


def scaled(replicas):
    """Return a database with several replicas."""
    return f"{DB}, deploy: {{replicas: {replicas}}}"


@pytest.mark.parametrize(
    ("service", "server"),
    [
        ("image: postgres:17", "database"),
        ("image: postgres, command: -c fsync=on", "database"),
        ("image: mine, command: [docker-entrypoint.sh, postgres]", "database"),
        (
            "image: mine, command: [sh, -ec, 'init; A=1 exec gosu postgres /bin/postgres']",
            "database",
        ),
        ("image: mine, command: python3 /bin/patroni /patroni.yml", "database"),
        ("image: mine", "image mine"),
        ("image: postgres, command: psql -U postgres", ""),
        ("image: postgres, command: [sh, -c, 'pg_dump postgres | gzip']", ""),
        ("image: postgres, command: gosu postgres pg_basebackup", ""),
        ("image: postgres, command: postgres --version", ""),
        ("image: postgres, entrypoint: /backup.sh", ""),
    ],
)
def test_a_database_server_is_distinguished_from_its_tools(service, server):
    """They have the same image and mounts."""
    (spec,) = load(db=f"{service}, {MOUNT}").services
    assert identify_server(spec.task.container) == server


@pytest.mark.parametrize(
    ("service", "target"),
    [
        ("image: postgres:18", "/var/lib/postgresql/18/docker"),
        ("image: timescale/timescaledb-ha:pg17", "/opt/postgres/pgdata/data"),
        ("image: timescale/timescaledb, environment: {PGDATA: /pg/data}", "/pg"),
        ("image: mine, environment: {PGDATA: /pg}", "/pg"),
        ("image: mysql, command: --datadir=/db/files", "/db"),
        ("image: mine, command: mongod --dbpath /db", "/db"),
    ],
)
def test_two_database_replicas_on_a_custom_data_directory_are_refused(service, target):
    """The image, `PGDATA` or an option chooses it."""
    db = f'{service}, volumes: ["data:{target}"]'
    with pytest.raises(FailedPrecondition, match="2 database servers"):
        check_database_servers(store(db=db), store(db=f"{db}, deploy: {{replicas: 2}}"), "shop")


@pytest.mark.parametrize(
    "after",
    [
        {"db": DB, "postgres": DB},
        {"db": scaled(2)},
        {"db": f"{DB}, x-dray: {{autoscale: {{min: 1, max: 3, cpu_percent: 50}}}}"},
        {
            "db": DB,
            "copy": DB.replace("data:", "alias:"),
            "volumes": "data: , alias: {name: shop_data}",
        },
    ],
    ids=["renamed", "replicas", "autoscaled", "two keys"],
)
def test_a_second_database_server_on_a_volume_is_refused(after, check_text):
    """The message names both, and the way out."""
    with pytest.raises(FailedPrecondition) as caught:
        check_database_servers(store(db=DB), store(**after), "shop")
    check_text(str(caught.value))


@pytest.mark.parametrize(
    "services",
    [
        {"db": DB, "backup": f"image: restic, {MOUNT}"},
        {"db": DB, "old": scaled(0)},
        {"db": DB, "other": f"{DB}, environment: [PGDATA=/var/lib/postgresql/data/other]"},
        {"db": f"{DB}, deploy: {{replicas: 3, placement: {{max_replicas_per_node: 1}}}}"},
        {"db": f"{DB}, deploy: {{mode: global}}"},
        {"app": f"{APP}, deploy: {{replicas: 3}}", "nginx": APP},
    ],
    ids=["sidecar", "stopped", "own directory", "own volumes", "global", "uploads"],
)
def test_sharing_a_volume_but_no_database_files_is_allowed(services):
    """No two servers have the same files."""
    check_database_servers(a_snapshot(), store(**services), "shop")
    assert not list(list_server_symptoms(store(**services)))


def test_existing_database_conflicts_are_reported_and_may_not_grow():
    """Only more of them are refused."""
    before = store(db=scaled(3), postgres=DB)
    problems = [symptom.problem for symptom in list_server_symptoms(before)]
    assert [problem.subject for problem in problems] == ["shop/db", "shop/postgres"]
    assert problems[0].next_step == "dray scale shop/db=1"
    for after in (before, store(db=scaled(2), postgres=DB), store(postgres=DB)):
        check_database_servers(before, after, "shop")
    with pytest.raises(FailedPrecondition, match="4 database servers"):
        check_database_servers(before, store(db=scaled(4), postgres=DB), "shop")


def test_a_second_database_server_on_another_projects_volume_is_refused():
    """It names the volume as external."""
    before = store(db=DB)
    spec = replace(load("data: {name: shop_data, external: true}", db=DB), name="bank")
    after = replace(
        before,
        services={
            **before.services,
            ServiceKey("bank", "db"): a_record(spec.services[0], project="bank"),
        },
        projects={**before.projects, "bank": ProjectRecord(spec)},
    )
    with pytest.raises(FailedPrecondition, match="bank/db and shop/db"):
        check_database_servers(before, after, "bank")


def test_a_new_service_on_the_volume_of_a_running_orphan_service_is_refused(check_text):
    """Unless they have shared it before, or the other one is only not selected, or stopped."""
    before, after = store(old=APP), store(old=APP, new=APP)
    with pytest.raises(FailedPrecondition) as caught:
        check_orphan_takeover(before, after, "shop", {"old"})
    check_text(str(caught.value))
    check_orphan_takeover(before, after, "shop", ())
    check_orphan_takeover(after, after, "shop", {"old"})
    stopped = f"{APP}, deploy: {{replicas: 0}}"
    check_orphan_takeover(store(old=stopped), store(old=stopped, new=APP), "shop", {"old"})


@pytest.mark.parametrize(
    ("after", "is_empty"),
    [
        ({"volumes": "data: {name: other}", "db": APP}, True),
        ({"volumes": "files: {}", "db": APP.replace("data:", "files:")}, True),
        ({"volumes": "files: {}", "renamed": APP.replace("data:", "files:")}, True),
        ({"volumes": "files: {name: shop_data}", "db": APP.replace("data:", "files:")}, False),
        ({"volumes": "data: , more: ", "db": APP, "two": APP.replace("data:", "more:")}, False),
    ],
    ids=["name", "key", "key and service", "key with the old name", "another service"],
)
def test_a_renamed_volume_gets_a_warning_that_it_starts_empty(after, is_empty):
    """The warning says how to keep the data."""
    warnings = list(list_empty_volume_warnings(store(db=APP), store(**after), "shop"))
    assert len(warnings) == is_empty
    assert all("starts empty" in text and "`name: shop_data`" in text for text in warnings)
