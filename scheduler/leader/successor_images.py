"""Brings the images that the stop gate waits for to their nodes, during one leader term."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence, Set
from typing import Final

from dray.cluster.node_messages import OpenRelay
from dray.errors import DrayError, ErrorCode, NotFound, ResourceExhausted
from dray.images import abbreviate_digests, is_sent
from dray.model import NodeCondition, PullPolicy, ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.api.contents import ProjectContentStore
from dray.scheduler.api.context import ApiEnvironment
from dray.scheduler.nodes.core.image_sources import list_image_sources
from dray.scheduler.planning.reconcile.inputs.observed import ImageCheck, ImageNeed
from dray.scheduler.volumes.core.groups import ServiceImage
from dray.scheduler.volumes.images import ImagePuller
from dray.views import ImageInfo, ImageLookup, ImageQuery

__all__ = ["SuccessorImages"]

CHECK_TTL_S: Final = 15.0  # an image may be pruned, and a registry may come back
CONCURRENT_PULLS_MAX: Final = 4  # of one project, so that a slow registry delays no other
QUERY_TIMEOUT_S: Final = 10.0


class SuccessorImages:
    """The checks that run, and their recent results.

    Attributes:
        checks: The results. Replaced, never changed.
    """

    def __init__(self, environment: ApiEnvironment) -> None:
        """Start without results: a new leader asks again."""
        self.checks: Mapping[ImageNeed, ImageCheck] = {}
        self._environment = environment
        logins = ProjectContentStore(environment).read_credentials
        self._puller = ImagePuller(environment.relays, logins)
        self._needs: dict[ImageNeed, None] = {}  # oldest first
        self._running: dict[ImageNeed, asyncio.Task[None]] = {}
        self._pulling: set[ImageNeed] = set()
        self._needs_changed = asyncio.Event()
        self._checks_changed = asyncio.Event()

    def request(self, needs: Set[ImageNeed], services: Set[ServiceKey]) -> None:
        """Replace what is needed for the services of a round."""
        existing = self._environment.mirror.snapshot.services
        kept = (
            need
            for need in self._needs
            if need in needs or (need.service not in services and need.service in existing)
        )
        updated = dict.fromkeys((*kept, *sorted(needs)))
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
                for need in self._needs:
                    if need not in self._running and self._has_free_slot(need.service.project):
                        self._pulling.add(need)
                        task = self._running[need] = group.create_task(self._keep_check(need))
                        task.add_done_callback(lambda _, need=need: self._forget(need))  # type: ignore[misc]
                await self._needs_changed.wait()

    def _has_free_slot(self, project: str) -> bool:
        return sum(need.service.project == project for need in self._pulling) < CONCURRENT_PULLS_MAX

    async def _keep_check(self, need: ImageNeed) -> None:
        """Publish a result for its lifetime; a failure stays while it is retried."""
        while True:
            check = await self._check(need)
            self._pulling.discard(need)
            self._needs_changed.set()
            self.checks = {**self.checks, need: check}
            self._checks_changed.set()
            await self._environment.clock.sleep(CHECK_TTL_S)
            if not check.failure or need not in self._needs:
                return
            self._pulling.add(need)

    def _forget(self, need: ImageNeed) -> None:
        del self._running[need]
        self._pulling.discard(need)
        self._needs_changed.set()
        self.checks = {other: check for other, check in self.checks.items() if other != need}
        self._checks_changed.set()

    async def _check(self, need: ImageNeed) -> ImageCheck:
        """Look for the image where a task would: on its node, in the registry, on other nodes."""
        record = self._environment.mirror.snapshot.service_revision(need.service, need.revision)
        if record is None:
            return ImageCheck("is not asked for a revision that is no longer kept")
        image = record.spec.pinned_image
        is_local_only = image.pull_policy is PullPolicy.NEVER
        name = image.reference.partition("@")[0]
        lookups = [ImageLookup(n, platform=image.platform) for n in record.local_image_names]
        try:
            if await self._has_any(need.node_id, lookups):
                return ImageCheck()
            if is_local_only or is_sent(image.reference):
                raise NotFound("it is not on the node")
            await self._puller.pull_one(
                need.node_id,
                ServiceImage(
                    record.project, image.reference, image.platform, record.has_project_image
                ),
            )
        except DrayError as error:
            can_copy = not is_local_only and not isinstance(error, ResourceExhausted)
            if error.code is ErrorCode.UNIMPLEMENTED or (  # a node of an older release
                can_copy and await self._is_on_peer(need.node_id, record)
            ):
                return ImageCheck()
            # A built image may be on a node that is down.
            is_missing = isinstance(error, NotFound) and "image" in error.context
            return ImageCheck(
                f"cannot pull {name}: {abbreviate_digests(error.message)}", is_missing
            )
        return ImageCheck()

    async def _is_on_peer(self, node_id: NodeId, record: ServiceRecord) -> bool:
        state = self._environment.leadership.leader_state()
        if state is None:
            return False
        platforms = {
            peer: node.info.platform
            for peer, node in state.observed.nodes.items()
            if node.condition is NodeCondition.READY and node.info is not None
        }
        if node_id not in platforms:
            return False
        snapshot, attempts = self._environment.mirror.snapshot, state.observed.attempts
        for peer, lookup in list_image_sources(snapshot, attempts, platforms, node_id, record):
            with contextlib.suppress(DrayError):
                if await self._has_any(peer, [lookup]):
                    return True
        return False

    async def _has_any(self, node_id: NodeId, lookups: Sequence[ImageLookup]) -> bool:
        request = OpenRelay(inspect_images=ImageQuery(tuple(lookups)))
        with contextlib.suppress(TimeoutError):
            async with (
                asyncio.timeout(QUERY_TIMEOUT_S),
                self._environment.relays.open(node_id, request) as relay,
            ):
                infos = [info async for info in relay.output() if isinstance(info, ImageInfo)]
                return any(info.image_id for info in infos)
        return False
