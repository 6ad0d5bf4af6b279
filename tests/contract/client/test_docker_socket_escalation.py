"""Nobody gains rights through a container that has Docker's socket."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.identity import IdentityKind
from dray.client import Client
from dray.clock import SystemClock
from dray.errors import DrayError, PermissionDenied
from dray.model import ServiceKey
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.interface import Put
from dray.views import CopyOptions, ExecStart, Role, TaskTarget, User
from tests.contract.client.rig import Cluster, cluster, project_of, running, with_nodes
from tests.contract.client.task_callers import service, shown_by
from tests.support.builders import a_service, a_slot, a_task, node_id, task_id

USERS = (
    User("ann", Role.ADMIN),
    User("dan", Role.DEPLOYER, ("shop", "blog")),
    User("eve", Role.DEPLOYER, ("shop", "bank")),
    User("tom", Role.TENANT, ("wiki",)),
)
PROJECTS = {"shop", "blog", "bank"}


@dataclass
class Scene:
    """A cluster, the clients of its users, and the client of one task."""

    made: Cluster
    users: dict[str, Client]
    task: Client

    async def start_task(self, name: str = "all") -> None:
        """Let the task run the newest revision of a service of shop."""
        revision = self.made.first.mirror.snapshot.services[ServiceKey("shop", name)].revision
        task = a_task(1, a_slot(1, name), revision=revision)
        await self.made.assign({1: [task]})
        self.made.report(running(task))
        self.made.lead()

    async def list_changeable_projects(self, name: str = "all") -> set[str]:
        """Return the projects that a new task of a service can change."""
        await self.start_task(name)
        changeable = set()
        for project in PROJECTS:
            try:
                await self.task.apply_project(
                    project_of(a_service("probe"), name=project), is_partial=True
                )
            except PermissionDenied:
                continue
            changeable.add(project)
        return changeable


@asynccontextmanager
async def deploy_as(deployer: str) -> AsyncIterator[Scene]:
    """Yield a cluster in which a user has deployed shop/all (read-write) and shop/ask (`:ro`)."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(authority=authority) as made, AsyncExitStack() as stack:
        await with_nodes(made, 1)

        async def connect(name: str) -> Client:
            tls = shown_by(authority, IdentityKind.USER, name)
            return await stack.enter_async_context(made.client(tls=tls))

        users = {"root": await connect("root")}
        for user in USERS:
            await users["root"].set_user(user)
            users[user.name] = await connect(user.name)
        await users[deployer].apply_project(project_of(service("all"), service("ask")))
        node = shown_by(authority, IdentityKind.NODE, node_id(1))
        async with made.client(tls=node, for_task=task_id(1)) as task:
            yield Scene(made, users, task)


@pytest.mark.parametrize("action", ["restart", "scale", "apply", "revert", "restore", "run"])
async def test_a_task_keeps_its_deployers_rights_after_an_admins_change(action: str) -> None:
    """The task also loses them with that deployer."""
    async with deploy_as("dan") as scene:
        admin, name = scene.users["root"], "all"
        if action == "restart":
            await admin.restart_services("shop")
        elif action == "scale":
            await admin.scale_services("shop", {"all": 2})
        elif action == "apply":
            await admin.apply_project(project_of(service("all")), force_replace=True)
        elif action == "revert":
            await admin.apply_project(project_of(a_service("all")))
            await admin.revert_service("shop", "all")
        elif action == "restore":
            await admin.apply_project(project_of(), is_partial=True, removed=["services.all"])
            await admin.revert_project("shop")
        else:
            name = (await admin.run_service("shop", "all")).run
        assert await scene.list_changeable_projects(name) == {"shop", "blog"}
        await admin.remove_user("dan")
        with pytest.raises(PermissionDenied, match="dan was removed"):
            await scene.task.list_services()


async def test_a_service_stored_by_an_older_release_keeps_its_deployers_rights() -> None:
    """It names only the user who made it."""
    async with deploy_as("dan") as scene:
        key = ServiceKey("shop", "all")
        old = replace(scene.made.first.mirror.snapshot.services[key], socket_users=())
        await scene.made.write(Put(keys.service_key(key), encode(old)))
        assert await scene.list_changeable_projects() == {"shop", "blog"}
        await scene.users["root"].restart_services("shop")
        assert await scene.list_changeable_projects() == {"shop", "blog"}


async def test_a_task_changed_by_two_deployers_gets_only_their_common_projects() -> None:
    """So does a service that their task creates."""
    async with deploy_as("dan") as scene:
        await scene.users["eve"].restart_services("shop")
        assert await scene.list_changeable_projects() == {"shop"}
        child = replace(service("all"), name="child")
        await scene.task.apply_project(project_of(child), is_partial=True)
        assert await scene.list_changeable_projects("child") == {"shop"}


@pytest.mark.parametrize(
    ("removed", "successor", "projects"),
    [("ann", "root", PROJECTS), ("dan", "root", set()), ("dan", "eve", {"shop", "bank"})],
)
async def test_restarting_a_removed_users_service_does_not_raise_its_rights(
    removed: str, successor: str, projects: set[str]
) -> None:
    """Except behind a `:ro` socket, where both see the same."""
    async with deploy_as(removed) as scene:
        await scene.users["root"].remove_user(removed)
        await scene.users[successor].restart_services("shop")
        assert await scene.list_changeable_projects() == projects
        await scene.start_task("ask")
        assert (await scene.task.list_services()).services


async def try_to_enter(client: Client, name: str) -> list[bool]:
    """Return whether `exec` and `cp` get as far as the node, which is not connected."""
    target = TaskTarget(project="shop", service=name)

    async def run_command() -> None:
        async with client.exec(ExecStart(target, ("sh",))) as session:
            await anext(session.output())

    async def read_archive() -> AsyncIterator[bytes]:
        yield b"tar"

    outcomes = []
    for call in (run_command(), client.copy_to_task(CopyOptions(target, "/"), read_archive())):
        with pytest.raises(DrayError) as caught:
            await call
        outcomes.append(not isinstance(caught.value, PermissionDenied))
    return outcomes


async def test_a_deployer_cannot_exec_into_a_task_whose_socket_has_more_rights() -> None:
    """A restart gives the service the deployer's rights, and lets the deployer in."""
    async with deploy_as("root") as scene:
        await scene.start_task("ask")
        assert await try_to_enter(scene.users["dan"], "ask") == [True, True]
        assert await scene.list_changeable_projects() == PROJECTS
        assert await try_to_enter(scene.users["ann"], "all") == [True, True]
        assert await try_to_enter(scene.users["dan"], "all") == [False, False]
        await scene.users["dan"].restart_services("shop")
        assert await try_to_enter(scene.users["dan"], "all") == [False, False]  # the old task
        assert await scene.list_changeable_projects() == {"shop", "blog"}
        assert await try_to_enter(scene.users["dan"], "all") == [True, True]


async def test_a_task_in_a_tenants_project_has_the_tenants_rights() -> None:
    """The tenant can write to its volumes, whoever deployed it."""
    async with deploy_as("root") as scene:
        await scene.users["root"].apply_project(project_of(a_service("db"), name="bank"))
        await scene.users["root"].set_user(User("tom", Role.TENANT, ("shop",)))
        await scene.start_task("ask")
        assert [project.name for project in (await scene.task.list_projects()).projects] == ["shop"]
        assert await try_to_enter(scene.users["tom"], "ask") == [False, False]
