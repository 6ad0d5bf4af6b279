"""Assembles a bundle from the cached runtime, the Go programs and dray's installed source."""

from __future__ import annotations

import hashlib
import os
import re
import sys
import tempfile
from importlib import metadata
from pathlib import Path
from typing import Final

from dray import __version__
from dray.bundle.builder import elf
from dray.bundle.builder.go_programs import build_go_programs, list_etcd_versions
from dray.bundle.builder.go_toolchain import find_local_platform
from dray.bundle.builder.runtime import build_runtime
from dray.bundle.builder.tree import (
    BUILDER,
    FILES,
    MACHINES_BY_ARCHITECTURE,
    PYTHON,
    SITE_PACKAGES,
    copy_file,
    is_executable,
    list_files,
    write_file,
)
from dray.bundle.builder.workspace import BuildError, Workspace
from dray.bundle.bytecode import list_compile_arguments
from dray.bundle.manifest import BundleFile, Manifest, archive_name
from dray.bundle.packing import FAST_LEVEL, pack_bundle
from dray.bundle.running import find_running_bundle

VERSION_LINE: Final = re.compile(r'^((?:__version__|version) = )"[^"]*"$', re.MULTILINE)
LICENCES_README: Final = """\
dray is under the Apache License 2.0: dray/LICENSE. This bundle also contains:

conda/   Python and its libraries, from conda-forge. Each directory is named after a package, whose
         recipe names the source code. ssl.py was changed to use the host's CA certificates.
python/  Python packages, from PyPI. certifi's core.py was changed in the same way.
go/      etcd, restic, the Go modules that they are compiled from, and Go's standard library.
"""


def derive_source_version() -> str:
    """Return a version that names this source: many commits have the same `__version__`."""
    if find_running_bundle():
        return __version__
    digest = hashlib.sha256()
    for name, path in _list_source_files().items():
        digest.update(name.encode() + hashlib.sha256(path.read_bytes()).digest())
    return f"{__version__.partition('+')[0]}+s{digest.hexdigest()[:10]}"


def find_made_bundle(workspace: Workspace, version: str, architecture: str) -> Path | None:
    """Return the bundle of a version if this user has made it before."""
    directory = workspace.locate(f"bundle-{architecture}", version)
    archive = directory / archive_name(version, architecture)
    return archive if os.path.isfile(archive) else None


def make_bundle(workspace: Workspace, architecture: str) -> Path:
    """Return the cached bundle of this source, which is made the first time.

    Raises:
        DrayError: A download or a step failed; the finished steps stay in the cache.
    """
    version = derive_source_version()
    name = archive_name(version, architecture)

    def build(directory: Path) -> None:
        workspace.begin_step(
            f"making the {architecture} bundle; the first time, this takes some minutes"
        )
        write_bundle(workspace, version, architecture, directory / name)

    return workspace.build_once(f"bundle-{architecture}", version, build) / name


def write_bundle(
    workspace: Workspace, version: str, architecture: str, target: Path, level: int = FAST_LEVEL
) -> None:
    """Write a bundle of this source, with a zstd compression level."""
    runtime = build_runtime(workspace, architecture)
    parts = [runtime, *build_go_programs(workspace, architecture)]
    python = _find_runnable_python(workspace)
    workspace.begin_step("packing the bundle")
    with tempfile.TemporaryDirectory() as source:
        write_source(version, Path(source))
        if python:  # bytecode is the same on all architectures
            _compile(workspace, python, Path(source, SITE_PACKAGES))
            parts.append(_build_bytecode(workspace, python, runtime))
        files = {
            name: path for part in (*parts, Path(source)) for name, path in list_files(part).items()
        }
        manifest = Manifest(
            version,
            architecture,
            elf.find_required_glibc(runtime, architecture),  # the Go programs are static
            list_etcd_versions(),
            {name: _describe_file(path) for name, path in sorted(files.items())},
        )
        with target.open("wb") as archive:
            for chunk in pack_bundle(manifest, files.__getitem__, level):
                archive.write(chunk)
                workspace.report_progress()
    workspace.prune()


def write_source(version: str, directory: Path) -> None:
    """Fill a directory with the part of a bundle that is the same for all architectures."""
    packages = directory / SITE_PACKAGES
    for name, path in _list_source_files().items():
        write_file(packages / "dray" / name, path.read_bytes())
    set_version(packages / "dray/__init__.py", version)
    lines = ["Metadata-Version: 2.1", "Name: dray", f"Version: {version}"]
    lines += (f"Requires-Dist: {text}" for text in metadata.requires("dray") or ())
    write_file(packages / f"dray-{version}.dist-info/METADATA", "\n".join((*lines, "")))
    copy_file(FILES / "LICENSE", directory / "licenses/dray/LICENSE")
    write_file(directory / "licenses/README", LICENCES_README)
    copy_file(FILES / "dray.1", directory / "share/man/man1/dray.1")


def set_version(file: Path, version: str) -> None:
    """Replace the version in `pyproject.toml` or `dray/__init__.py`."""
    text, count = VERSION_LINE.subn(rf'\1"{version}"', file.read_text("utf-8"))
    if count != 1:
        raise BuildError(f"{file} has {count} lines with a version, not one")
    file.write_text(text, "utf-8")


def _list_source_files() -> dict[str, Path]:
    files = list_files(BUILDER.parents[1], follow_links=True)
    return {name: files[name] for name in files if not re.search(r"__pycache__|(^|/)\.", name)}


def _find_runnable_python(workspace: Workspace) -> Path | None:
    """Return the bundle's Python for this computer; None on macOS, or without glibc."""
    _, architecture = find_local_platform()
    if sys.platform != "linux" or architecture not in MACHINES_BY_ARCHITECTURE:
        return None
    python = build_runtime(workspace, architecture) / "bin" / PYTHON
    try:
        workspace.run(python, "-B", "-c", "")
    except OSError, BuildError:  # it cannot run here
        return None
    return python


def _build_bytecode(workspace: Workspace, python: Path, runtime: Path) -> Path:
    def build(directory: Path) -> None:
        modules = [name for name in list_files(runtime) if name.endswith(".py")]
        for name in modules:
            copy_file(runtime / name, directory / name)
        _compile(workspace, python, directory / "lib")
        for name in modules:
            (directory / name).unlink()

    return workspace.build_once("bytecode", runtime.name, build)


def _compile(workspace: Workspace, python: Path, directory: Path) -> None:
    env = {"PYTHONHASHSEED": "0", "PYTHONPYCACHEPREFIX": "", "PYTHONOPTIMIZE": ""}
    workspace.run(python, *list_compile_arguments(directory), env=env)


def _describe_file(path: Path) -> BundleFile:
    data = path.read_bytes()
    return BundleFile(hashlib.sha256(data).hexdigest(), len(data), is_executable(path))
