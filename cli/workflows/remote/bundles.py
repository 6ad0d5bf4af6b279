"""Finds, downloads or makes the bundle to install on a host, and verifies it."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from packaging.version import InvalidVersion, Version

from dray.bundle.archive import read_manifest, verify_bundle
from dray.bundle.builder.assemble import derive_source_version, find_made_bundle, make_bundle
from dray.bundle.builder.workspace import Workspace
from dray.bundle.download import describe_url, download_file
from dray.bundle.manifest import Manifest, archive_name
from dray.bundle.packing import pack_bundle
from dray.bundle.running import find_running_bundle
from dray.cli.base.context import Context
from dray.cli.workflows.remote.core.bundle_url import BundleUrl, parse_bundle_url
from dray.client import Client
from dray.cluster.upgrade_rules import BUNDLE_BYTES_MAX
from dray.errors import (
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    UsageError,
)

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


@dataclass(frozen=True, slots=True)
class ClusterRelease:
    """The version that a cluster runs, and a client to download its bundle with."""

    version: str
    client: Client


async def obtain_bundle(
    context: Context,
    given: Sequence[str],
    architecture: str,
    cluster: ClusterRelease | None,
    scratch: Path,
) -> Bundle:
    """Return the first of: a given bundle, a local one, the cluster's, one that is made now.

    Args:
        given: The files and URLs of `--bundle`.
        cluster: None for a new cluster.

    Raises:
        DrayError: There is none of the cluster's version, or it is damaged.
    """
    version = cluster.version if cluster else ""
    files = await resolve_bundles(context, given)
    if path := await asyncio.to_thread(find_bundle, files, architecture, version):
        context.warn(f"using {path}")
    else:
        path = await _fetch_or_make(context, architecture, cluster, scratch)
    bundle = await asyncio.to_thread(prepare_bundle, path, scratch)
    if version not in ("", bundle.manifest.version):
        context.warn(
            f"warning: this bundle is dray {bundle.manifest.version}, and the cluster runs "
            f"{version}"
        )
    return bundle


async def resolve_bundles(context: Context, given: Sequence[str]) -> list[Path]:
    """Return the file for each file name or URL; downloads are cached.

    Raises:
        DrayError: A download failed, or lacks or contradicts its checksum.
    """
    urls = [parse_bundle_url(text) for text in given]
    return [
        await _run_in_workspace(context, partial(_download_url, url)) if url else Path(text)
        for text, url in zip(given, urls, strict=True)
    ]


def find_bundle(given: Sequence[Path], architecture: str, version: str) -> Path | None:
    """Return an archive, the directory of the bundle that this command runs from, or None. Blocks.

    Args:
        given: The files of `--bundle`. If there are any, they are used whatever their version.
        version: The cluster's; empty for a new cluster, which gets the latest.

    Raises:
        DrayError: A given file is not a bundle, or none of them fits.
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
    return None


def prepare_bundle(path: Path, scratch: Path) -> Bundle:
    """Verify a bundle; if it is a directory, pack it into `scratch`. Blocks.

    Raises:
        InvalidRequest: It is damaged.
    """
    manifest, archive = verify_bundle(path), path
    if path.is_dir():
        archive = scratch / archive_name(manifest.version, manifest.architecture)
        with archive.open("wb") as file:
            file.writelines(pack_bundle(manifest, path.joinpath))
    with archive.open("rb") as packed:
        return Bundle(archive, manifest, hashlib.file_digest(packed, "sha256").hexdigest())


async def _fetch_or_make(
    context: Context, architecture: str, cluster: ClusterRelease | None, scratch: Path
) -> Path:
    own_version = await asyncio.to_thread(derive_source_version)
    workspace = Workspace(dict(context.settings.environment), context.warn)
    name = archive_name(cluster.version if cluster else own_version, architecture)
    if cluster:
        if cached := await asyncio.to_thread(
            find_made_bundle, workspace, cluster.version, architecture
        ):
            return cached
        workspace.begin_step(f"downloading the {architecture} bundle from the cluster")
        try:
            return await _download_from_cluster(
                cluster, architecture, scratch / architecture, workspace
            )
        except NotFound as error:
            if own_version != cluster.version:
                raise NotFound(
                    f"the cluster cannot provide {name}, and this command is dray {own_version}",
                    hint="name that bundle with --bundle FILE|URL, or first upgrade the cluster "
                    'to this version: dray cluster upgrade "$(dray bundle)"',
                ) from error
            context.warn(f"the cluster has no bundle for {architecture}")
    return await _run_in_workspace(context, partial(make_bundle, architecture=architecture))


async def _download_from_cluster(
    cluster: ClusterRelease, architecture: str, target: Path, workspace: Workspace
) -> Path:
    """Download to a temporary file: one cluster's programs must never reach another's hosts."""
    chunks = cluster.client.download_bundle(version=cluster.version, architecture=architecture)
    size_bytes = 0
    try:
        async with contextlib.aclosing(chunks):
            async for chunk in chunks:
                if (size_bytes := size_bytes + len(chunk)) > BUNDLE_BYTES_MAX:
                    raise InvalidRequest("the cluster's bundle is too large")
                await asyncio.to_thread(_append, target, chunk)
                workspace.report_progress(f"{size_bytes / 10**6:.0f} MB")
    except OSError as error:
        raise FailedPrecondition(f"cannot write {target}: {error.strerror}") from error
    return target


def _append(path: Path, data: bytes) -> None:
    with path.open("ab") as file:
        file.write(data)


def _download_url(source: BundleUrl, workspace: Workspace) -> Path:
    def download(directory: Path) -> None:
        file, shown = directory / "download", describe_url(source.url)
        workspace.begin_step(f"downloading {shown}")
        if (sha256 := download_file(source.url, file, workspace.report_progress)) != source.sha256:
            file.unlink()
            raise InvalidRequest(f"{shown} has the SHA-256 {sha256}, not {source.sha256}")
        manifest = read_manifest(file)
        file.rename(directory / archive_name(manifest.version, manifest.architecture))

    directory = workspace.build_once("download", source.sha256, download)
    workspace.prune()
    return next(directory.glob("dray-*"), directory)


async def _run_in_workspace(context: Context, step: Callable[[Workspace], Path]) -> Path:
    workspace = Workspace(dict(context.settings.environment), context.warn)
    try:
        return await asyncio.to_thread(step, workspace)
    finally:
        workspace.cancelled.set()  # or Ctrl-C would wait for the thread


def _rank_by_age(path: Path) -> tuple[Version, float]:
    """Order by release, then by time: the commits in the versions of builds have no order."""
    release = Version("0")
    with contextlib.suppress(InvalidVersion):  # a name without a version ranks oldest
        release = Version(path.name.split("-")[1].partition("+")[0])
    return release, path.stat().st_mtime
