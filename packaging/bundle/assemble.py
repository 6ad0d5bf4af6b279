"""Assembles a bundle from the cached runtime, the Go programs and this checkout's source."""

from __future__ import annotations

import hashlib
import io
import os
import re
import sys
import tarfile
import zipfile
from pathlib import Path
from typing import Final

from bundle import elf
from bundle.go_programs import build_go_programs, list_etcd_versions
from bundle.runtime import build_runtime, compile_bytecode
from bundle.tools import (
    CHECKOUT,
    DIST,
    SITE_PACKAGES,
    UV,
    BuildError,
    copy_file,
    list_files,
    run,
    write_file,
)
from dray import __version__
from dray.bundle.manifest import MANIFEST_NAME, BundleFile, Manifest, archive_name, render_manifest

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

VERSION_LINE: Final = re.compile(r'^((?:__version__|version) = )"[^"]*"$', re.MULTILINE)
WINDOW_LOG: Final = 26  # 64 MiB, which a host needs to unpack it; the two etcd servers share much
LICENCES_README: Final = """\
dray is under the Apache License 2.0: dray/LICENSE. This bundle also contains:

conda/   Python and its libraries, from conda-forge. Each directory is named after a package, whose
         recipe names the source code. ssl.py was changed to use the host's CA certificates.
python/  Python packages, from PyPI. certifi's core.py was changed in the same way.
go/      etcd, restic, the Go modules that they are compiled from, and Go's standard library.
"""


def derive_version() -> str:
    """Return the version of a release's commit; for any other source, a unique later one."""
    changes = run("git", "diff", "HEAD", "--binary").encode()
    for name in run("git", "ls-files", "-z", "--others", "--exclude-standard").split("\0")[:-1]:
        changes += name.encode() + (CHECKOUT / name).read_bytes()
    if not changes and f"v{__version__}" in run("git", "tag", "--points-at", "HEAD").split():
        return __version__
    log = ("git", "log", "-1", "--abbrev=8", "--format=%cd.g%h", "--date=format-local:%Y%m%d%H%M%S")
    version = f"{__version__}+{run(*log, env={'TZ': 'UTC'}).strip()}"
    return f"{version}.d{hashlib.sha256(changes).hexdigest()[:8]}" if changes else version


def read_commit_time() -> int:
    """Return the time of the checkout's commit, which all files get."""
    return int(run("git", "log", "-1", "--format=%ct"))


def build_source(version: str, directory: Path) -> None:
    """Fill a directory with the part of a bundle that is the same for all architectures."""
    options = ("--no-build-isolation", "--offline", "--no-config", "--python", sys.executable)
    run(UV, "build", "--quiet", "--wheel", "--no-create-gitignore", *options, "-o", directory)
    (wheel,) = directory.glob("*.whl")
    packages = directory / SITE_PACKAGES
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            if name.startswith("dray/"):
                write_file(packages / name, archive.read(name))
            elif name.endswith(".dist-info/METADATA"):
                text = archive.read(name).decode()
                text = re.sub(r"(?m)^Version: .*", f"Version: {version}", text, count=1)
                write_file(packages / f"dray-{version}.dist-info/METADATA", text)
    wheel.unlink()
    set_version(packages / "dray/__init__.py", version)
    compile_bytecode(packages)
    copy_file(CHECKOUT / "LICENSE", directory / "licenses/dray/LICENSE")
    write_file(directory / "licenses/README", LICENCES_README)
    copy_file(CHECKOUT / "packaging/man/dray.1", directory / "share/man/man1/dray.1")


def set_version(file: Path, version: str) -> None:
    """Replace the version in `pyproject.toml` or `dray/__init__.py`."""
    text, count = VERSION_LINE.subn(rf'\1"{version}"', file.read_text())
    if count != 1:
        raise BuildError(f"{file} has {count} lines with a version, not one")
    file.write_text(text)


def write_bundle(source: Path, version: str, architecture: str, level: int) -> Path:
    """Write a bundle to dist/, with a zstd compression level; return the archive."""
    runtime, files = build_runtime(architecture), {}
    for part in (*build_go_programs(architecture), runtime, source):
        files |= list_files(part)
    manifest = Manifest(
        version,
        architecture,
        elf.find_required_glibc(runtime, architecture),  # the Go programs are static
        list_etcd_versions(),
        {name: _describe_file(path) for name, path in sorted(files.items())},
    )
    DIST.mkdir(exist_ok=True)
    target = DIST / archive_name(version, architecture)
    partial = target.with_name(f".{target.name}.{os.getpid()}")
    try:
        _write_archive(partial, manifest, files, level)
        partial.rename(target)
    finally:
        partial.unlink(missing_ok=True)
    return target


def _describe_file(path: Path) -> BundleFile:
    data = path.read_bytes()
    return BundleFile(hashlib.sha256(data).hexdigest(), len(data), os.access(path, os.X_OK))


def _write_archive(path: Path, manifest: Manifest, files: dict[str, Path], level: int) -> None:
    parameter, time_s = zstd.CompressionParameter, read_commit_time()
    options: dict[int, int] = {
        parameter.compression_level: level,
        parameter.checksum_flag: 1,
        parameter.enable_long_distance_matching: 1,
        parameter.window_log: WINDOW_LOG,
    }
    with (
        zstd.ZstdFile(path, "w", options=options) as compressed,
        tarfile.open(fileobj=compressed, mode="w", format=tarfile.GNU_FORMAT) as archive,
    ):

        def add(name: str, data: bytes, mode: int) -> None:
            member = tarfile.TarInfo(f"{manifest.version}/{name}")
            member.size, member.mode, member.mtime = len(data), mode, time_s
            archive.addfile(member, io.BytesIO(data))

        add(MANIFEST_NAME, render_manifest(manifest), 0o644)
        for name, file in manifest.files.items():
            add(name, files[name].read_bytes(), 0o755 if file.is_executable else 0o644)
