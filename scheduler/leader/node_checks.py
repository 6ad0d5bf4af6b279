"""Asks nodes for what rounds need: images, ports, responses, roles and containers' databases."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Set
from dataclasses import replace
from typing import Final, assert_never

from dray.cluster.node_messages import TaskLayer
from dray.cluster.relay_messages import LayerQuery, OpenRelay
from dray.errors import (
    DrayError,
)
from dray.model import (
    ServiceKey,
    ServiceRecord,
    SlotKey,
)
from dray.names import NodeId
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.leader.member_roles import query_role
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.nodes.starts import list_start_lookups, prepare_start
from dray.scheduler.planning.reconcile.node_checks import (
    ImageCheck,
    ImageNeed,
    ImageProgress,
    LayerNeed,
    NodeCheck,
    NodeNeed,
    ResponseCheck,
    ResponseNeed,
    RoleCheck,
    RoleNeed,
)
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.scheduler.state.environment import SchedulerEnvironment

CHECK_TTL_S: Final = 15.0  # an image may be pruned, and a registry may come back
PROGRESS_INTERVAL_S: Final = 3.0
RESPONSE_RETRY_S: Final = 1.0
LATE_RESPONSE_S: Final = 2.0  # after the request; users are then told which node is silent
ROLE_TTL_S: Final = 3.0
ROLE_RETRY_S: Final = 60.0  # a command that hangs stays in its container
CONCURRENT_PULLS_MAX: Final = 4  # of one project, so that a slow registry delays no other
CONCURRENT_QUERIES_MAX: Final = 16  # of one project: checks that only need a response
_REMOVED: Final = "is not asked for a removed revision"

LAYER_TIMEOUT_S: Final = 60.0  # a node reads a few layers at a time, each for up to 20 s
LAYER_RETRY_S: Final = 3.0


class NodeChecks:
    """The checks that run, and their recent results.

    Attributes:
        checks: The results. Replaced, never changed.
    """

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without results: a new leader asks again."""
        self.checks: Mapping[NodeNeed, NodeCheck] = {}
        self._environment = environment
        logins = ProjectContentStore(environment).read_credentials
        self._puller = ImagePuller(environment, logins)
        self._needs: dict[NodeNeed, None] = {}  # oldest first
        self._running: dict[NodeNeed, asyncio.Task[None]] = {}
        self._pulling: set[NodeNeed] = set()
        self._needs_changed = asyncio.Event()
        self._checks_changed = asyncio.Event()

    def request(self, needs: Set[NodeNeed], services: Set[ServiceKey]) -> None:
        """Replace what is needed for the services of a round."""
        existing = self._environment.mirror.snapshot.services
        kept = (
            need
            for need in self._needs
            if need in needs or (need.service not in services and need.service in existing)
        )
        updated = dict.fromkeys((*kept, *sorted(needs, key=lambda need: need[:3])))
        if updated != self._needs:
            self._needs = updated
            self._needs_changed.set()

    async def wait_changed(self) -> None:
        """Wait until `checks` has changed since the last call."""
        await self._checks_changed.wait()
        self._checks_changed.clear()

    async def run(self) -> None:
        """Check what is needed, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                self._needs_changed.clear()
                needed = {(need.service, need.revision) for need in self._needs}
                for need in self._pulling:
                    if (need.service, need.revision) not in needed:
                        self._running[need].cancel()
                busy = Counter(map(_get_queue, self._pulling))
                for need in self._needs:
                    is_query = isinstance(need, ResponseNeed | LayerNeed)
                    limit = CONCURRENT_QUERIES_MAX if is_query else CONCURRENT_PULLS_MAX
                    if busy[_get_queue(need)] < limit and need not in self._running:
                        busy[_get_queue(need)] += 1
                        self._pulling.add(need)
                        task = self._running[need] = group.create_task(self._keep_check(need))
                        task.add_done_callback(lambda _, need=need: self._forget(need))  # type: ignore[misc]
                await self._needs_changed.wait()

    async def _keep_check(self, need: NodeNeed) -> None:
        """Publish a result for its lifetime; a failure or a role stays while it is renewed."""
        while True:
            check = await self._check(need)
            self._pulling.discard(need)
            self._needs_changed.set()
            self._publish(need, check)
            await self._environment.clock.sleep(_choose_ttl_s(check))
            # A response stays true. An update needs those of all its nodes at once, however long
            # it takes to collect them.
            while check is ResponseCheck.RESPONDED and need in self._needs:
                await self._environment.clock.sleep(CHECK_TTL_S)
            if check == ImageCheck() or need not in self._needs:
                return
            self._pulling.add(need)

    def _publish(self, need: NodeNeed, check: NodeCheck) -> None:
        self.checks = {**self.checks, need: check}
        self._checks_changed.set()

    def _forget(self, need: NodeNeed) -> None:
        del self._running[need]
        self._pulling.discard(need)
        self._needs_changed.set()
        self.checks = {other: check for other, check in self.checks.items() if other != need}
        self._checks_changed.set()

    async def _check(self, need: NodeNeed) -> NodeCheck:
        record = self._environment.mirror.snapshot.service_revision(need.service, need.revision)
        match need:
            case ImageNeed():
                return await self._check_image(need, record) if record else ImageCheck(_REMOVED)
            case RoleNeed():
                if record is None:
                    return RoleCheck(failure=_REMOVED)
                return await query_role(self._environment.relays, record, need)
            case LayerNeed():
                return await self._check_layer(need)
            case ResponseNeed():
                return (
                    await self._check_response(need, record) if record else ResponseCheck.RESPONDED
                )
            case _:
                assert_never(need)

    async def _check_layer(self, need: LayerNeed) -> TaskLayer:
        """Look for databases; if nothing holds the task, also for other changed files."""
        relays = self._environment.relays
        layer = await query_layer(relays, need)
        if layer.databases or layer.problem:
            return layer
        listed = await query_layer(relays, need, lists_files=True)
        return replace(layer, changed_files=listed.changed_files)

    async def _check_response(self, need: ResponseNeed, record: ServiceRecord) -> ResponseCheck:
        """Wait for a node's response, and publish it as silent while that is late."""

        async def publish_when_late() -> None:
            await self._environment.clock.sleep(LATE_RESPONSE_S)
            self._publish(need, ResponseCheck.SILENT)

        async with asyncio.TaskGroup() as group:
            timer = group.create_task(publish_when_late())
            has_responded = await self._is_responding(need.node_id, record)
            timer.cancel()
        return ResponseCheck.RESPONDED if has_responded else ResponseCheck.SILENT

    async def _is_responding(self, node_id: NodeId, record: ServiceRecord) -> bool:
        """Return whether a node's daemon and engine respond; an image look-up involves both."""
        try:
            await self._puller.find_image(node_id, list_start_lookups(record))
        except DrayError:  # whatever the cause, it cannot start a task now
            return False
        return True

    async def _check_image(self, need: ImageNeed, record: ServiceRecord) -> ImageCheck:
        """Prepare a node, and publish the progress of the image meanwhile."""
        environment = self._environment

        async def publish_progress() -> None:
            while True:
                await environment.clock.sleep(PROGRESS_INTERVAL_S)
                arrivals = environment.transfers.images.describe_arrivals()
                text, last = arrivals.get((need.node_id, record.project)), self.checks.get(need)
                # A failure stays until the next attempt has ended.
                if text and not isinstance(last, ImageCheck) and last != ImageProgress(text):
                    self._publish(need, ImageProgress(text))

        async with asyncio.TaskGroup() as group:
            timer = group.create_task(publish_progress())
            check = await prepare_start(environment, self._puller, record, need.node_id)
            timer.cancel()
        return check


def _get_queue(need: NodeNeed) -> tuple[str, bool | NodeId]:
    if isinstance(need, LayerNeed):  # of all projects, or a drain would take all relays of its node
        return "", need.node_id
    return need.service.project, isinstance(need, ResponseNeed)


def _choose_ttl_s(check: NodeCheck) -> float:
    if isinstance(check, TaskLayer) and check.problem:
        return LAYER_RETRY_S
    if isinstance(check, RoleCheck):
        return ROLE_RETRY_S if check.failure else ROLE_TTL_S
    return RESPONSE_RETRY_S if check is ResponseCheck.SILENT else CHECK_TTL_S


async def query_layer(
    relays: RelayBroker, need: LayerNeed, *, lists_files: bool = False
) -> TaskLayer:
    """Return what a task keeps in its container now, or why its node cannot tell."""
    no_slot = SlotKey(need.service.project, need.service.service, 0)  # the node knows the task
    request = OpenRelay(inspect_layer=LayerQuery(need.task_id, no_slot if lists_files else None))
    layer = TaskLayer(need.task_id, problem="it has not responded")
    try:
        async with asyncio.timeout(LAYER_TIMEOUT_S), relays.open(need.node_id, request) as relay:
            async for item in relay.output():
                if isinstance(item, TaskLayer):
                    layer = item
    except DrayError as error:
        return TaskLayer(need.task_id, problem=error.message)
    except TimeoutError:
        return layer
    return layer
