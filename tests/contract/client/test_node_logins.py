"""An import leaves its node a login that has the imported projects, and nothing else."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.access.identity import Identity, IdentityKind
from dray.client import Write
from dray.errors import FailedPrecondition, InvalidRequest, NotFound, PermissionDenied
from dray.node.certificate.login import request_login
from dray.scheduler.access.core.node_logins import limit_removal
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.guards import check_compose_volumes
from dray.scheduler.features.takeovers import loop
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import node_key, takeover_key
from dray.scheduler.store.interface import Delete, Put
from dray.views import (
    ComposeAction,
    ComposeReport,
    StorageRemoval,
    StoredVolume,
    Takeover,
    TakeoverPhase,
)
from tests.contract.client.deploy_keys import CA
from tests.contract.client.rig import DEADLINE_S, cluster, project_of
from tests.contract.client.takeover_rig import FILE, Rig
from tests.contract.client.task_callers import TASKS, service, shown_by
from tests.support.builders import a_node, a_slot, a_task, node_id
from tests.unit.dray.compose.loading import load_project

LOGIN = "node:n2"
NODE = shown_by(CA, IdentityKind.NODE, node_id(2))


@asynccontextmanager
async def a_server(*imported, is_manager=False):
    """Give an admin's rig, in which n2 has a login for some projects, and bank is deployed."""
    async with (
        cluster(authority=CA) as made,
        made.client(tls=shown_by(CA, IdentityKind.USER, "root")) as client,
    ):
        await made.register(a_node(1), replace(a_node(2), is_manager=is_manager))
        made.lead()
        rig = Rig(made, client)
        report = ComposeReport(containers=rig.containers, socket_users="root")
        rig.errors[ComposeAction.INSPECT] = [report]
        await client.apply_project(replace(project_of(service("none")), name="bank"))
        for name in imported:
            takeover = Takeover(name, node_id(2), "n2", TakeoverPhase.CLOSED)
            await made.write(Put(takeover_key(name), encode(takeover)))
            await client.set_node_login(name, is_granted=True)
        async with rig.term:
            yield rig


async def log_in(rig):
    """Return a client with the certificate that n2 gets."""
    tls = await request_login((rig.made.first.address,), NODE, b"")
    return rig.made.client(tls=replace(tls, server_name=NODE.server_name))


@pytest.mark.parametrize(
    ("is_manager", "leaves_login", "has_login"),
    [(True, None, True), (True, False, False), (False, True, True), (False, False, False)],
)
async def test_the_login_exists_before_compose_stops_and_goes_with_the_return(
    monkeypatch, is_manager, leaves_login, has_login
):
    """Another imported project keeps it."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with a_server("wiki", is_manager=is_manager) as rig:
        await rig.start(leaves_login=leaves_login)
        await rig.begin_term()
        await rig.wait(TakeoverPhase.STARTING)
        assert rig.snapshot.users[LOGIN].projects == ("shop",) * has_login + ("wiki",)
        assert bool((await rig.client.get_takeover("shop")).login) == has_login
        await rig.client.end_takeover("shop", is_undo=True)
        async with asyncio.timeout(DEADLINE_S):
            while "shop" in (snapshot := rig.snapshot).users[LOGIN].projects:
                await rig.made.first.mirror.wait_changed(snapshot.revision)
        assert rig.snapshot.users[LOGIN].projects == ("wiki",)


async def test_an_import_on_a_worker_needs_a_decision():
    """The plan names the login, and nothing is stored."""
    async with a_server() as rig:
        login = (await rig.start(write=Write(dry_run=True))).login
        assert (login.user, login.holders, login.needs_consent) == (LOGIN, "root", True)
        with pytest.raises(FailedPrecondition, match="is a worker"):
            await rig.start()
        assert not rig.snapshot.takeovers


async def test_the_login_neither_sees_nor_changes_other_projects():
    """A proxy that it deploys still finds them, also once the login is gone."""
    async with a_server("shop") as rig, await log_in(rig) as client:
        await client.apply_project(project_of(service("all")))
        assert [project.name for project in (await client.list_projects()).projects] == ["shop"]
        with pytest.raises(PermissionDenied):
            await client.get_project("bank")
        with pytest.raises(PermissionDenied):
            await client.remove_project("bank")
        await rig.made.assign({2: [a_task(1, a_slot(1, "all"))]})
        async with rig.made.client(tls=NODE, for_task=TASKS["all"]) as task:
            assert len((await task.list_projects()).projects) == 2
            await rig.client.remove_user(LOGIN)
            assert len((await task.list_projects()).projects) == 2
            with pytest.raises(PermissionDenied):
                await task.remove_project("shop")


@pytest.mark.parametrize("end", ["user", "project", "node", "node-by-an-older-leader"])
async def test_a_login_that_has_ended_is_refused_and_its_node_gets_no_other(end):
    """Admins cannot widen it either."""
    async with a_server("shop") as rig, await log_in(rig) as client:
        with pytest.raises(InvalidRequest):
            await rig.client.set_user(replace(rig.snapshot.users[LOGIN], projects=("*",)))
        await {
            "user": lambda: rig.client.remove_user(LOGIN),
            "project": lambda: rig.client.set_node_login("shop", is_granted=False),
            "node": lambda: rig.client.remove_node("n2", force=True),
            "node-by-an-older-leader": lambda: rig.made.write(Delete(node_key(node_id(2)))),
        }[end]()
        assert (LOGIN in rig.snapshot.users) == (end == "node-by-an-older-leader")
        with pytest.raises(PermissionDenied):
            await client.list_projects()
        with pytest.raises((NotFound, PermissionDenied)):
            await log_in(rig)


async def test_the_login_removes_only_its_projects_volumes_and_images():
    """An image's id could name any."""
    stored = [StoredVolume(f"{name}_data", project=name) for name in ("shop", "bank", "")]
    async with a_server("shop") as rig:
        banks = service("none").task.container.image.reference
        wanted = StorageRemoval(("shop-web:1", banks, "a" * 12), ("shop_data",))
        allowed = limit_removal(rig.snapshot, LOGIN, wanted, stored)
        assert allowed == StorageRemoval(("shop-web:1",), ("shop_data",))
        for other in ({"volumes": ("bank_data",)}, {"volumes": ("_data",)}, {"build_cache": True}):
            with pytest.raises(PermissionDenied):
                limit_removal(rig.snapshot, LOGIN, StorageRemoval(**other), stored)


async def test_up_after_down_does_not_take_the_nodes_volumes_for_a_laptops():
    """The login may not ask the nodes for their data, as the check of an admin's `up` does."""
    project = await asyncio.to_thread(load_project, FILE)
    submission = SimpleNamespace(steps=(), compose_volumes=("shop_data",))
    async with a_server("shop") as rig:
        header = SimpleNamespace(caller=Identity(IdentityKind.USER, LOGIN).uri())
        calls = SchedulerCalls(rig.made.first.app, header)
        assert await check_compose_volumes(calls, rig.snapshot, project, submission) is None


async def test_an_import_on_another_node_takes_the_project_from_the_earlier_login(monkeypatch):
    """No command could remove it from that login afterwards."""
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)
    async with a_server() as rig:
        for name in ("shop", "wiki"):
            takeover = Takeover(name, node_id(1), "n1", TakeoverPhase.CLOSED)
            await rig.made.write(Put(takeover_key(name), encode(takeover)))
            await rig.client.set_node_login(name, is_granted=True)
        await rig.start(leaves_login=True)
        await rig.begin_term()
        await rig.wait(TakeoverPhase.STARTING)
        users = rig.snapshot.users
        assert (users["node:n1"].projects, users[LOGIN].projects) == (("wiki",), ("shop",))


async def test_an_old_import_outlasts_down_while_its_server_has_the_plugin_or_the_login():
    """The next `up` needs it for Compose's labels, and an admin for `--no-login`."""
    async with a_server("shop") as rig:
        old = replace(rig.snapshot.takeovers["shop"], started_unix_s=1.0)
        others = (
            replace(old, project="blog", has_plugin=True),
            replace(old, project="gone", has_plugin=True, node_id=node_id(9)),
            replace(old, project="wiki"),
        )
        await rig.made.write(*(Put(takeover_key(t.project), encode(t)) for t in (old, *others)))
        await rig.begin_term()
        async with asyncio.timeout(DEADLINE_S):
            while {"gone", "wiki"} & (snapshot := rig.snapshot).takeovers.keys():
                await rig.made.first.mirror.wait_changed(snapshot.revision)
        assert rig.snapshot.takeovers.keys() == {"blog", "shop"}
