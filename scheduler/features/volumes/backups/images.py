"""Saves the images that no registry has to backup targets, and loads them from there."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.backup_jobs import (
    BackupJob,
    ImageLoadJob,
    ImageSaveJob,
    StoredSnapshot,
    VerificationJob,
    VerifiedSource,
)
from dray.errors import DrayError, FailedPrecondition, NotFound, ResourceExhausted, Unavailable
from dray.images import strip_content_tag
from dray.model import NodeRecord, ServiceRecord
from dray.names import NodeId
from dray.restic.failures import Failure, has_failure
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.volumes.backups.repositories import Activity, OnProgress, Repositories
from dray.scheduler.features.volumes.backups.results import ResultStore
from dray.scheduler.features.volumes.core.backups import images as catalog
from dray.scheduler.features.volumes.core.backups.images import IMAGES_MAX, NeededImage
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.views import ImageLookup, TransferProgress

CONCURRENT_LOADS_MAX: Final = 4  # each has a restic process and a relay
_HOLDERS_TRIED_MAX: Final = 3
_PROBLEMS_SHOWN_MAX: Final = 3

_Image = tuple[str, str]
"""An image's name on the nodes, and its platform."""


class ImageBackups:
    """The images on the backup targets; it works while this scheduler leads."""

    def __init__(
        self,
        environment: SchedulerEnvironment,
        repositories: Repositories,
        activity: Activity,
        results: ResultStore,
    ) -> None:
        """Start without knowing what the targets have."""
        self._environment = environment
        self._repositories = repositories
        self._activity = activity
        self._results = results
        self._save_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._load_slots = asyncio.Semaphore(CONCURRENT_LOADS_MAX)
        self._names_by_url: dict[str, set[str]] = {}  # as last listed; it decides no removal
        self._read_unix_s: dict[str, dict[str, float]] = {}  # by target and snapshot

    def is_saving(self, target: BackupTargetRecord) -> bool:
        """Return whether images are being saved to a target."""
        return self._save_locks[target.name].locked()

    async def save(self, target: BackupTargetRecord, on_progress: OnProgress) -> None:
        """Save the images that a target lacks, verify those that are due, and store the result.

        Raises:
            DrayError: Some were not saved; the others were.
        """
        async with self._save_locks[target.name], self._activity.share(target.name):
            snapshot = self._environment.mirror.snapshot
            if (current := snapshot.backup_targets.get(target.name)) is not None:
                target = current
            try:
                if needed := await asyncio.to_thread(catalog.list_needed_images, snapshot):
                    await self._save_missing(target, needed, on_progress)
            except DrayError as error:
                await self._results.record_image_backup(target, error)
                raise
            await self._results.record_image_backup(target, target.cluster_backups.succeeded_unix_s)

    async def _save_missing(
        self, target: BackupTargetRecord, needed: Sequence[NeededImage], on_progress: OnProgress
    ) -> None:
        job = await self._repositories.prepare_job(target)
        nodes = self._repositories.rank_nodes(target.spec.url)
        listed = await self._list(nodes, job)
        whole = [image for image in listed if image.snapshot_id not in target.damaged_backup_ids]
        saved = set(map(catalog.read_image, whole))
        holders = await self._find_holders(nodes, needed[:IMAGES_MAX], saved)
        if holders and target.damage:  # restic would reuse the damaged data
            raise FailedPrecondition("the target is damaged, and has to be repaired first")
        errors: dict[str, DrayError] = {}
        for (name, platform), candidates in holders.items():
            on_progress(TransferProgress(f"saving the image {strip_content_tag(name)}"))
            try:
                await self._save_one(job, (name, platform), candidates)
            except DrayError as error:
                self._activity.note_failure(target.name, error)
                await self._note_damage(target, error)
                errors[name] = error
            else:
                self._names_by_url.setdefault(job.url, set()).add(name)
        errors |= await self._verify_due(target, job, nodes[0], whole, needed, on_progress)
        available = {name for name, _ in (*saved, *holders)}
        problems = []
        for index, image in enumerate(needed):
            subject = f"the image of {image.record.project}/{image.record.spec.name}"
            if image.name in errors:
                problems.append(f"{subject}: {errors[image.name]}")
            elif image.is_current and index >= IMAGES_MAX:
                problems.append(f"{subject}: at most {IMAGES_MAX:,} images are saved")
            elif image.is_current and image.name not in available:
                problems.append(f"{subject} is on no ready node; deploy it again")
        if problems:
            more = len(problems) - _PROBLEMS_SHOWN_MAX
            shown = "; ".join(problems[:_PROBLEMS_SHOWN_MAX])
            raise FailedPrecondition(f"{shown}; and {more} more" if more > 0 else shown)

    async def _verify_due(
        self,
        target: BackupTargetRecord,
        job: BackupJob,
        node: NodeRecord,
        images: Sequence[StoredSnapshot],
        needed: Sequence[NeededImage],
        on_progress: OnProgress,
    ) -> dict[str, DrayError]:
        """Read the images that are due, and return the errors by name."""
        now_s, earlier = self._environment.clock.unix_s(), self._read_unix_s.get(target.name, {})
        read_unix_s = {item.snapshot_id: earlier.get(item.snapshot_id, 0.0) for item in images}
        self._read_unix_s[target.name] = read_unix_s
        errors = {}
        for image in catalog.list_images_to_read(target, images, needed, read_unix_s, now_s):
            name, _ = catalog.read_image(image)
            on_progress(TransferProgress(f"verifying the image {strip_content_tag(name)}"))
            reading = VerificationJob(None, (VerifiedSource(name, image.snapshot_id),))
            try:
                await self._repositories.run(node, replace(job, verify=reading), lambda _: None)
            except DrayError as error:
                await self._note_damage(target, error, image.snapshot_id)
                errors[name] = error
            else:
                read_unix_s[image.snapshot_id] = now_s
        return errors

    async def _find_holders(
        self, nodes: Sequence[NodeRecord], needed: Sequence[NeededImage], saved: Collection[_Image]
    ) -> dict[_Image, list[NodeRecord]]:
        """Return the nodes that have each unsaved image. A name may mean one for each platform."""
        environment = self._environment
        puller = ImagePuller(environment, ProjectContentStore(environment).read_credentials)
        holders: defaultdict[_Image, list[NodeRecord]] = defaultdict(list)
        for node in nodes:
            own, unsaved = self._get_platform(node.node_id), {}
            for image in needed:
                key = image.name, image.platform or own
                if key not in saved and len(holders.get(key, ())) < _HOLDERS_TRIED_MAX:
                    unsaved[ImageLookup(image.name, platform=image.platform)] = key
            try:
                for lookup in await puller.find_images(node.node_id, list(unsaved)):
                    holders[unsaved[lookup]].append(node)
            except DrayError as error:  # an image that only it has is reported as missing
                environment.log.warning("images not listed", node=node.name, error=str(error))
        return holders

    async def _save_one(self, job: BackupJob, image: _Image, holders: Sequence[NodeRecord]) -> None:
        """Save an image from the first node that can; raise the error of the first that cannot."""
        cluster_id = self._environment.mirror.snapshot.cluster.cluster_id
        job = replace(job, save_image=ImageSaveJob(image[0], catalog.tag_image(cluster_id, *image)))
        errors = []
        for node in holders:
            try:
                return await self._repositories.run(node, job, lambda _: None)
            except DrayError as error:
                errors.append(error)
        raise errors[0]

    async def load(self, node_id: NodeId, record: ServiceRecord) -> bool:
        """Load a revision's image on a node, from the first target that has it.

        Returns:
            False: no target has it.

        Raises:
            DrayError: One may have it, but it was not loaded.
        """
        snapshot, failure = self._environment.mirror.snapshot, None
        if (node := snapshot.nodes.get(node_id)) is None:
            raise NotFound("the node has been removed")
        for target in snapshot.backup_targets.values():
            try:
                async with self._load_slots:
                    if await self._load_from(target, node, record):
                        return True
            except DrayError as error:
                self._environment.log.warning(
                    "image not loaded", node=node.name, target=target.name, error=str(error)
                )
                # Tenants read this, and restic's messages have the target's location.
                kind = ResourceExhausted if isinstance(error, ResourceExhausted) else Unavailable
                cause = "the leader's log has the cause"
                if has_failure(error, Failure.DAMAGED):
                    cause = "the saved image is damaged, so build and deploy it again"
                failure = failure or kind(
                    f"no node has it, and {node.name} cannot load it from backup target "
                    f"{target.name}; {cause}"
                )
        if failure is not None:
            raise failure
        return False

    async def _load_from(
        self, target: BackupTargetRecord, node: NodeRecord, record: ServiceRecord
    ) -> bool:
        job, name = await self._repositories.prepare_job(target), record.local_image_names[0]
        platform = record.spec.pinned_image.platform or self._get_platform(node.node_id)
        # Only a node that needs the repository gets its credentials.
        images = await self._list(self._repositories.rank_nodes(target.spec.url), job)
        if (chosen := catalog.select_image(images, name, platform)) is None:
            return False
        async with self._activity.share(target.name):
            job = replace(job, load_image=ImageLoadJob(name, chosen.snapshot_id))
            try:
                await self._repositories.run(node, job, lambda _: None)
            except DrayError as error:
                await self._note_damage(target, error, chosen.snapshot_id)
                raise
        self._environment.log.info("image loaded", node=node.name, image=name, target=target.name)
        return True

    async def _note_damage(
        self, target: BackupTargetRecord, error: DrayError, snapshot_id: str = ""
    ) -> None:
        if has_failure(error, Failure.DAMAGED):
            await self._results.record_damage(target, error.message, snapshot_id)

    async def list_names(self) -> set[str]:
        """Return the names of the saved images, as the targets were last seen to have them.

        Raises:
            DrayError: A target cannot be read.
        """
        names: set[str] = set()
        for target in self._environment.mirror.snapshot.backup_targets.values():
            if (url := target.spec.url) not in self._names_by_url:
                job = await self._repositories.prepare_job(target)
                await self._list(self._repositories.rank_nodes(url), job)
            names |= self._names_by_url.get(url, set())
        return names

    async def list_expired(
        self,
        node: NodeRecord,
        job: BackupJob,
        backups: Sequence[StoredSnapshot],
        expired: Collection[str],
    ) -> list[str]:
        """Return the ids of the images that expire together with some of the cluster's backups."""
        if not catalog.has_expired_state(backups, expired := set(expired)):
            return []
        images = await self._list([node], job)
        kept = (backup for backup in backups if backup.snapshot_id not in expired)
        unneeded = catalog.find_unneeded_images(images, kept, self._environment.mirror.snapshot)
        for image in unneeded:
            self._names_by_url.get(job.url, set()).discard(catalog.read_image(image)[0])
        return [image.snapshot_id for image in unneeded]

    async def _list(self, nodes: Sequence[NodeRecord], job: BackupJob) -> list[StoredSnapshot]:
        snapshot = self._environment.mirror.snapshot
        tags = catalog.format_image_filter(snapshot.cluster.cluster_id)
        _, images = await self._repositories.list_snapshots(nodes, job, tags)
        urls = {target.spec.url for target in snapshot.backup_targets.values()}
        self._names_by_url = {url: old for url, old in self._names_by_url.items() if url in urls}
        self._names_by_url[job.url] = {catalog.read_image(image)[0] for image in images}
        return images

    def _get_platform(self, node_id: NodeId) -> str:
        node = self._repositories.observe_nodes().get(node_id)
        platform = node.info.platform if node and node.info else None
        return f"{platform.os}/{platform.architecture}" if platform else ""
