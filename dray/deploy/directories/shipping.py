"""Uploads the versions of local directories before an apply, and updates their volumes after it."""

from __future__ import annotations

import asyncio
import posixpath
import shlex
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
from dray.cluster.directories import encode_frame_header, select_contents
from dray.deploy.directories.scan import PIECE_BYTES, SourceFiles
from dray.deploy.directories.versions import Shipment
from dray.errors import DrayError, FailedPrecondition
from dray.model import VolumeSpec
from dray.views.text import join_truncated

_CONCURRENT_DIRECTORIES_MAX: Final = 4
_PATHS_SHOWN_MAX: Final = 10


class DirectoryCalls(Protocol):
    """The calls of a client that shipping needs."""

    async def send_directory(
        self, project: str, digest: str, archive: AsyncIterable[bytes], *, node: str = ""
    ) -> views.SendDirectoryResponse:
        """Upload files of a version."""
        ...

    async def update_directory(
        self, project: str, volume: VolumeSpec, *, dry_run: bool = False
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
        self._outdated: set[str] = set()  # the labels of volumes that are known to lack edits

    async def send(
        self, calls: DirectoryCalls, *, is_dry_run: bool, progress: Progress | None = None
    ) -> None:
        """Check for conflicts, then upload what the cluster lacks. No volume changes.

        Raises:
            FailedPrecondition: A file has changed both locally and in its volume.
        """
        conflicts: dict[str, list[str]] = {}

        async def check(shipment: Shipment) -> None:
            if not (shipment.volume or not is_dry_run):
                return
            await self._send_manifest(calls, shipment)
            for report in await self._update_volume(calls, shipment, is_dry_run=True):
                if report.changed_count:
                    self._outdated.add(shipment.label)
                if report.conflicts:
                    conflicts[shipment.label] = _name_files(shipment, report.conflicts)
                elif is_dry_run:
                    self._describe(shipment, report, "would change")

        await _run_for_each(check, self._shipments)
        if conflicts:
            paths = [path for _, names in sorted(conflicts.items()) for path in names]
            shipment = next(item for item in self._shipments if item.label == min(conflicts))
            raise self._build_conflict_error(shipment, paths, "nothing was changed")
        if not is_dry_run:
            await _run_for_each(lambda item: self._upload(calls, item, progress), self._shipments)

    async def update(self, calls: DirectoryCalls, deployed: Sequence[VolumeSpec]) -> None:
        """Bring the edits into those volumes that were applied, for their running containers.

        Raises:
            DrayError: One was not updated; the next deployment tries again.
        """

        async def update(shipment: Shipment) -> None:
            for report in await self._update_volume(calls, shipment, is_dry_run=False):
                if report.conflicts:
                    paths = _name_files(shipment, report.conflicts)
                    raise self._build_conflict_error(shipment, paths, "the directory is unchanged")
                self._describe(shipment, report, "changed")

        await _run_for_each(update, [item for item in self._shipments if item.volume in deployed])

    async def _update_volume(
        self, calls: DirectoryCalls, shipment: Shipment, *, is_dry_run: bool
    ) -> Sequence[views.DirectoryReport]:
        if shipment.volume is None:
            return ()
        try:
            response = await calls.update_directory(
                self._project, shipment.volume, dry_run=is_dry_run
            )
        except DrayError as error:
            if shipment.is_changed or shipment.label in self._outdated:
                error.message = f"cannot update {shipment.label}: {error.message}"
                raise
            if not is_dry_run:
                self._warn(
                    f"warning: cannot confirm that {shipment.label} is up to date: {error.message}"
                )
            return ()
        return response.reports

    def _describe(self, shipment: Shipment, report: views.DirectoryReport, verb: str) -> None:
        label, count = shipment.label, report.changed_count
        if report.problem and shipment.is_changed:
            self._warn(
                f"warning: {label} is not updated on {report.node} before a container starts "
                f"there: {report.problem}"
            )
        if count:
            files = "1 file" if count == 1 else f"{count} files"
            self._warn(f"note: {verb} {files} of {label} on {report.node}")
        if report.kept:
            paths = join_truncated(_name_files(shipment, report.kept), _PATHS_SHOWN_MAX)
            self._warn(f"note: not in this checkout, but kept on {report.node}: {paths}")

    def _build_conflict_error(
        self, shipment: Shipment, paths: list[str], outcome: str
    ) -> FailedPrecondition:
        """Return the error for some files, with the commands for the first, one of `shipment`."""
        assert shipment.volume is not None
        volume = shipment.volume
        is_file = volume.local is not None and volume.local.is_file
        root = posixpath.dirname(shipment.label) if is_file else shipment.label.rstrip("/")
        inner = paths[0].removeprefix(f"{root}/")
        here, there = shlex.quote(paths[0]), shlex.quote(f"{self._project}/{volume.key}:/{inner}")
        # After an import no version has been shipped, so it is unknown which side has changed.
        return FailedPrecondition(
            "the cluster has another version, which a container may have written, of "
            f"{join_truncated(paths, _PATHS_SHOWN_MAX)}; {outcome}",
            hint=f"in the project's directory, `dray volume cp {here} {there}` keeps yours, and "
            f"`dray volume cp {there} {here}` the cluster's; then deploy again",
        )

    async def _send_manifest(self, calls: DirectoryCalls, shipment: Shipment) -> None:
        version = shipment.version
        report = (await calls.send_directory(self._project, version.digest, _pull(iter(())))).report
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


def _name_files(shipment: Shipment, paths: Sequence[str]) -> list[str]:
    if shipment.volume and shipment.volume.local and shipment.volume.local.is_file:
        return [shipment.label]
    return [f"{shipment.label.rstrip('/')}/{path}" for path in paths]
