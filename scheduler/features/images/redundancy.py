"""Keeps the image of each service on further nodes, so that a failover needs no registry.

Nodes do not report their images, so the leader asks those that should have one, and asks again
from time to time: `docker image prune -a` removes a copy that no task uses.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from dray.clock import sleep_in_step
from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError, FailedPrecondition, NotFound, ResourceExhausted
from dray.images import abbreviate_digests
from dray.machine.disk_space import free_bytes_min
from dray.model import ServiceKey
from dray.names import NodeId
from dray.scheduler.application.feature import Application
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.images.core.copies import (
    COPIES_MIN,
    WantedCopies,
    list_wanted_copies,
    map_ready_nodes,
)
from dray.scheduler.nodes.images import ImagePuller, ask_node
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.utils.backoff import Backoff
from dray.views import ImageLookup, StorageAnswer, StorageQuery, StorageRemoval, StorageRemoved

POLL_INTERVAL_S: Final = 15.0
RETRY_BACKOFF: Final = Backoff(POLL_INTERVAL_S, 600.0)  # of one image and node
RECHECK_INTERVAL_S: Final = 300.0
QUERY_TIMEOUT_S: Final = 30.0
CONCURRENT_QUERIES_MAX: Final = 16
CONCURRENT_COPIES_MAX: Final = 8  # one for each project, so that a slow registry delays no other


class MissingCopy(NamedTuple):
    """The nodes that have an image with too few copies, and why the next one has not got it."""

    holders: frozenset[NodeId]
    reason: str


class _Failure(NamedTuple):
    reason: str
    tries: int
    retry_at_s: float


@dataclass(slots=True)
class _Copies:
    """What is known of one image on the nodes.

    Attributes:
        ids: Its id on the nodes that have responded; empty: the node lacks it.
        spares: The nodes that have it only under `ServiceRecord.spare_image_name`.
        origins: The id that each copy had on its source; Docker's two image stores differ in it.
    """

    ids: dict[NodeId, str] = field(default_factory=dict)
    asked_at_s: dict[NodeId, float] = field(default_factory=dict)
    spares: set[NodeId] = field(default_factory=set)
    origins: dict[NodeId, str] = field(default_factory=dict)
    failures: dict[NodeId, _Failure] = field(default_factory=dict)
    is_copying: bool = False

    def is_outdated(self, wanted: WantedCopies, node_id: NodeId) -> bool:
        """Return whether a tag has come to mean another image since a node got its copy."""
        in_use = set(wanted.users.values())
        ids = (self.ids.get(node_id), self.origins.get(node_id))
        return node_id in self.spares and bool(in_use) and in_use.isdisjoint(ids)

    def list_holders(self, wanted: WantedCopies) -> frozenset[NodeId]:
        present = (node_id for node_id, image_id in self.ids.items() if image_id)
        return frozenset(n for n in present if not self.is_outdated(wanted, n)).union(wanted.users)

    def list_targets(self, wanted: WantedCopies) -> list[NodeId]:
        holders = sources = self.list_holders(wanted)
        if wanted.record.spare_image_name:  # its plain tag may be another project's
            sources = holders & self.spares.union(wanted.users)
        return wanted.list_targets(holders, sources)


class ImageRedundancy:
    """The copies of the services' images, as far as this scheduler has learnt them as leader."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without knowing where any image is."""
        self._environment = environment
        self._puller = ImagePuller(environment, ProjectContentStore(environment).read_credentials)
        self._wanted: Mapping[ServiceKey, WantedCopies] = {}
        self._copies: dict[tuple[str, str], _Copies] = {}
        self._query_slots = asyncio.Semaphore(CONCURRENT_QUERIES_MAX)
        self._copy_slots = asyncio.Semaphore(CONCURRENT_COPIES_MAX)
        self._project_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._arriving_bytes: Counter[NodeId] = Counter()  # not yet in the nodes' reports
        self._settled: tuple[object, float] = (None, 0.0)  # inputs that need no poll, until when

    async def run(self) -> None:
        """Poll until cancelled; a slow copy delays no poll."""
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    await sleep_in_step(self._environment.clock, POLL_INTERVAL_S)
                    await self._start_copies(group)
        finally:
            self._wanted, self._copies, self._settled = {}, {}, (None, 0.0)

    async def poll(self) -> None:
        """Make the copies that are missing, and wait for them."""
        async with asyncio.TaskGroup() as group:
            await self._start_copies(group)

    def list_missing_copies(self) -> dict[ServiceKey, MissingCopy]:
        """Return the services whose image some node has, and another one is known to need."""
        missing = {}
        for key, wanted in self._wanted.items():
            copies = self._copies[wanted.image]
            holders, targets = copies.list_holders(wanted), copies.list_targets(wanted)
            if holders and targets and all(node_id in copies.ids for node_id in targets):
                reasons = (copies.failures[n].reason for n in targets if n in copies.failures)
                missing[key] = MissingCopy(holders, next(reasons, ""))
        return missing

    async def _start_copies(self, group: asyncio.TaskGroup) -> None:
        environment = self._environment
        state, snapshot = environment.leadership.leader_state(), environment.mirror.snapshot
        if state is None:
            return
        ready, now_s = map_ready_nodes(snapshot, state.observed), environment.clock.monotonic_s()
        inputs = (snapshot.revision, ready)
        if inputs == self._settled[0] and now_s < self._settled[1]:
            return
        wanted_by_service = {}
        if len(ready) >= COPIES_MIN:
            wanted_by_service = await asyncio.to_thread(
                list_wanted_copies, snapshot, state.observed
            )
        self._remember(wanted_by_service, ready)
        await self._ask_nodes(now_s)
        is_settled = True
        for wanted in self._wanted.values():
            copies = self._copies[wanted.image]
            if copies.list_targets(wanted):
                is_settled = False
                if not copies.is_copying and self._choose_target(wanted, copies):
                    copies.is_copying = True
                    group.create_task(self._add_copies(wanted, copies), name="image copy")
        self._settled = (inputs if is_settled else None, now_s + RECHECK_INTERVAL_S)

    def _remember(
        self, wanted_by_service: Mapping[ServiceKey, WantedCopies], ready: Collection[NodeId]
    ) -> None:
        """Forget other images, and what is known of nodes that are away."""
        self._wanted = wanted_by_service
        self._copies = {
            wanted.image: self._copies.get(wanted.image) or _Copies()
            for wanted in wanted_by_service.values()
        }
        for copies in self._copies.values():
            for known in (copies.ids, copies.asked_at_s, copies.origins, copies.failures):
                for node_id in [node_id for node_id in known if node_id not in ready]:
                    del known[node_id]
            copies.spares.intersection_update(ready)

    async def _ask_nodes(self, now_s: float) -> None:
        """Ask the nodes that have an image or may need it, unless they have responded recently."""
        due: defaultdict[NodeId, dict[tuple[str, str], WantedCopies]] = defaultdict(dict)
        for wanted in self._wanted.values():
            copies = self._copies[wanted.image]
            for node_id in {*copies.list_holders(wanted), *copies.list_targets(wanted)}:
                asked_at_s = copies.asked_at_s.get(node_id)
                is_due = asked_at_s is None or now_s >= asked_at_s + RECHECK_INTERVAL_S
                if is_due and node_id not in wanted.users:
                    due[node_id][wanted.image] = wanted
        async with asyncio.TaskGroup() as group:
            for node_id, images in due.items():
                group.create_task(self._ask_node(node_id, images.values(), now_s))

    async def _ask_node(
        self, node_id: NodeId, images: Collection[WantedCopies], now_s: float
    ) -> None:
        lookups = [
            ImageLookup(name, platform=wanted.image[1])
            for wanted in images
            for name in wanted.record.local_image_names
        ]
        with contextlib.suppress(DrayError):  # it is asked again at the next poll
            async with self._query_slots:
                infos = await self._puller.find_images(node_id, lookups)
            ids = {lookup: info.image_id for lookup, info in infos.items()}
            for wanted in images:
                record, copies = wanted.record, self._copies[wanted.image]
                present = {
                    name: image_id
                    for name in record.local_image_names
                    if (image_id := ids.get(ImageLookup(name, platform=wanted.image[1])))
                }
                copies.ids[node_id] = next(iter(present.values()), "")
                copies.asked_at_s[node_id] = now_s
                copies.spares.discard(node_id)
                if list(present) == [record.spare_image_name]:
                    copies.spares.add(node_id)

    def _choose_target(self, wanted: WantedCopies, copies: _Copies) -> NodeId | None:
        """Return the node that gets the next copy. An image that no node has is left to tasks."""
        now_s = self._environment.clock.monotonic_s()
        for node_id in copies.list_targets(wanted) if copies.list_holders(wanted) else ():
            failure = copies.failures.get(node_id)
            if node_id in copies.ids and (failure is None or failure.retry_at_s <= now_s):
                return node_id
        return None

    async def _add_copies(self, wanted: WantedCopies, copies: _Copies) -> None:
        environment, image = self._environment, wanted.record.spec.task.container.image.reference
        lock = self._project_locks.setdefault(wanted.record.project, asyncio.Lock())
        untried = len(wanted.required) + len(wanted.candidates)
        try:
            async with lock, self._copy_slots:
                while untried and (node_id := self._choose_target(wanted, copies)):
                    untried -= 1
                    node = environment.mirror.snapshot.nodes.get(node_id)
                    name = node.name if node else node_id
                    try:
                        await self._add_copy(wanted, copies, node_id)
                    except DrayError as error:
                        self._record_failure(copies, node_id, f"{name}: {error.message}")
                        environment.log.warning(
                            "image not copied", node=name, image=image, error=error.message
                        )
                    else:
                        copies.failures.pop(node_id, None)
                        environment.log.info("image copied", node=name, image=image)
        finally:
            copies.is_copying = False

    def _record_failure(self, copies: _Copies, node_id: NodeId, reason: str) -> None:
        tries = 1 + (copies.failures[node_id].tries if node_id in copies.failures else 0)
        retry_at_s = self._environment.clock.monotonic_s() + RETRY_BACKOFF.step_s(tries)
        copies.failures[node_id] = _Failure(abbreviate_digests(reason), tries, retry_at_s)

    async def _add_copy(self, wanted: WantedCopies, copies: _Copies, node_id: NodeId) -> None:
        record = wanted.record
        ids = {node: copies.ids.get(node, "") for node in copies.list_holders(wanted)}
        if not (ids := dict(wanted.users) or ids):
            raise NotFound("no other node has the image")
        source, image_id = min(ids.items())
        environment = self._environment
        await environment.transfers.images.wait_for_pauses(environment.clock, (source, node_id))
        size_bytes = await self._measure_bytes(source, image_id)
        self._check_space(node_id, size_bytes)
        self._arriving_bytes[node_id] += size_bytes
        try:
            if copies.is_outdated(wanted, node_id):
                await self._remove_image(node_id, record.spare_image_name)
                copies.ids[node_id] = ""
                copies.spares.discard(node_id)
            copied_id = await self._puller.fetch_spare(node_id, record)
        finally:
            self._arriving_bytes -= Counter({node_id: size_bytes})
        copies.ids[node_id] = copies.origins[node_id] = copied_id or image_id
        if record.spare_image_name and copied_id:
            copies.spares.add(node_id)

    async def _measure_bytes(self, node_id: NodeId, image_id: str) -> int:
        request, relays = OpenRelay(storage=StorageQuery()), self._environment.relays
        parts = await ask_node(relays, node_id, request, StorageAnswer, QUERY_TIMEOUT_S)
        images = (image for part in parts for image in part.images)
        return next((image.size_bytes for image in images if image.image_id == image_id), 0)

    def _check_space(self, node_id: NodeId, size_bytes: int) -> None:
        """Refuse a copy that would bring a disk near its limit; loading needs twice its size."""
        state = self._environment.leadership.leader_state()
        node = state.observed.nodes.get(node_id) if state else None
        if node and node.info and node.usage and (total_bytes := node.info.capacity.disk_bytes):
            needed_bytes = 2 * (size_bytes + self._arriving_bytes[node_id])
            if node.usage.disk_bytes + needed_bytes > total_bytes - 2 * free_bytes_min(total_bytes):
                raise ResourceExhausted("its disk has too little free space")

    async def _remove_image(self, node_id: NodeId, name: str) -> None:
        request, relays = (
            OpenRelay(remove_storage=StorageRemoval((name,))),
            self._environment.relays,
        )
        for result in await ask_node(relays, node_id, request, StorageRemoved, QUERY_TIMEOUT_S):
            if result.problem:
                raise FailedPrecondition(f"cannot remove its outdated copy: {result.problem}")


def create_redundancy(app: Application) -> ImageRedundancy:
    """Return the part that `Application.get` shares with other features."""
    return ImageRedundancy(app.environment)
