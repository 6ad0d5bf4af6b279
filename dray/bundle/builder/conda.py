"""Downloads and unpacks the conda-forge packages that `conda.lock` pins."""

from __future__ import annotations

import io
import tarfile
import zipfile
from compression import zstd
from pathlib import Path
from typing import Final

from dray.bundle.builder.tree import MACHINES_BY_ARCHITECTURE, read_pins
from dray.bundle.builder.workspace import BuildError, Workspace
from dray.bundle.download import describe_url, download_file

DEFAULT_CHANNEL: Final = "https://conda.anaconda.org/conda-forge"


def fetch_packages(workspace: Workspace, architecture: str, directory: Path) -> list[Path]:
    """Unpack each package in a subdirectory that is named NAME-VERSION-BUILD; return those."""
    workspace.begin_step("downloading Python")
    platform = f"linux-{MACHINES_BY_ARCHITECTURE[architecture].removeprefix('x86_')}/"
    pins = [pin for pin in read_pins("conda.lock") if pin[1].startswith(platform)]
    return [fetch_package(workspace, digest, path, directory) for digest, path in pins]


def fetch_package(workspace: Workspace, digest: str, path: str, directory: Path) -> Path:
    """Unpack the package with a SHA-256 and a path in the channel; return its subdirectory."""
    channel = workspace.environment.get("DRAY_CONDA_CHANNEL") or DEFAULT_CHANNEL
    url, file = f"{channel.rstrip('/')}/{path}", directory / Path(path).name
    if download_file(url, file, workspace.report_progress) != digest:
        raise BuildError(f"{describe_url(url)} does not match its pinned checksum")
    with zipfile.ZipFile(file) as package:
        for part in ("info", "pkg"):
            content = zstd.decompress(package.read(f"{part}-{file.stem}.tar.zst"))
            with tarfile.open(fileobj=io.BytesIO(content)) as archive:
                archive.extraction_filter = lambda member, _: member
                archive.extractall(file.with_suffix(""))  # noqa: S202  (its checksum is pinned)
    return file.with_suffix("")
