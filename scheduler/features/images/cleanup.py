"""Removes unused images from nodes whose disks fill up, if their registries still have them."""

from __future__ import annotations

import asyncio
from typing import Final, TypeVar

from dray.clock import sleep_in_step
from dray.cluster.node_messages import OpenRelay
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.images import IMAGES_PER_QUERY_MAX, registry_of, repository_of
from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.images.core.removal import (
    is_needed,
    list_needed_names,
    list_registry_references,
    map_projects_by_repository,
)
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
_V = TypeVar("_V")


class ImageCleanup:
    """The image clean-up of one leader term."""

    def __init__(self, environment: SchedulerEnvironment, used_percent_max: int) -> None:
        """Clean up the disks that are fuller than `used_percent_max`."""
        self._environment = environment
        self._used_fraction_max = used_percent_max / 100
        self._contents = ProjectContentStore(environment)
        self._slots = asyncio.Semaphore(CONCURRENT_NODES_MAX)
        self._postponed_until_s: dict[tuple[NodeId, str], float] = {}  # by image id; "": the node
        self._needed: tuple[int, frozenset[str]] = (-1, frozenset())  # at a store revision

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

    async def _visit(self, node_id: NodeId, goal_bytes: float) -> None:
        """Remove the oldest images up to a size. Shared layers free less: the next poll goes on."""
        removed_bytes = 0
        with log_failure(
            self._environment.log, "image clean-up failed", DrayError, TimeoutError, node_id=node_id
        ):
            async with self._slots, asyncio.timeout(NODE_TIMEOUT_S):
                parts = await self._ask(node_id, OpenRelay(storage=StorageQuery()), StorageAnswer)
                images = [image for part in parts for image in part.images]
                for image in sorted(images, key=lambda image: image.created_unix_s):
                    if removed_bytes >= goal_bytes:
                        break
                    if (node_id, image.image_id) in self._postponed_until_s:
                        continue
                    # Checked twice, since a deployment may come while the registry is asked.
                    if (
                        await self._is_unused(image)
                        and await self._can_be_pulled(node_id, image)
                        and await self._is_unused(image)
                        and await self._remove(node_id, image)
                    ):
                        removed_bytes += image.size_bytes
        if not removed_bytes:
            self._postpone(node_id, "", IDLE_NODE_INTERVAL_S)

    async def _is_unused(self, image: StoredImage) -> bool:
        snapshot = self._environment.mirror.snapshot
        if snapshot.damaged:  # an unreadable service may need it
            return False
        if self._needed[0] != snapshot.revision:
            self._needed = (snapshot.revision, await asyncio.to_thread(list_needed_names, snapshot))
        return not is_needed(image, self._needed[1])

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
        record = self._environment.mirror.snapshot.nodes.get(node_id)
        node_name = record.name if record else node_id
        self._environment.log.info("unused image removed", node=node_name, image=names[0])
        return True

    def _postpone(self, node_id: NodeId, image_id: str, delay_s: float) -> None:
        self._postponed_until_s[node_id, image_id] = self._environment.clock.monotonic_s() + delay_s

    async def _ask(self, node_id: NodeId, request: OpenRelay, kind: type[_V]) -> list[_V]:
        async with self._environment.relays.open(node_id, request) as relay:
            return [message async for message in relay.output() if isinstance(message, kind)]
