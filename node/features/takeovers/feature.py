"""Takes projects over from `docker compose`, and stands in for it afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, assert_never

from dray.errors import DrayError, FailedPrecondition
from dray.machine.compose_plugin import ComposePlugin, ImportedProject
from dray.node.daemon.node import Feature, Node
from dray.node.features.takeovers.core import list_guarded_projects
from dray.node.session.relays import Relay
from dray.node.system.signals import ChangeSignal
from dray.views import ComposeAction, ComposeCommand, ComposeReport, PluginReport

if TYPE_CHECKING:
    from dray.node.runtime.docker.compose import ComposeEngine


def declare_takeovers(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    locks, served = weakref.WeakValueDictionary[str, asyncio.Lock](), ChangeSignal()

    async def serve(node: Node, relay: Relay, command: ComposeCommand) -> None:
        try:
            await _serve(locks, node, relay, command)
        finally:
            served.notify()

    return Feature(
        loops={
            "compose guard": partial(_guard, node),
            "compose plugin": partial(_keep_plugin, node, served),
        },
        relays={"compose": serve},
    )


async def _keep_plugin(node: Node, served: ChangeSignal) -> None:
    """Repair the plugin while there is one; only a command of the leader installs it."""
    plugin, version = ComposePlugin(), -1
    while True:
        version = await served.wait(version)
        if await asyncio.to_thread(plugin.list_projects):
            from dray.node.features.takeovers.plugin_repair import repair_plugin

            await repair_plugin(node, plugin)


async def _guard(node: Node) -> None:
    await _wait_for_guarded_project(node)
    from dray.node.features.takeovers.guard import ComposeGuard
    from dray.node.runtime.docker.compose import ComposeEngine

    with contextlib.closing(ComposeEngine(node.settings.engine_socket)) as engine:
        await ComposeGuard(node, engine).run()


async def _wait_for_guarded_project(node: Node) -> None:
    """Wait until the node has a project to guard; one without data needs none of the code."""
    agent, version = node.agent, -1
    while not list_guarded_projects(agent.assigned, agent.tasks.states):
        version = await agent.tasks.changed.wait(version)


async def _change_plugin(change: Callable[[], None]) -> None:
    try:
        await asyncio.to_thread(change)
    except (OSError, DrayError) as error:
        raise FailedPrecondition(f"cannot change {ComposePlugin().path}: {error}") from None


def _inspect_plugin() -> PluginReport:
    plugin = ComposePlugin()
    uncovered = tuple(plugin.list_uncovered_programs())
    return PluginReport(str(plugin.path), plugin.find_obstacle(), uncovered)


async def _update_plugin(node: Node, engine: ComposeEngine, command: ComposeCommand) -> None:
    """Add the project to the plugin, or remove what an earlier import of it has added."""
    plugin, name = ComposePlugin(), command.project
    if not command.installs_plugin:
        await _change_plugin(partial(plugin.remove_project, name))
        return
    directory = next((project.directory for project in await engine.list_projects(name)), "")
    engine_socket = str(node.settings.engine_socket)
    record = ImportedProject(name, node.cluster_id, directory, engine_socket, node.identity.node_id)
    await _change_plugin(partial(plugin.add_project, record))


async def _serve(
    locks: weakref.WeakValueDictionary[str, asyncio.Lock],
    node: Node,
    relay: Relay,
    command: ComposeCommand,
) -> None:
    from dray.machine.socket_access import describe_socket_users
    from dray.node.features.takeovers.handover import Handover
    from dray.node.features.takeovers.inspection import inspect_containers
    from dray.node.runtime.docker.compose import ComposeEngine

    if command.action is ComposeAction.READ:
        from dray.node.features.takeovers.host_files import read_host_file

        root = f"{(await node.runtime.info()).data_root}/volumes" if command.is_mounted else None
        file = await asyncio.to_thread(read_host_file, command.path, command.bytes_max, root)
        await relay.send(ComposeReport(file=file))
        return
    with contextlib.closing(ComposeEngine(node.settings.engine_socket)) as engine:
        if command.action is ComposeAction.LIST:
            await relay.send(ComposeReport(projects=await engine.list_projects(command.project)))
            return
        handover = Handover(node, engine, command.project, command.containers)
        # The command of a new leader waits for that of its predecessor.
        async with locks.setdefault(command.project, asyncio.Lock()):
            match command.action:
                case ComposeAction.INSPECT:
                    for container in await inspect_containers(node, engine, command.project):
                        await relay.send(ComposeReport(containers=(container,)))
                    projects = await engine.list_projects(command.project)
                    plugin = await asyncio.to_thread(_inspect_plugin)
                    users = await asyncio.to_thread(
                        describe_socket_users, node.settings.engine_socket
                    )
                    await relay.send(ComposeReport(projects, plugin=plugin, socket_users=users))
                case ComposeAction.TAG:
                    for reference, image_id in command.image_tags:
                        await node.runtime.tag_image(image_id, reference)
                case ComposeAction.STOP:
                    await _update_plugin(node, engine, command)
                    await handover.stop()
                case ComposeAction.RESUME:
                    await handover.check_no_task_runs()
                    try:  # first, because the advice after a failure needs the real Compose
                        await _update_plugin(node, engine, command)
                    finally:
                        await handover.resume()
                case ComposeAction.SAVE:
                    await handover.saved.save()
                case ComposeAction.CHECK:
                    await handover.saved.check_restorable()
                case ComposeAction.REMOVE:
                    await handover.remove()
                case _:
                    assert_never(command.action)
