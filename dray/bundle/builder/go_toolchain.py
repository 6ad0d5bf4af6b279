"""Fetches the Go compiler that `go-toolchain.sum` pins."""

from __future__ import annotations

import base64
import hashlib
import platform
import re
import shutil
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from dray.bundle.builder.conda import fetch_package
from dray.bundle.builder.tree import read_pins, write_file
from dray.bundle.builder.workspace import BuildError, Workspace
from dray.bundle.download import download_file
from dray.bundle.manifest import ARCHITECTURES_BY_MACHINE

DOWNLOAD_SITE: Final = "https://go.dev/dl/mod"
# A `go` from conda-forge that only downloads the compiler: many networks admit registries alone.
CLIENTS_BY_PLATFORM: Final = {
    "linux-amd64": (
        "79ca91d63d14f0eb151a6e3e199b880e277e8485083f7001321b6c3178f877da",
        "linux-64/go-1.26.3-h1a1113d_0.conda",
    )
}


def find_local_platform() -> tuple[str, str]:
    """Return this computer's system and architecture as Go names them."""
    return platform.system().lower(), ARCHITECTURES_BY_MACHINE.get(
        platform.machine(), platform.machine()
    )


def read_go_version() -> str:
    """Return the pinned version, such as "go1.27.5"."""
    return read_pins("go-toolchain.sum")[0][1].partition("-")[2].rpartition(".")[0]


def fetch_toolchain(workspace: Workspace, root: Path, env: Mapping[str, str]) -> None:
    """Unpack Go for this computer in a directory, unless that exists; `env` is Go's."""
    if root.exists():
        return
    local = "-".join(find_local_platform())
    pins = [pin for pin in read_pins("go-toolchain.sum") if pin[1].endswith(f".{local}")]
    if not pins:
        raise BuildError(
            f"bundles are made on Linux or macOS, on amd64 or arm64, and this is {local}",
            hint="name one with --bundle",
        )
    module, version, checksum = pins[0]
    proxy = re.search(r"https?://[^,|]+", workspace.environment.get("GOPROXY", ""))
    partial = Path(f"{root}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    workspace.begin_step("downloading the Go compiler")
    if not proxy and (client := CLIENTS_BY_PLATFORM.get(local)):
        package = fetch_package(workspace, *client, partial)
        command = (package / "bin/go", "mod", "download", "-modcacherw", f"{module}@{version}")
        paths = {"GOROOT": str(package / "go"), "GOMODCACHE": str(partial)}
        workspace.run(*command, env={**env, **paths, "GOSUMDB": ""})  # Go insists on the database
        file = partial / f"cache/download/{module}/@v/{version}.zip"
    else:
        source, file = proxy[0].rstrip("/") if proxy else DOWNLOAD_SITE, partial / "zip"
        download_file(f"{source}/{module}/@v/{version}.zip", file, workspace.report_progress)
    if hash_module(file) != checksum:
        raise BuildError(f"the download of {module}@{version} does not match its pinned checksum")
    with zipfile.ZipFile(file) as archive:
        for member in archive.namelist():
            workspace.report_progress()
            # A module's archive has no reliable modes, and cannot contain other go.mod files.
            name = member.removeprefix(f"{module}@{version}/").replace("/_go.mod", "/go.mod")
            mode = 0o755 if name.startswith(("bin/", "pkg/tool/")) else 0o644
            write_file(partial / "root" / name, archive.read(member), mode)
    (partial / "root").rename(root)
    shutil.rmtree(partial)


def hash_module(file: Path) -> str:
    """Return a module's checksum as in go.sum, which holds for any proxy's archive of it."""
    digest = hashlib.sha256()
    try:
        with zipfile.ZipFile(file) as archive:
            for name in sorted(archive.namelist()):
                with archive.open(name) as member:
                    content = hashlib.sha256()
                    while chunk := member.read(1024**2):
                        content.update(chunk)
                # Escaped, so that a name cannot imitate several lines.
                line = f"{content.hexdigest()}  {name}".replace("\n", "\\n")
                digest.update(f"{line}\n".encode())
    except zipfile.BadZipFile, zlib.error:
        return ""
    return f"h1:{base64.b64encode(digest.digest()).decode()}"
