"""Uploads the versions of local directories before an apply, and updates their volumes after it."""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Sequence,
)
from typing import Final, Protocol

from dray import views
from dray.cluster.directories import Manifest, ModeTable, encode_frame_header, select_contents
from dray.compose.mounts.directory_plan import set_mount_versions
from dray.deploy.directories.scan import PIECE_BYTES, DiskSource, LocalVersion, SourceFiles
from dray.deploy.directories.versions import Shipment
from dray.errors import DrayError, FailedPrecondition
from dray.model import ProjectSpec, VolumeSpec
lazy from dray.deploy.directories.messages import (
    build_conflict_error,
    describe_new_volume,
    describe_update,
)

_CONCURRENT_DIRECTORIES_MAX: Final = 4


class DirectoryCalls(Protocol):
    """The calls of a client that shipping needs."""

    async def send_directory(
        self, project: str, digest: str, archive: AsyncIterable[bytes], *, node: str = ""
    ) -> views.SendDirectoryResponse:
        """Upload files of a version."""
        ...

    async def update_directory(
        self,
        project: str,
        volume: VolumeSpec,
        *,
        dry_run: bool = False,
        overwrite: Sequence[str] = (),
    ) -> views.UpdateDirectoryResponse:
        """Bring a version's edits into its volume."""
        ...


Progress = Callable[[str, str, int, int], None]
"""Gets a directory, a node, and how many of how many bytes have been sent."""


class Shipping:
    """The shipments of one deployment: call `send`, apply the project, and call `update`."""

    def __init__(
        self,
        project: str,
        shipments: Sequence[Shipment],
        source: SourceFiles,
        warn: Callable[[str], None],
    ) -> None:
        """Send nothing yet; `warn` gets lines that begin with "note:" or "warning:"."""
        self._project, self._shipments, self._source, self._warn = project, shipments, source, warn
        self._reports: dict[str, views.DirectoryReport] = {}  # of the receiving node, by digest
        self._checks: dict[str, Sequence[views.DirectoryReport]] = {}  # of volumes, by label

    async def keep_equal_trees(self, calls: DirectoryCalls, project: ProjectSpec) -> ProjectSpec:
        """Return the project with those deployed trees that differ only by their checkout.

        Another version would replace their containers.
        """
        kept = {}
        for shipment in (item for item in self._shipments if item.kept_digests):
            for mount, digest in shipment.kept_digests.items():
                report = await inspect_version(calls, self._project, digest)
                if not report.missing and await asyncio.to_thread(_is_same_tree, shipment, report):
                    kept[mount] = digest
        return set_mount_versions(project, kept) if kept else project

    async def send(
        self, calls: DirectoryCalls, *, is_dry_run: bool, progress: Progress | None = None
    ) -> None:
        """Check for conflicts, then upload what the cluster lacks. No volume changes.

        Raises:
            FailedPrecondition: dray may not replace a file that was edited.
        """

        async def check(shipment: Shipment) -> None:
            if shipment.volume or not is_dry_run:
                await self._send_manifest(calls, shipment)
            if (reports := await self._update_volume(calls, shipment, is_dry_run=True)) is not None:
                self._checks[shipment.label] = reports

        await _run_for_each(check, self._shipments)
        conflicts = []
        for shipment in (item for item in self._shipments if item.label in self._checks):
            if not self._checks[shipment.label]:
                self._print(describe_new_volume(shipment, is_dry_run=is_dry_run))
            for report in self._checks[shipment.label]:
                conflicts += [(shipment, path) for path in report.conflicts]
                if is_dry_run:
                    self._print(describe_update(shipment, report, is_dry_run=True))
        if conflicts:
            raise build_conflict_error(self._project, conflicts, "nothing was changed")
        if is_dry_run:
            return
        await _run_for_each(lambda item: self._upload(calls, item, progress), self._shipments)
        # Before the apply, because a new container brings its volumes up to date.
        for shipment in (item for item in self._shipments if item.overwrite):
            await self._allow_overwriting(calls, shipment)

    async def _allow_overwriting(self, calls: DirectoryCalls, shipment: Shipment) -> None:
        assert shipment.volume is not None
        for report in self._checks.get(shipment.label, ()):
            if report.added is None:
                cause = report.problem or "it lacks the volume"
                text = f"cannot overwrite files of {shipment.label} on {report.node}: {cause}"
                raise FailedPrecondition(text)
        await calls.update_directory(self._project, shipment.volume, overwrite=shipment.overwrite)

    async def update(self, calls: DirectoryCalls, deployed: Sequence[VolumeSpec]) -> None:
        """Bring the edits into those volumes that were applied, for their running containers.

        Raises:
            DrayError: One was not updated; the next deployment tries again.
        """

        async def update(shipment: Shipment) -> None:
            checks = {report.node: report for report in self._checks.get(shipment.label, ())}
            for report in await self._update_volume(calls, shipment, is_dry_run=False) or ():
                if conflicts := [(shipment, path) for path in report.conflicts]:
                    outcome = "the directory is unchanged"
                    raise build_conflict_error(self._project, conflicts, outcome)
                # The volume has the version already if a new container was faster.
                had_version = not (report.added or report.problem or report.changed_count)
                done = checks.get(report.node, report) if had_version else report
                is_new_volume = shipment.label in self._checks and not checks
                if report.problem or not is_new_volume:
                    self._print(describe_update(shipment, done, is_dry_run=False))

        await _run_for_each(update, [item for item in self._shipments if item.volume in deployed])

    async def _update_volume(
        self, calls: DirectoryCalls, shipment: Shipment, *, is_dry_run: bool
    ) -> Sequence[views.DirectoryReport] | None:
        """Return a report for each copy of a volume; None: it is a tree, or that is unknown."""
        if shipment.volume is None:
            return None
        overwrite = shipment.overwrite if is_dry_run else ()
        try:
            response = await calls.update_directory(
                self._project, shipment.volume, dry_run=is_dry_run, overwrite=overwrite
            )
        except DrayError as error:
            lacks_edits = any(item.changed_count for item in self._checks.get(shipment.label, ()))
            if shipment.is_changed or shipment.overwrite or lacks_edits:
                error.message = f"cannot update {shipment.label}: {error.message}"
                raise
            if not is_dry_run:
                self._warn(
                    f"warning: cannot confirm that {shipment.label} is up to date: {error.message}"
                )
            return None
        return response.reports

    def _print(self, lines: Iterator[str]) -> None:
        for line in lines:
            self._warn(line)

    async def _send_manifest(self, calls: DirectoryCalls, shipment: Shipment) -> None:
        version = shipment.version
        report = await inspect_version(calls, self._project, version.digest)
        if report.lacks_manifest:
            frame = encode_frame_header(version.digest, len(version.encoded)) + version.encoded
            sending = calls.send_directory(
                self._project, version.digest, _pull(iter([frame])), node=report.node
            )
            report = (await sending).report
        self._reports[version.digest] = report

    async def _upload(
        self, calls: DirectoryCalls, shipment: Shipment, progress: Progress | None
    ) -> None:
        version, report = shipment.version, self._reports[shipment.version.digest]
        if not (contents := select_contents(version.manifest, report.missing)):
            return
        node, total_bytes = report.node, sum(size_bytes for _, size_bytes in contents)

        async def report_progress() -> AsyncIterator[bytes]:
            sent_bytes = 0
            async for piece in _pull(self._read_frames(shipment, contents)):
                yield piece
                sent_bytes += len(piece)
                if progress is not None:
                    progress(shipment.label, node, min(sent_bytes, total_bytes), total_bytes)

        sending = calls.send_directory(self._project, version.digest, report_progress(), node=node)
        if (await sending).report.missing:
            raise FailedPrecondition(f"{node} has not stored {shipment.label}", hint="try again")

    def _read_frames(self, shipment: Shipment, contents: list[tuple[str, int]]) -> Iterator[bytes]:
        buffer = bytearray()
        for digest, size_bytes in contents:
            path, left_bytes = shipment.version.paths_by_content[digest], size_bytes
            buffer += encode_frame_header(digest, size_bytes)
            try:
                for piece in self._source.read_pieces(path):
                    buffer += piece[:left_bytes]  # a log may have grown
                    left_bytes -= min(left_bytes, len(piece))
                    if len(buffer) >= PIECE_BYTES:
                        yield bytes(buffer)
                        buffer.clear()
                    if not left_bytes:
                        break
            except OSError as error:
                raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from None
            if left_bytes:
                raise FailedPrecondition(f"{path} has changed while it was sent", hint="try again")
        yield bytes(buffer)


async def inspect_version(
    calls: DirectoryCalls, project: str, digest: str
) -> views.DirectoryReport:
    """Return what the node that receives a project's uploads has of a version."""
    return (await calls.send_directory(project, digest, _pull(iter(())))).report


def _is_same_tree(shipment: Shipment, deployed: views.DirectoryReport) -> bool:
    manifest = shipment.version.manifest
    # The digest ignores who may write, which matters only where a tmpfs takes over the mode.
    modes = ModeTable(deployed.modes)
    points = (entry for entry in manifest.entries if entry.path in shipment.mount_points)
    has_same_points = all(modes.find(entry.path) == entry.mode for entry in points)
    return has_same_points and deployed.portable_digest == manifest.compute_portable_digest()


async def update_reverted_volumes(
    calls: DirectoryCalls, before: ProjectSpec, after: ProjectSpec, warn: Callable[[str], None]
) -> None:
    """Bring the versions that a revert has restored into their volumes, and name the files.

    Otherwise they would arrive unannounced, whenever a container next starts.
    """
    versions = {volume.key: volume.local for volume in before.volumes}
    shipments = [
        Shipment(volume.key, LocalVersion(Manifest(), b"", volume.local.digest), volume)
        for volume in after.volumes
        if volume.local and volume.local.digest and volume.local != versions.get(volume.key)
    ]
    for shipment in shipments:
        warn(f"note: the files that `dray up` has sent to {shipment.label} are reverted too")
    await Shipping(after.name, shipments, DiskSource(), warn).update(calls, after.volumes)


async def _pull(pieces: Iterator[bytes]) -> AsyncIterator[bytes]:
    while piece := await asyncio.to_thread(next, pieces, b""):
        yield piece


async def _run_for_each(
    work: Callable[[Shipment], Awaitable[None]], shipments: Sequence[Shipment]
) -> None:
    """Do some at a time; one's failure does not stop the others, and is raised at the end."""
    semaphore = asyncio.Semaphore(_CONCURRENT_DIRECTORIES_MAX)

    async def run(shipment: Shipment) -> None:
        async with semaphore:
            await work(shipment)

    for result in await asyncio.gather(*map(run, shipments), return_exceptions=True):
        if result is not None:
            raise result
