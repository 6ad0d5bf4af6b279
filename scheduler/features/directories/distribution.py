"""Copies the versions of local directories from node to node, to wherever they are needed."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from dray.clock import sleep_in_step
from dray.cluster.node_messages import OpenRelay
from dray.errors import DrayError, NotFound, PeerMisbehaved, Unavailable
from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.features.directories.core import HOLDERS_MIN, Version, list_users, rank_holders
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.views import DirectoryAction, DirectoryCommand, DirectoryReport, MirrorState

POLL_INTERVAL_S: Final = 0.5
RETRY_INTERVAL_S: Final = 15.0
RECHECK_INTERVAL_S: Final = 1_800.0  # asking also keeps a node from removing a version
QUERY_TIMEOUT_S: Final = 60.0
_CONCURRENT_COPIES_MAX: Final = 8
_SOURCES_MAX: Final = 50  # nodes that are tried for one copy


def list_ready_nodes(
    environment: SchedulerEnvironment, *, with_mirrors: bool = False
) -> list[NodeId]:
    """Return the nodes that can take a command now."""
    state = environment.leadership.leader_state()
    return [
        node_id
        for node_id, node in (state.observed.nodes.items() if state else ())
        if node.condition in (NodeCondition.READY, NodeCondition.ISOLATED)
        and node.info is not None
        and (node.info.knows_mirrors if with_mirrors else node.info.knows_directories)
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


class Distribution:
    """Keeps each version on the nodes that use it and on a few others, during one term."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without knowing where any version is."""
        self._environment = environment
        self._inputs: tuple[object, ...] = ()
        self._users: dict[Version, set[NodeId]] = {}
        self._due_at_s: dict[tuple[Version, NodeId], float] = {}
        self._running: set[tuple[Version, NodeId]] = set()

    async def run(self) -> None:
        """Poll until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                await sleep_in_step(self._environment.clock, POLL_INTERVAL_S)
                for need in self._list_due()[: _CONCURRENT_COPIES_MAX - len(self._running)]:
                    self._running.add(need)
                    group.create_task(self._copy(*need), name="directory copy")

    def _list_due(self) -> list[tuple[Version, NodeId]]:
        """Return the copies to make or confirm; those that a task waits for come first."""
        snapshot = self._environment.mirror.snapshot
        inputs = (snapshot.projects, snapshot.services, snapshot.assignments, snapshot.volume_pins)
        if list(map(id, inputs)) != list(map(id, self._inputs)):
            self._inputs, self._users = inputs, list_users(snapshot)
        ready = set(list_ready_nodes(self._environment)) if self._users else set()
        holders = {
            project: rank_holders(project, ready)[:HOLDERS_MIN]
            for project in {version.project for version in self._users}
        }
        needs = [
            (version, node) for version, nodes in self._users.items() for node in nodes & ready
        ]
        needs += [(version, node) for version in self._users for node in holders[version.project]]
        self._due_at_s = {need: self._due_at_s.get(need, 0.0) for need in needs}
        now_s = self._environment.clock.monotonic_s()
        return [n for n, at_s in self._due_at_s.items() if at_s <= now_s and n not in self._running]

    async def _copy(self, version: Version, node_id: NodeId) -> None:
        delay_s = RETRY_INTERVAL_S
        try:
            with contextlib.suppress(DrayError, TimeoutError):  # a task that waits reports it
                await copy_version(self._environment, version, node_id)
                delay_s = RECHECK_INTERVAL_S
        finally:
            self._running.discard((version, node_id))
            self._due_at_s[version, node_id] = self._environment.clock.monotonic_s() + delay_s
