"""Gives tasks the files of their local directories, and executes the leader's commands for them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.cluster.directories import (
    encode_frame_header,
    encode_modes,
    identify_checkout,
    select_contents,
)
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, NotFound, Unavailable
from dray.model import (
    BindOptions,
    ContainerSpec,
    Mount,
    MountKind,
    ProjectParts,
    VolumeOptions,
    VolumeSpec,
)
from dray.names import ClusterId
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_PROJECT,
    build_in_place_request,
    build_volume_request,
    find_in_place_directory,
)
from dray.node.runtime.interface import HIDDEN_VOLUME_PREFIX, RefusalKind, Refused, Runtime
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.node.volumes.directories import parse_userns_offset, resolve_volume_directory
from dray.node.volumes.local.adopted_files import link_or_copy, refresh_unused_copy
from dray.node.volumes.local.files import ensure_tree
from dray.node.volumes.local.merge import VolumeDirectory
from dray.node.volumes.local.server_files import FileState, ServerFile
from dray.node.volumes.local.store import Upload, VersionStore
from dray.node.volumes.local.users import find_container_user
from dray.node.volumes.pool.blocking import run_to_end
from dray.node.volumes.pool.runtime import get_host_paths
from dray.utils import strict_path
from dray.views import DirectoryReport

PIECE_BYTES: Final = 1_048_576
_SUBPATH_ENGINE_MIN: Final = 26  # the first Docker that mounts a part of a volume
_ARRIVAL_TIMEOUT_S: Final = 10.0  # then the task starts without the edits, or says that it waits


class LocalDirectories:
    """The local directories of all projects on this node."""

    def __init__(self, runtime: Runtime, root: Path, log: Logger) -> None:
        """Keep their versions below `root`."""
        self._runtime, self._root, self._log = runtime, root, log
        self._locks = weakref.WeakValueDictionary[str, asyncio.Lock]()
        self._received = ChangeSignal()
        self._update_failures: dict[str, str] = {}  # at the last start, by the name of a volume
        self.host_paths = get_host_paths(runtime, root, log)

    async def prepare_mounts(
        self, mounts: Sequence[Mount], parts: ProjectParts, *, is_tenant: bool
    ) -> tuple[Mount, ...] | Refused:
        """Put the files in place; return mounts that the engine knows. Volumes must exist.

        Raises:
            Unavailable: The files have not arrived yet.
        """
        may_wait = True
        while True:
            number = self._received.version
            with contextlib.suppress(NotFound):
                return await self._prepare_mounts(mounts, parts, is_tenant, may_wait)
            if not may_wait:
                raise Unavailable("waits for the files of a local directory; `dray up` sends them")
            may_wait = await wait_at_most(self._received.wait(number), _ARRIVAL_TIMEOUT_S)

    async def _prepare_mounts(
        self, mounts: Sequence[Mount], parts: ProjectParts, is_tenant: bool, may_wait: bool
    ) -> tuple[Mount, ...] | Refused:
        volumes = {volume.name: volume for volume in parts.volumes if volume.local}
        prepared, updated = [], set()
        for mount in mounts:
            volume = volumes.get(mount.source) if mount.kind is MountKind.VOLUME else None
            try:
                if volume is not None:
                    directory = await self._open(parts.project, volume.name)
                    if volume.name not in updated:
                        await self._update_for_task(
                            parts.project, volume, directory, mount, may_wait
                        )
                        updated.add(volume.name)
                    prepared.append(await self._mount_part(mount, volume, directory, is_tenant))
                elif mount.kind is MountKind.TMPFS and mount.files_digest:
                    store = VersionStore(self._root, parts.project)
                    path = await self._call(parts.project, ensure_tree, store, mount.files_digest)
                    prepared.append(_bind(path, replace(mount, read_only=True)))
                else:
                    prepared.append(mount)
            except DrayError as error:
                if error.retryable or isinstance(error, NotFound):
                    raise
                text = f"{volume.key if volume else mount.target}: {error.message}"
                return Refused(RefusalKind.OTHER, text, retryable=True)
        for number, name in enumerate(sorted(updated - {mount.source for mount in prepared})):
            prepared += _refer_to_volume(name, number)
        return tuple(prepared)

    async def _update_for_task(
        self,
        project: str,
        volume: VolumeSpec,
        directory: VolumeDirectory,
        mount: Mount,
        may_wait: bool,
    ) -> None:
        """Update a volume; only its first version is worth keeping a service down for."""
        assert volume.local is not None
        self._update_failures.pop(volume.name, None)
        if volume.local.is_file:
            record = self._locate_copy_record(project, volume)
            await self._call(project, refresh_unused_copy, record)
            file = await self._open_server_file(project, volume)
            if file and (warning := await self._call(project, file.follow)):
                self._update_failures[volume.name] = warning
        if not (digest := volume.local.digest):
            return
        if content := mount.files_digest:
            store = VersionStore(self._root, project)
            digest = await self._call(project, store.derive_file_version, digest, content)
        try:
            report = await self._call(project, lambda: directory.update(digest, is_dry_run=False))
        except DrayError as error:
            is_on_its_way = may_wait and isinstance(error, NotFound)
            if is_on_its_way or await self._call(project, directory.is_unfilled):
                raise
            cause = error.message
        else:
            if not report.conflicts:
                return
            cause = f"dray may not replace {report.conflicts[0]}; run `dray up`"
        self._log.warning("directory not updated", volume=volume.name, error=cause)
        self._update_failures[volume.name] = f"started without the edits of {volume.key}: {cause}"

    async def prepare_container(
        self, container_id: str, container: ContainerSpec, parts: ProjectParts
    ) -> str:
        """Let a created container's user write to its new directories; return a warning, or ""."""
        volumes, warning = {volume.key: volume for volume in parts.volumes if volume.local}, ""
        for mount in container.mounts:
            if mount.kind is not MountKind.VOLUME or not (volume := volumes.get(mount.source)):
                continue
            warning = self._update_failures.get(volume.name, warning)
            try:
                if not mount.read_only:
                    await self._give_to_user(parts.project, volume, container_id, container.user)
            except FailedPrecondition as error:
                warning = f"may be unable to write to {volume.key}: {error.message}"
        return warning

    async def _give_to_user(
        self, project: str, volume: VolumeSpec, container_id: str, user: str
    ) -> None:
        existing = await self._runtime.find_volume(volume.name)
        is_servers = any(r.volume == volume.name for r in await self.host_paths.list_records())
        if existing is None or is_servers or find_in_place_directory(existing):
            return
        directory = await self._open(project, volume.name)
        if await self._call(project, directory.awaits_owner) and (
            owner := await find_container_user(self._runtime, container_id)
        ):
            await self._call(project, directory.give_to_user, user, owner)

    async def _mount_part(
        self, mount: Mount, volume: VolumeSpec, directory: VolumeDirectory, is_tenant: bool
    ) -> Mount:
        with_disks = await self.host_paths.find_path_with_disks(volume.name)
        if mount.volume is None or not (subpath := mount.volume.subpath):
            return _bind(with_disks, mount) if with_disks else mount
        is_file = volume.local is not None and volume.local.is_file
        path = await self._call(
            volume.name, lambda: directory.resolve_subpath(subpath, is_file=is_file)
        )
        major = (await self._runtime.info()).version.partition(".")[0]
        has_subpaths = major.isdecimal() and int(major) >= _SUBPATH_ENGINE_MIN
        needs_bind = bool(with_disks) or not has_subpaths or mount.bind is not None
        # Only the engine rules out a link that appears between this check and the start.
        return _bind(path, mount) if needs_bind and not is_tenant else mount

    async def update(
        self, project: str, volume: VolumeSpec, *, is_dry_run: bool, overwrite: Sequence[str] = ()
    ) -> DirectoryReport:
        """Bring the edits of a volume's version into it, if it exists on this node."""
        if volume.local is None or not await self._runtime.volume_exists(volume.name):
            return DirectoryReport()
        await self._check_owner(project, volume.name)
        directory, digest = await self._open(project, volume.name), volume.local.digest
        return await self._call(
            project, lambda: directory.update(digest, is_dry_run=is_dry_run, overwrite=overwrite)
        )

    async def list_missing(self, project: str, digest: str) -> DirectoryReport:
        """Report which files of a version the node lacks; those that it has are kept longer."""
        store = VersionStore(self._root, project)

        def read() -> DirectoryReport:
            if (manifest := store.read_manifest(digest)) is None:
                return DirectoryReport(lacks_manifest=True)
            report = DirectoryReport(missing=store.list_missing(manifest))
            if manifest.origin:  # only the versions of a read-only tree are compared
                return report
            return replace(
                report,
                ownerless_digest=manifest.compute_ownerless_digest(),
                portable_digest=manifest.compute_portable_digest(),
                modes=encode_modes(manifest),
            )

        return await self._call(project, read)

    async def receive(self, project: str, digest: str, pieces: AsyncIterator[bytes]) -> None:
        """Store files of a version."""
        upload = await self._call(project, Upload, VersionStore(self._root, project), digest)
        try:
            async for piece in pieces:
                await self._call(project, upload.write, piece)
        finally:
            await self._call(project, upload.close)
            self._received.notify()

    async def read(self, project: str, digest: str, wanted: bytes) -> AsyncIterator[bytes]:
        """Yield the upload of some contents of a version; if none is wanted, of its manifest."""
        pieces = _read_frames(VersionStore(self._root, project), digest, wanted)
        while piece := await self._call(project, next, pieces, b""):
            yield piece

    async def locate(self, project: str, volume: VolumeSpec, path: str) -> DirectoryReport:
        """Report whether a path is, or was, the data of a volume."""
        report = await self.host_paths.locate(project, volume, path)
        if (file := await self._open_server_file(project, volume)) is None:
            return report
        if report.is_in_place:
            await self._call(project, file.record_origin, path)
        elif not await self._call(project, file.has_origin):
            # An earlier release has linked it without a record, and an editor may have been faster.
            directory = await self._open(project, volume.name)
            origin = identify_checkout(path.removesuffix(volume.key.removeprefix(".")))
            if await self._call(project, directory.is_as_imported, origin):
                await self._call(project, lambda: file.record_origin(path, may_be_edited=True))
        state = await self._call(project, file.read_state, path)
        if state in (FileState.CURRENT, FileState.OUTDATED):
            return DirectoryReport(
                is_in_place=True,
                is_outdated=state is FileState.OUTDATED,
                recovery_path=str(VersionStore(self._root, project).locate_replaced(volume.name)),
            )
        return report

    async def adopt(
        self, project: str, volume: VolumeSpec, path: str, cluster_id: ClusterId
    ) -> DirectoryReport:
        """Create a volume whose data is a directory of this node, or a link to a file of it."""
        assert volume.local is not None
        if await self._runtime.volume_exists(volume.name):
            report = await self.locate(project, volume, path)
            if not report.is_in_place:
                raise FailedPrecondition(
                    f"{path} cannot become {project}/{volume.key}: the node has that volume",
                    hint=f"if its data is not needed, run `dray volume rm {project}/{volume.key}`",
                )
            return report
        request = build_volume_request(volume, project, cluster_id)
        is_file = await self._call(project, strict_path.isfile, path)
        if is_file != volume.local.is_file and await self._call(project, strict_path.exists, path):
            raise FailedPrecondition(f"{path} is {'a' if is_file else 'no'} file on the node")
        if not volume.local.is_file:
            await self._call(project, lambda: os.makedirs(path, 0o755, exist_ok=True))
            request = build_in_place_request(volume.name, request.labels, path)
        if (refused := await self._runtime.ensure_volume(request)) is not None:
            raise FailedPrecondition(refused.message)
        try:
            if is_file:
                directory = await self._runtime.find_volume_directory(volume.name)
                target = posixpath.join(directory, posixpath.basename(volume.key))
                record = self._locate_copy_record(project, volume)
                running = await self._runtime.list_mounts()
                written = {source for item in running for source in item.writable_paths}
                await self._call(project, link_or_copy, path, target, record, written)
                file = ServerFile(VersionStore(self._root, project), volume.name, target)
                await self._call(project, file.record_origin, path)
            await self.host_paths.add(project, volume, path)
        except BaseException:  # an empty volume would pass for the data
            await run_to_end(self._runtime.remove_volume(volume.name))
            raise
        self._log.info("directory adopted", project=project, volume=volume.name, path=path)
        return DirectoryReport(is_in_place=True)

    async def sweep(self, now_unix_s: float) -> None:
        """Remove the versions that neither the leader nor a container has used for long."""
        paths = await self._call("", strict_path.glob, self._root, "*")
        for project in (path.name for path in paths):
            store = VersionStore(self._root, project)
            # The manifests of removed projects stay for long, and need no request to the engine.
            has_trees = await self._call(project, store.has_trees)
            containers = await self._runtime.list_mounts() if has_trees else ()
            mounted = {path for container in containers for path in container.read_only_paths}
            await self._call(project, store.sweep, now_unix_s, mounted)

    async def _open_server_file(self, project: str, volume: VolumeSpec) -> ServerFile | None:
        """Return None for a directory, a missing volume, or a file that its data has left."""
        if not (volume.local and volume.local.is_file):
            return None
        records = await self.host_paths.list_records()
        has_left = any(record.volume == volume.name and record.left_unix_s for record in records)
        if has_left or not await self._runtime.volume_exists(volume.name):
            return None
        directory = await self._runtime.find_volume_directory(volume.name)
        target = posixpath.join(directory, posixpath.basename(volume.key))
        return ServerFile(VersionStore(self._root, project), volume.name, target)

    def _locate_copy_record(self, project: str, volume: VolumeSpec) -> Path:
        return self._root / project / "unused-copies" / volume.name

    async def _check_owner(self, project: str, name: str) -> None:
        volumes = await self._runtime.list_volumes((LABEL_VOLUME_PROJECT, project))
        if not any(volume.name == name for volume in volumes):
            raise FailedPrecondition(f"volume {name} does not belong to project {project}")

    async def _open(self, project: str, name: str) -> VolumeDirectory:
        mountpoint = await self._runtime.find_volume_directory(name)
        with_disks = await self.host_paths.find_path_with_disks(name)
        try:
            path = await asyncio.to_thread(
                resolve_volume_directory, name, with_disks or mountpoint, allows_disks=True
            )
        except FailedPrecondition as error:
            if not isinstance(error.__cause__, FileNotFoundError):
                raise
            raise FailedPrecondition(
                f"{mountpoint}, the directory of volume {name}, no longer exists",
                hint="move it back, or leave a symbolic link to its new place there. To switch to "
                f"the new place, run `dray down`, `dray volume rm {project}/{name}`, which "
                "leaves the files of a server's directory, and `dray up` there",
            ) from error
        store = VersionStore(self._root, project)
        return VolumeDirectory(store, path, parse_userns_offset(mountpoint), name)

    async def _call[T](self, lock_name: str, function: Callable[..., T], *arguments: object) -> T:
        """Run blocking work to its end, one at a time for a name."""
        async with self._locks.setdefault(lock_name, asyncio.Lock()):
            try:
                return await run_to_end(asyncio.to_thread(function, *arguments))
            except OSError as error:
                text = f"cannot access {error.filename or 'a local directory'}: {error.strerror}"
                raise FailedPrecondition(text) from error


def _bind(path: str, mount: Mount) -> Mount:
    selinux = mount.bind.selinux if mount.bind else ""
    options = BindOptions(create_host_path=bool(selinux), selinux=selinux)
    return Mount(MountKind.BIND, path, mount.target, mount.read_only, bind=options)


def _refer_to_volume(name: str, number: int) -> tuple[Mount, Mount]:
    """Return mounts by which a container uses a volume without seeing it.

    The engine would prune a volume of which containers have only bind mounts. It counts this one
    as in use, and mounts only the tmpfs.
    """
    target = f"{HIDDEN_VOLUME_PREFIX}{number}"
    volume = Mount(MountKind.VOLUME, name, target, True, volume=VolumeOptions(nocopy=True))
    return volume, Mount(MountKind.TMPFS, "", target, True)


def _read_frames(store: VersionStore, digest: str, wanted: bytes) -> Iterator[bytes]:
    if (manifest := store.read_manifest(digest)) is None:
        raise NotFound("the node has not received this version")
    paths = [store.locate("contents", item) for item, _ in select_contents(manifest, wanted)]
    buffer = bytearray()
    for path in paths if wanted else [store.locate("manifests", digest)]:
        # Another node may have the rest.
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            buffer += encode_frame_header(path.name, os.fstat(file.fileno()).st_size)
            while data := file.read(PIECE_BYTES):
                buffer += data
                if len(buffer) >= PIECE_BYTES:
                    yield bytes(buffer)
                    buffer.clear()
    yield bytes(buffer)
