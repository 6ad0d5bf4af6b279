"""Frees space on nodes whose disks fill up: first what can be restored, then old builds."""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakValueDictionary

from dray.clock import sleep_in_step
from dray.cluster.relay_messages import OpenRelay
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.images import IMAGES_PER_QUERY_MAX, full_name, registry_of, repository_of
from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.images.core.removal import (
    ImageUse,
    is_own,
    list_registry_references,
    map_projects_by_repository,
    read_image_use,
)
from dray.scheduler.nodes.images import ask_node
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.views import (
    ImageInfo,
    ImageLookup,
    ImageQuery,
    StorageAnswer,
    StorageQuery,
    StorageRemoval,
    StorageRemoved,
    StoredImage,
)

POLL_INTERVAL_S: Final = 15.0
IDLE_NODE_INTERVAL_S: Final = 120.0  # after a visit that removed nothing
REGISTRY_RETRY_INTERVAL_S: Final = 3_600.0  # for an image that its registry did not confirm
NODE_TIMEOUT_S: Final = 300.0
CONCURRENT_NODES_MAX: Final = 8
HEADROOM_FRACTION: Final = 0.05  # of the disk, freed beyond the threshold
BUILD_CACHE_AGES_S: Final = (7 * 86_400, 86_400, 3_600, 0)  # since its last use; the oldest first
UPLOAD_GRACE_S: Final = 3_600.0  # for `dray up` to build its other images, and store the project
UPLOADS_MAX: Final = 10_000


class ImageCleanup:
    """The image clean-up of one leader term."""

    def __init__(self, environment: SchedulerEnvironment, used_percent_max: int) -> None:
        """Clean up the disks that are fuller than `used_percent_max`; 100: none."""
        self._environment = environment
        self._used_fraction_max = used_percent_max / 100
        self._contents = ProjectContentStore(environment)
        self._slots = asyncio.Semaphore(CONCURRENT_NODES_MAX)
        self._node_locks: WeakValueDictionary[NodeId, asyncio.Lock] = WeakValueDictionary()
        self._postponed_until_s: dict[tuple[NodeId, str], float] = {}  # by image id; "": the node
        self._use: tuple[int, ImageUse] = (-1, ImageUse())  # at a store revision
        self._uploads: dict[str, float] = {}  # not deployed yet: until when they stay, by name

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await sleep_in_step(self._environment.clock, POLL_INTERVAL_S)
            await self.poll()

    async def poll(self) -> None:
        """Visit each node whose disk is too full."""
        now_s = self._environment.clock.monotonic_s()
        postponed = {key: at_s for key, at_s in self._postponed_until_s.items() if at_s > now_s}
        self._postponed_until_s = postponed
        self._forget_uploads()
        state = self._environment.leadership.leader_state()
        async with asyncio.TaskGroup() as group:
            for node_id, node in state.observed.nodes.items() if state else ():
                size_bytes = node.info.capacity.disk_bytes if node.info else 0
                used_bytes = node.usage.disk_bytes if node.usage else 0
                excess_bytes = min(used_bytes, size_bytes) - self._used_fraction_max * size_bytes
                is_due = node.condition is NodeCondition.READY and (node_id, "") not in postponed
                if is_due and excess_bytes > 0:
                    goal_bytes = excess_bytes + HEADROOM_FRACTION * size_bytes
                    group.create_task(self._visit(node_id, goal_bytes), name="image clean-up")

    def protect_upload(self, name: str) -> None:
        """Keep an image that is being uploaded, by its name on the nodes, until it is deployed."""
        if full_name(name) not in self._uploads:
            self._forget_uploads()
        if len(self._uploads) >= UPLOADS_MAX:
            del self._uploads[next(iter(self._uploads))]
        self._uploads[full_name(name)] = self._environment.clock.monotonic_s() + UPLOAD_GRACE_S

    def _forget_uploads(self) -> None:
        if self._uploads:
            now_s, snapshot = (
                self._environment.clock.monotonic_s(),
                self._environment.mirror.snapshot,
            )
            deployed = {full_name(r.local_image_names[0]) for r in snapshot.services.values()}
            self._uploads = {
                name: at_s
                for name, at_s in self._uploads.items()
                if at_s > now_s and name not in deployed
            }

    async def make_room(self, node_id: NodeId) -> bool:
        """Free space for an image that did not fit on a node; return whether any was freed.

        Its size is unknown, so half of what may go is removed, and the caller tries again.
        """
        return self._used_fraction_max < 1 and await self._visit(node_id, None)

    async def _visit(self, node_id: NodeId, goal_bytes: float | None) -> bool:
        """Remove the oldest data up to a size. Shared layers free less: the next poll goes on."""
        removed_bytes, lock = 0, self._node_locks.setdefault(node_id, asyncio.Lock())
        with log_failure(
            self._environment.log, "image clean-up failed", DrayError, TimeoutError, node_id=node_id
        ):
            async with lock, self._slots, asyncio.timeout(NODE_TIMEOUT_S):
                parts = await self._ask(node_id, OpenRelay(storage=StorageQuery()), StorageAnswer)
                recent_unix_s = self._environment.clock.unix_s() - UPLOAD_GRACE_S
                images = [
                    image
                    for image in (await self._read_use()).sort_for_removal(parts, recent_unix_s)
                    if await self._is_unused(image)
                ]
                if goal_bytes is None:
                    goal_bytes = sum(image.size_bytes for image in images) / 2 or float("inf")
                removed_bytes = await self._remove_build_cache(node_id, goal_bytes)
                for image in images:
                    if removed_bytes >= goal_bytes:
                        break
                    # Checked again, since a deployment may come while the registry is asked.
                    if (
                        (node_id, image.image_id) not in self._postponed_until_s
                        and (is_own(image) or await self._can_be_pulled(node_id, image))
                        and await self._is_unused(image)
                        and await self._remove(node_id, image)
                    ):
                        removed_bytes += image.size_bytes
        if not removed_bytes:
            self._postpone(node_id, "", IDLE_NODE_INTERVAL_S)
        return removed_bytes > 0

    async def _remove_build_cache(self, node_id: NodeId, goal_bytes: float) -> int:
        freed_bytes = 0
        # An engine may lack BuildKit, and its images can go nevertheless.
        with log_failure(
            self._environment.log, "build cache not removed", DrayError, node_id=node_id
        ):
            for age_s in BUILD_CACHE_AGES_S:
                if freed_bytes < goal_bytes:
                    removal = StorageRemoval(build_cache=True, build_cache_unused_s=age_s)
                    results = await self._ask(
                        node_id, OpenRelay(remove_storage=removal), StorageRemoved
                    )
                    freed_bytes += sum(result.freed_bytes for result in results)
        if freed_bytes:
            name = self._name_node(node_id)
            self._environment.log.info("build cache removed", node=name, size_bytes=freed_bytes)
        return freed_bytes

    async def _read_use(self) -> ImageUse:
        snapshot = self._environment.mirror.snapshot
        if self._use[0] != snapshot.revision:
            self._use = (snapshot.revision, await asyncio.to_thread(read_image_use, snapshot))
        return self._use[1]

    async def _is_unused(self, image: StoredImage) -> bool:
        if self._environment.mirror.snapshot.damaged:  # an unreadable service may need it
            return False
        is_needed = (await self._read_use()).is_needed(image)
        return not is_needed and self._uploads.keys().isdisjoint(map(full_name, image.tags))

    async def _can_be_pulled(self, node_id: NodeId, image: StoredImage) -> bool:
        references = list_registry_references(image)
        if not 0 < len(references) <= IMAGES_PER_QUERY_MAX:
            return False
        projects = map_projects_by_repository(self._environment.mirror.snapshot)
        lookups = []
        for reference in references:
            project = projects.get(repository_of(reference), "")
            login = await self._contents.read_credentials(project, registry_of(reference))
            lookups.append(ImageLookup(reference, auth=login))
        self._postpone(node_id, image.image_id, REGISTRY_RETRY_INTERVAL_S)
        request = OpenRelay(inspect_images=ImageQuery(tuple(lookups), in_registry=True))
        results = await self._ask(node_id, request, ImageInfo)
        return len(results) == len(lookups) and all(result.digests for result in results)

    async def _remove(self, node_id: NodeId, image: StoredImage) -> bool:
        """Remove an image by its names; the engine refuses if a container has begun to use it."""
        names = (*image.tags, *image.digests)
        request = OpenRelay(remove_storage=StorageRemoval(names))
        results = await self._ask(node_id, request, StorageRemoved)
        if any(result.problem for result in results):
            return False
        self._postponed_until_s.pop((node_id, image.image_id), None)
        log = self._environment.log
        log.info("unused image removed", node=self._name_node(node_id), image=names[0])
        return True

    def _name_node(self, node_id: NodeId) -> str:
        record = self._environment.mirror.snapshot.nodes.get(node_id)
        return record.name if record else node_id

    def _postpone(self, node_id: NodeId, image_id: str, delay_s: float) -> None:
        self._postponed_until_s[node_id, image_id] = self._environment.clock.monotonic_s() + delay_s

    async def _ask[V](self, node_id: NodeId, request: OpenRelay, kind: type[V]) -> list[V]:
        return await ask_node(self._environment.relays, node_id, request, kind, NODE_TIMEOUT_S)
