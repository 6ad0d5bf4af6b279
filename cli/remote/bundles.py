"""Chooses the bundle to install on a host, and prepares it for the upload. All functions block."""

from __future__ import annotations

import contextlib
import hashlib
import sys
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from packaging.version import InvalidVersion, Version

from dray.bundle.archive import read_manifest, verify_bundle
from dray.bundle.manifest import MANIFEST_NAME, Manifest, archive_name
from dray.bundle.running import find_running_bundle
from dray.errors import NotFound, UsageError

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd


SEARCHED_DIRECTORIES = (Path(), Path("dist"))


@dataclass(frozen=True, slots=True)
class Bundle:
    """A verified archive.

    Attributes:
        archive: The file.
        sha256: The file's digest.
    """

    archive: Path
    manifest: Manifest
    sha256: str


def find_bundle(given: Sequence[Path], architecture: str, version: str) -> Path:
    """Return an archive, or the directory of the bundle that this command runs from.

    Args:
        given: The files of `--bundle`. If there are any, they are used whatever their version.
        version: The cluster's; empty for a new cluster, which gets the latest.

    Raises:
        DrayError: There is none, or a given file is not a bundle.
    """
    if given:
        matching = [path for path in given if read_manifest(path).architecture == architecture]
        if len(matching) > 1:
            raise UsageError(f"--bundle names {len(matching)} bundles for {architecture}")
        if not matching:
            raise NotFound(
                f"it needs a bundle for {architecture}, and --bundle names none",
                hint=f"add --bundle {archive_name(version or 'VERSION', architecture)}",
            )
        return matching[0]
    pattern = archive_name("*", architecture)
    files = [path for directory in SEARCHED_DIRECTORIES for path in directory.glob(pattern)]
    if version:
        files = [path for path in files if path.name == archive_name(version, architecture)]
    if files:
        return max(files, key=_rank_by_age)
    if running := find_running_bundle():
        manifest = read_manifest(running)
        if manifest.architecture == architecture and version in ("", manifest.version):
            return running
    name = archive_name(version or "VERSION", architecture)
    raise NotFound(
        f"there is no {name} here or in dist/{', which the cluster runs' if version else ''}",
        hint=f"name a bundle with --bundle FILE; `./dev.sh bundle --architecture {architecture}` "
        "builds one in a checkout",
    )


def prepare_bundle(path: Path, scratch: Path) -> Bundle:
    """Verify a bundle; if it is a directory, pack it into `scratch`.

    Raises:
        InvalidRequest: It is damaged.
    """
    manifest, archive = verify_bundle(path), path
    if path.is_dir():
        archive = scratch / archive_name(manifest.version, manifest.architecture)
        with (
            zstd.ZstdFile(archive, "w") as file,
            tarfile.open(fileobj=file, mode="w|", dereference=True) as tar,
        ):
            for name in (MANIFEST_NAME, *manifest.files):
                tar.add(path / name, f"{manifest.version}/{name}")
    with archive.open("rb") as packed:
        return Bundle(archive, manifest, hashlib.file_digest(packed, "sha256").hexdigest())


def _rank_by_age(path: Path) -> tuple[Version, float]:
    """Order by release, then by time: the commits in the versions of builds have no order."""
    release = Version("0")
    with contextlib.suppress(InvalidVersion):
        release = Version(path.name.split("-")[1].partition("+")[0])
    return release, path.stat().st_mtime
