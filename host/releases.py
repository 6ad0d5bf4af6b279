"""Installs, activates, lists and removes bundles in /opt/dray. All functions block.

A directory that is named after a version is always complete: it is verified and synced to the disk
under another name first, and renamed again before it is removed.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import platform
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from packaging.version import InvalidVersion, Version

from dray.bundle.archive import read_manifest, unpack_bundle, verify_bundle
from dray.bundle.bytecode import add_missing_bytecode
from dray.bundle.manifest import MANIFEST_NAME, Manifest, check_platform, is_release_version
from dray.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    ResourceExhausted,
)
from dray.host.layout import HostLayout
from dray.host.store.program import read_recorded_etcd_minor
from dray.machine.upgrade_job import RELEASES_LOCK_NAME, STAGING_NAME
from dray.utils.atomic_files import link_file

SPARE_BYTES: Final = 200 * 10**6  # etcd may share the disk, and stops when that is full
_TRASH_NAME: Final = ".trash"
_RENAME_EXCHANGE: Final = 2  # of renameat2(2)
_AT_FDCWD: Final = -100


def install_release(layout: HostLayout, bundle: Path) -> Manifest:
    """Install a bundle as /opt/dray/VERSION, without activating it. Idempotent.

    A damaged installation of the same bundle is repaired. After a failure nothing has changed.

    Args:
        bundle: An archive, or an unpacked directory, which is copied.

    Raises:
        InvalidRequest: The bundle is damaged.
        FailedPrecondition: This host cannot run it, or /opt/dray cannot be written.
        ResourceExhausted: The disk is too full.
        AlreadyExists: Another build is installed under the same version.
    """
    manifest = read_manifest(bundle)
    check_platform(manifest, platform.machine(), _read_glibc_version())
    target = layout.releases_directory / manifest.version
    with _lock_releases(layout):
        if _is_installed(target, manifest):
            return manifest
        _check_free_space(layout.releases_directory, manifest)
        staging = layout.releases_directory / STAGING_NAME
        if unpack_bundle(bundle, staging) != manifest:
            raise InvalidRequest(f"{bundle} changed while it was read", hint="try again")
        add_missing_bytecode(staging, manifest)
        _sync_file_system(staging)
        if target.exists():
            _exchange(staging, target)
        else:
            staging.rename(target)
        _sync_file_system(target)
    return manifest


def activate_release(layout: HostLayout, version: str) -> None:
    """Point /opt/dray/current at an installed release. Running daemons are not restarted.

    Raises:
        NotFound: It is not installed.
        FailedPrecondition: It lacks the etcd version that this manager runs.
        DrayError: The link cannot be written.
    """
    with _lock_releases(layout):
        if version not in list_releases(layout):
            raise NotFound(f"dray {version} is not installed in {layout.releases_directory}")
        directory = layout.releases_directory / version
        minor = read_recorded_etcd_minor(layout)
        if minor and minor not in read_manifest(directory).etcd_minor_versions:
            raise FailedPrecondition(
                f"this manager runs etcd {minor}, which dray {version} does not contain",
                hint=f"use a release that contains etcd {minor}",
            )
        link_file(layout.current_release_link, directory)


def link_command(layout: HostLayout) -> None:
    """Point /usr/local/bin/dray through `current`, unless a package's /usr/bin/dray suffices.

    Raises:
        DrayError: The link cannot be written.
    """
    program = layout.current_release_link / "bin/dray"
    link, packaged = layout.root / "usr/local/bin/dray", layout.root / "usr/bin/dray"
    if os.path.lexists(link) or not (packaged.is_symlink() and packaged.readlink() == program):
        with contextlib.suppress(OSError):  # `link_file` reports the cause
            link.parent.mkdir(parents=True, exist_ok=True)
        link_file(link, program)


def read_current_release(layout: HostLayout) -> str:
    """Return the version that /opt/dray/current points at; empty if there is none."""
    link = layout.current_release_link
    return link.readlink().name if link.is_symlink() and link.exists() else ""


def list_releases(layout: HostLayout) -> list[str]:
    """Return the installed versions, oldest first."""
    names = (path.parent.name for path in layout.releases_directory.glob(f"*/{MANIFEST_NAME}"))
    return sorted(filter(is_release_version, names), key=version_sort_key)


def version_sort_key(version: str) -> tuple[Version, str]:
    """Return a key that orders versions as PEP 440 does; invalid ones come first."""
    try:
        return Version(version), version
    except InvalidVersion:
        return Version("0.dev0"), version


def list_running_releases(layout: HostLayout) -> set[str]:
    """Return the versions that a process runs from, such as an etcd or `dray daemon`."""
    directory, versions = layout.releases_directory.resolve(), set()
    for process in (layout.root / "proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):  # it exited, or is another program
            versions.add((process / "exe").readlink().relative_to(directory).parts[0])
    return versions & {*list_releases(layout)}


def prune_releases(layout: HostLayout, keep: Collection[str] = ()) -> list[str]:
    """Remove the releases that are not current, running or in `keep`; return their versions.

    Raises:
        FailedPrecondition: /opt/dray cannot be written.
    """
    with _lock_releases(layout):
        needed = {*keep, read_current_release(layout), *list_running_releases(layout)}
        unused = [version for version in list_releases(layout) if version not in needed]
        trash = layout.releases_directory / _TRASH_NAME
        for version in unused:
            (layout.releases_directory / version).rename(trash)
            shutil.rmtree(trash)
    return unused


@contextlib.contextmanager
def _lock_releases(layout: HostLayout) -> Iterator[None]:
    """Exclude other writers, and remove temporary directories, also those of a killed process."""
    directory = layout.releases_directory
    try:
        if not directory.is_dir():
            directory.mkdir(parents=True, exist_ok=True)
            directory.chmod(0o755)
        # Not the directory itself, which any user could lock.
        with open(os.open(directory / RELEASES_LOCK_NAME, os.O_RDWR | os.O_CREAT, 0o600)) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            _remove_temporary_directories(directory)
            try:
                yield
            finally:
                _remove_temporary_directories(directory)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot write {error.filename or directory}: {error.strerror}",
            hint="run it as root" if isinstance(error, PermissionError) else "check its disk",
        ) from error


def _remove_temporary_directories(directory: Path) -> None:
    for name in (STAGING_NAME, _TRASH_NAME):
        shutil.rmtree(directory / name, ignore_errors=True)


def _is_installed(directory: Path, manifest: Manifest) -> bool:
    try:
        if read_manifest(directory) != manifest:
            raise AlreadyExists(
                f"{directory} holds another build of dray {manifest.version}",
                hint="build the bundle with a version of its own",
            )
        verify_bundle(directory)
    except InvalidRequest:
        return False
    return True


def _check_free_space(directory: Path, manifest: Manifest) -> None:
    needed_bytes, free_bytes = manifest.size_bytes + SPARE_BYTES, shutil.disk_usage(directory).free
    if free_bytes < needed_bytes:
        raise ResourceExhausted(
            f"{directory} has {free_bytes // 10**6} MB of free disk space, and dray "
            f"{manifest.version} needs {needed_bytes // 10**6} MB",
            hint="free some space, for example with `docker image prune`",
        )


def _read_glibc_version() -> str:
    try:
        return (os.confstr("CS_GNU_LIBC_VERSION") or "").removeprefix("glibc ")
    except ValueError, OSError:  # musl
        return ""


def _sync_file_system(directory: Path) -> None:
    """Call syncfs(2), which is much faster than an fsync of each of 8,000 files."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        _call_libc("syncfs", descriptor)
    finally:
        os.close(descriptor)


def _exchange(one: Path, other: Path) -> None:
    """Swap two directories atomically, so that daemons can run from one of them meanwhile."""
    _call_libc("renameat2", _AT_FDCWD, bytes(one), _AT_FDCWD, bytes(other), _RENAME_EXCHANGE)


def _call_libc(function: str, *arguments: int | bytes) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
