"""Keeps each built image of a service on two nodes, since no registry can restore it.

`dray up` sends an image to all nodes. A copy is needed after the cluster has grown from one node,
nodes were replaced, or `docker image prune -a` has removed the image where no task uses it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import Final

from dray.clock import sleep_in_step
from dray.cluster.node_messages import OpenRelay, ProjectImageRequest
from dray.errors import DrayError, NotFound
from dray.images import HELD_LAYERS_KEY, IMAGES_PER_QUERY_MAX, is_sent
from dray.model import NodeCondition, ServiceRecord
from dray.names import NodeId
from dray.scheduler.nodes.copies import CopyOrder, create_copier
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ImageIdentity, ImageInfo, ImageLayers, ImageLookup, ImageQuery

COPIES_MIN: Final = 2
POLL_INTERVAL_S: Final = 15.0
RETRY_INTERVAL_S: Final = 600.0  # for an image with too few copies, unless the nodes change
RECHECK_INTERVAL_S: Final = 300.0  # nodes do not report that an image was removed
QUERY_TIMEOUT_S: Final = 30.0
TARGETS_TRIED_MAX: Final = 3


class ImageRedundancy:
    """The copies of built images during one leader term. Images go by their names on the nodes."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without knowing where any image is."""
        self._environment = environment
        self._copier = create_copier(environment)
        self._architectures: dict[NodeId, str] = {}  # of the ready nodes
        self._holders: dict[str, dict[NodeId, str]] = {}  # the image's id on each
        self._retry_at_s: dict[str, float] = {}
        self._recheck_at_s = 0.0

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await sleep_in_step(self._environment.clock, POLL_INTERVAL_S)
            await self.poll()

    async def poll(self) -> None:
        """Copy each image that only one ready node has."""
        now_s, state = (
            self._environment.clock.monotonic_s(),
            self._environment.leadership.leader_state(),
        )
        ready = {
            node_id: node.info.platform.architecture
            for node_id, node in (state.observed.nodes.items() if state else ())
            if node.condition is NodeCondition.READY and node.info is not None
        }
        records = _index_by_built_image(self._environment.mirror.snapshot)
        if now_s >= self._recheck_at_s:
            self._holders, self._recheck_at_s = {}, now_s + RECHECK_INTERVAL_S
        retries = self._retry_at_s if ready == self._architectures else {}
        self._retry_at_s = {name: at_s for name, at_s in retries.items() if at_s > now_s}
        self._architectures = ready
        self._holders = {
            name: {node: id_ for node, id_ in self._holders.get(name, {}).items() if node in ready}
            for name in records
        }
        if len(ready) < COPIES_MIN:
            return
        due = [name for name in records if name not in self._retry_at_s]
        for node_id in ready:
            if not (due := [name for name in due if len(self._holders[name]) < COPIES_MIN]):
                return
            # A silent node counts as lacking them.
            with contextlib.suppress(DrayError, TimeoutError):
                await self._find_images(node_id, due)
        for name in due:
            if len(self._holders[name]) == 1:
                await self._add_copy(name, records[name], ready)
            if len(self._holders[name]) < COPIES_MIN:
                self._retry_at_s[name] = now_s + RETRY_INTERVAL_S

    async def _find_images(self, node_id: NodeId, names: Sequence[str]) -> None:
        for start in range(0, len(names), IMAGES_PER_QUERY_MAX):
            batch = names[start : start + IMAGES_PER_QUERY_MAX]
            request = OpenRelay(inspect_images=ImageQuery(tuple(map(ImageLookup, batch))))
            async with (
                asyncio.timeout(QUERY_TIMEOUT_S),
                self._environment.relays.open(node_id, request) as relay,
            ):
                async for info in relay.output():
                    if (
                        isinstance(info, ImageInfo)
                        and info.image_id
                        and 0 <= info.index < len(batch)
                    ):
                        self._holders[batch[info.index]][node_id] = info.image_id

    async def _add_copy(
        self, name: str, record: ServiceRecord, architectures: Mapping[NodeId, str]
    ) -> None:
        ((source, image_id),) = self._holders[name].items()
        image = ImageIdentity(record.spec.task.container.image.reference, image_id, ImageLayers())
        request = (
            OpenRelay(project_images=ProjectImageRequest(record.project, load=image))
            if record.has_project_image
            else OpenRelay(load_image=image)
        )
        sources = [(source, OpenRelay(save_image=ImageLookup(name)))]
        targets = [
            node_id
            for node_id, architecture in architectures.items()
            if node_id != source and architecture == architectures[source]
        ]
        log, nodes = self._environment.log, self._environment.mirror.snapshot.nodes
        for target in targets[:TARGETS_TRIED_MAX]:
            node_name = nodes[target].name if target in nodes else target
            try:
                if await self._needs_copy(target, request):
                    await self._copier.copy(CopyOrder(f"image {name}", (target, request), sources))
            except (DrayError, TimeoutError) as error:
                reason = str(error) or "timed out"
                log.warning("built image not copied", node=node_name, image=name, error=reason)
            else:
                log.info("built image copied", node=node_name, image=name)
                self._holders[name][target] = image_id
                return

    async def _needs_copy(self, node_id: NodeId, request: OpenRelay) -> bool:
        """Ask a node by an empty archive; raises `NotFound` if its release takes no such copy."""
        try:
            async with (
                asyncio.timeout(QUERY_TIMEOUT_S),
                self._environment.relays.open(node_id, request) as relay,
            ):
                await relay.end_input()
                async for _ in relay.output():
                    continue
        except NotFound as error:
            if HELD_LAYERS_KEY not in error.context:
                raise
            return True
        return False


def _index_by_built_image(snapshot: Snapshot) -> dict[str, ServiceRecord]:
    """Return the revisions that new tasks get, which after a rollback are not the newest."""
    targets = (
        snapshot.service_revision(key, target_revision(newest, snapshot.rollouts.get(key)))
        for key, newest in snapshot.services.items()
    )
    return {
        record.local_image_names[0]: record
        for record in targets
        if record is not None and is_sent(record.spec.task.container.image.reference)
    }
