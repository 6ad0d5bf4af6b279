"""Downloads and unpacks the conda-forge packages that `conda.lock` pins."""

from __future__ import annotations

import hashlib
import io
import os
import sys
import tarfile
import urllib.request
import zipfile
from pathlib import Path
from typing import Final

from bundle.tools import HERE, MACHINES_BY_ARCHITECTURE, BuildError, build_once

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

CHANNEL: Final = os.environ.get("DRAY_CONDA_CHANNEL", "https://conda.anaconda.org/conda-forge")
DOWNLOAD_TIMEOUT_S: Final = 120


def fetch_packages(architecture: str) -> list[Path]:
    """Return the directory of each unpacked package, named NAME-VERSION-BUILD."""
    platform = f"linux-{MACHINES_BY_ARCHITECTURE[architecture].removeprefix('x86_')}/"
    lines = (HERE / "conda.lock").read_text().splitlines()
    pins = [line.split() for line in lines if line and not line.startswith("#")]
    return [_fetch_package(path, digest) for digest, path in pins if path.startswith(platform)]


def _fetch_package(path: str, digest: str) -> Path:
    name = Path(path).stem

    def unpack(directory: Path) -> None:
        url = f"{CHANNEL}/{path}"
        try:
            with urllib.request.urlopen(url, timeout=DOWNLOAD_TIMEOUT_S) as response:  # noqa: S310
                data = response.read()
        except OSError as error:
            raise BuildError(f"cannot download {url}: {error}") from error
        if hashlib.sha256(data).hexdigest() != digest:
            raise BuildError(f"{url} does not match its checksum in conda.lock")
        with zipfile.ZipFile(io.BytesIO(data)) as package:
            for part in ("info", "pkg"):
                content = zstd.decompress(package.read(f"{part}-{name}.tar.zst"))
                with tarfile.open(fileobj=io.BytesIO(content)) as archive:
                    archive.extractall(directory / name)  # noqa: S202  (its checksum is pinned)

    return build_once(name, digest, unpack) / name
