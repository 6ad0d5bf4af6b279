"""Sends nodes the commands for local directories, and copies a version to a node."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Final

from dray.cluster.mirrors import name_mirror
from dray.cluster.relay_messages import OpenRelay
from dray.daemon.failures import log_failure
from dray.errors import DrayError, NotFound, PeerMisbehaved, Unavailable
from dray.model import NodeCondition, ServerDirectory
from dray.names import NodeId, TaskId
from dray.scheduler.nodes.core.directories import Version, rank_holders
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.reconcile.node_checks import list_start_needs
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.views import DirectoryAction, DirectoryCommand, DirectoryReport, MirrorState

QUERY_TIMEOUT_S: Final = 60.0
_WORK_TIMEOUT_S: Final = 1_800.0  # for a node to read or write all files
_CATCH_UP_TIMEOUT_S: Final = 3.0  # then a command runs on the version that its node has
_SOURCES_MAX: Final = 50  # nodes that are tried for one copy


def list_ready_nodes(environment: SchedulerEnvironment) -> list[NodeId]:
    """Return the nodes that can take a command now."""
    state = environment.leadership.leader_state()
    return [
        node_id
        for node_id, node in (state.observed.nodes.items() if state else ())
        if node.condition in (NodeCondition.READY, NodeCondition.ISOLATED) and node.info is not None
    ]


async def ask_node(
    environment: SchedulerEnvironment, node_id: NodeId, command: DirectoryCommand
) -> DirectoryReport:
    """Have a node execute a command, and return its report."""
    async with environment.relays.open(node_id, OpenRelay(directory=command)) as relay:
        reports = [item async for item in relay.output() if isinstance(item, DirectoryReport)]
    if not reports:
        raise PeerMisbehaved("a node has not responded to a command for a local directory")
    return reports[0]


async def ask_mirror(
    environment: SchedulerEnvironment,
    node_id: NodeId,
    directory: ServerDirectory,
    action: DirectoryAction,
    state: MirrorState,
) -> MirrorState:
    """Have a node execute a command for a server's directory, and return its mirror's state."""
    command = DirectoryCommand(action, name_mirror(directory), path=directory.path, mirror=state)
    is_query = action in (DirectoryAction.LOCATE, DirectoryAction.CHECK)
    try:
        async with asyncio.timeout(QUERY_TIMEOUT_S if is_query else _WORK_TIMEOUT_S):
            report = await ask_node(environment, node_id, command)
    except TimeoutError:
        raise Unavailable("the node does not respond") from None
    if report.mirror is None:
        raise PeerMisbehaved("a node has not reported its mirror of a directory")
    return report.mirror


async def catch_up_mirrors(environment: SchedulerEnvironment, assigned: AssignedTask) -> None:
    """Give a task the present files of its servers, as a reload right after an edit expects."""
    snapshot, task, target = environment.mirror.snapshot, assigned.task, assigned.node_id
    record = snapshot.services.get(task.slot.service_key)
    directories = list_start_needs(record).mirrors if record else ()
    assignment = snapshot.assignments.get(target)
    with log_failure(environment.log, "mirror not refreshed", DrayError, TimeoutError):
        async with asyncio.timeout(_CATCH_UP_TIMEOUT_S):
            for directory in directories:
                server = snapshot.node_names.get(directory.node)
                if server and server != target and server in list_ready_nodes(environment):
                    task_ids = tuple(t.task_id for t in assignment.tasks) if assignment else ()
                    await _copy_present_files(environment, directory, server, target, task_ids)


async def _copy_present_files(
    environment: SchedulerEnvironment,
    directory: ServerDirectory,
    server: NodeId,
    target: NodeId,
    task_ids: tuple[TaskId, ...],
) -> None:
    old = await ask_mirror(environment, target, directory, DirectoryAction.LOCATE, MirrorState())
    new = await ask_mirror(environment, server, directory, DirectoryAction.ADOPT, old)
    if new.digest not in ("", old.digest):
        version, new = Version(name_mirror(directory), new.digest), replace(new, task_ids=task_ids)
        await copy_version(environment, version, target, is_mirror=True, first_source=server)
        await ask_mirror(environment, target, directory, DirectoryAction.UPDATE, new)


async def prepare_mirror(
    environment: SchedulerEnvironment, directory: ServerDirectory, target: NodeId
) -> None:
    """Give a node a version of a server's directory, unless it is that server or has a mirror.

    The mirror is written when a task needs it, so that an unused one cannot become outdated. Only
    later changes are sent then.

    Raises:
        DrayError: No node that responds has a version, or the target has failed.
    """
    server = environment.mirror.snapshot.node_names.get(directory.node)
    if target == server:
        return
    name = name_mirror(directory)
    holders = rank_holders(name, list_ready_nodes(environment))
    holders.sort(key=lambda node_id: (node_id != target, node_id != server))
    for node_id in holders[:_SOURCES_MAX]:
        state = MirrorState()
        with contextlib.suppress(DrayError):  # the next node may have one
            state = await ask_mirror(environment, node_id, directory, DirectoryAction.LOCATE, state)
        if state.digest:
            version = Version(name, state.digest)
            await copy_version(environment, version, target, is_mirror=True, first_source=node_id)
            return
    raise NotFound(f"no node that responds has the files of {directory.path} on {directory.node}")


async def copy_version(
    environment: SchedulerEnvironment,
    version: Version,
    target: NodeId,
    *,
    is_whole: bool = True,
    is_mirror: bool = False,
    first_source: NodeId | None = None,
) -> None:
    """Give a node what it lacks of a version, or only the manifest.

    Raises:
        NotFound: No node that responds has it.
        DrayError: The target has failed.
    """
    mirror = MirrorState() if is_mirror else None
    query = DirectoryCommand(DirectoryAction.LIST_MISSING, *version, mirror=mirror)
    receive = OpenRelay(
        directory=DirectoryCommand(DirectoryAction.RECEIVE, *version, mirror=mirror)
    )
    sources = rank_holders(version.project, set(list_ready_nodes(environment)) - {target})
    sources.sort(key=lambda node_id: node_id != first_source)
    sources, problem = sources[:_SOURCES_MAX], "no node that responds has them"
    had_manifest = None
    while True:
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                report = await ask_node(environment, target, query)
        except TimeoutError:
            raise Unavailable("the node does not respond") from None
        if not (report.lacks_manifest or (is_whole and report.missing)):
            return
        if had_manifest is (not report.lacks_manifest):  # that source has nothing more
            del sources[0]
        had_manifest = not report.lacks_manifest
        if not sources:
            raise NotFound(f"the files cannot be copied: {problem}", hint="run `dray up` again")
        send = OpenRelay(
            directory=DirectoryCommand(
                DirectoryAction.SEND, *version, wanted=report.missing, mirror=mirror
            )
        )
        try:
            await environment.transfers.copy(
                (sources[0], send),
                (target, receive),
                f"directory {version.digest[:12]}",
                silence_timeout_s=QUERY_TIMEOUT_S,
            )
        except DrayError as error:  # the next source is tried
            problem = problem if isinstance(error, NotFound) else error.message
