"""Downloads and unpacks the Python packages of a bundle."""

from __future__ import annotations

import re
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

from dray.bundle.builder.tree import (
    MACHINES_BY_ARCHITECTURE,
    PYTHON,
    SITE_PACKAGES,
    read_pins,
    write_file,
)
from dray.bundle.builder.workspace import BuildError, Workspace

GLIBC_MINOR: Final = 28  # RHEL 8's
UNUSED_DIRECTORIES: Final = frozenset(("tests", "include", "_pyinstaller", "f2py", "_examples"))
UNUSED_SUFFIXES: Final = (".h", ".c", ".cc", ".cpp", ".a", ".pxd", ".pyx", ".pxi", ".exe", ".pyc")
UNUSED_AWS_SERVICE: Final = re.compile(r"botocore/data/(?!route53/)[^/]+/")  # most of that wheel
LICENCE_PATH: Final = re.compile(r"[^/]+\.dist-info/(LICEN[CS]E|COPYING|NOTICE)", re.IGNORECASE)


def describe_target(architecture: str) -> dict[str, str]:
    """Return the values of requirements' markers on a node, whatever this computer is."""
    version = PYTHON.removeprefix("python")
    return {
        "python_version": version,
        "python_full_version": f"{version}.0",
        "implementation_name": "cpython",
        "platform_python_implementation": "CPython",
        "os_name": "posix",
        "sys_platform": "linux",
        "platform_system": "Linux",
        "platform_machine": MACHINES_BY_ARCHITECTURE[architecture],
    }


def list_requirements(architecture: str) -> list[str]:
    """Return the locked version and checksums of each distribution, without markers."""
    locked = {}
    for words in read_pins("requirements.lock"):
        hashes = [word for word in words if word.startswith("--hash=")]
        requirement = Requirement(" ".join(words[: -len(hashes)]))
        if not requirement.marker or requirement.marker.evaluate(describe_target(architecture)):
            locked[requirement.name] = " ".join((words[0], *hashes))
    return [locked[name] for (name,) in read_pins("wheels.txt")]


def install_wheels(workspace: Workspace, architecture: str, directory: Path) -> None:
    """Add the packages and their licences to a directory that is laid out like a bundle."""
    workspace.begin_step("downloading Python packages")
    # pip takes each tag literally, and prefers the first.
    tags = [*(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 4, -1)), "manylinux2014"]
    with tempfile.TemporaryDirectory(dir=directory) as downloads:
        requirements = Path(downloads, "requirements.txt")
        write_file(requirements, "\n".join(list_requirements(architecture)))
        workspace.run(
            *(sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"),
            *("--no-input", "--no-deps", "--require-hashes", "--only-binary=:all:"),
            *("--implementation=cp", f"--python-version={PYTHON.removeprefix('python')}"),
            f"--abi={PYTHON.replace('python', 'cp').replace('.', '')}",
            *(f"--platform={tag}_{MACHINES_BY_ARCHITECTURE[architecture]}" for tag in tags),
            *("--dest", downloads, "--requirement", requirements),
            env={"PIP_REQUIRE_VIRTUALENV": "0"},
        )
        for wheel in sorted(Path(downloads).glob("*.whl")):
            workspace.report_progress()
            _unpack_wheel(wheel, directory)


def _unpack_wheel(wheel: Path, directory: Path) -> None:
    licences = directory / "licenses/python" / "-".join(wheel.name.split("-")[:2])
    with zipfile.ZipFile(wheel) as archive:
        for member in archive.namelist():
            name = re.sub(r"^[^/]+\.data/(pure|plat)lib/", "", member)
            parts = name.split("/")
            if name.endswith("/") or parts[0].endswith(".data"):  # scripts and man pages
                continue
            if UNUSED_AWS_SERVICE.match(name):
                continue
            if LICENCE_PATH.match(name):
                write_file(licences.joinpath(*parts[1:]), archive.read(member))
            if UNUSED_DIRECTORIES.isdisjoint(parts[:-1]) and not name.endswith(UNUSED_SUFFIXES):
                write_file(directory / SITE_PACKAGES / name, archive.read(member))
    if not licences.exists():
        raise BuildError(f"{wheel.name} has no licence file")
