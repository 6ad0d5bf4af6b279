"""Reads from ELF files which libraries and which glibc a bundle needs from its host."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from bundle.tools import MACHINES_BY_ARCHITECTURE, BuildError, list_files, run

GLIBC_LIBRARY: Final = re.compile(r"lib(c|m|dl|rt|util|pthread)\.so\.\d|ld-linux.*")
MACHINE_NUMBERS: Final = {"amd64": 62, "arm64": 183}  # e_machine


def list_elf_files(directory: Path) -> list[Path]:
    """Return the programs and libraries below a directory."""
    return sorted(
        path for path in list_files(directory).values() if _read_header(path)[:4] == b"\x7fELF"
    )


def list_needed_libraries(files: Iterable[Path], architecture: str) -> set[str]:
    """Return the names of the libraries that the files link to, except glibc's."""
    output = run_binutil("readelf", architecture, "--dynamic", "--wide", *files)
    names = re.findall(r"\(NEEDED\).*\[(.*)\]", output)
    return {name for name in names if not GLIBC_LIBRARY.fullmatch(name)}


def find_required_glibc(directory: Path, architecture: str) -> str:
    """Return the oldest glibc that has every symbol version that the files need.

    Raises:
        BuildError: A file is for another architecture, or needs another library from the host.
    """
    files = list_elf_files(directory)
    for file in files:
        if int.from_bytes(_read_header(file)[18:20], "little") != MACHINE_NUMBERS[architecture]:
            raise BuildError(f"{file} is not for {architecture}")
    if missing := list_needed_libraries(files, architecture) - {file.name for file in files}:
        raise BuildError(f"the bundle lacks {', '.join(sorted(missing))}: add it to conda.lock")
    output = run_binutil("readelf", architecture, "--version-info", "--wide", *files)
    # Only needed versions have a number after their flags; libgcc defines some of this name.
    needed = re.findall(r"Name: GLIBC_(\S+) +Flags: .* Version: \d+", output)
    if unknown := {name for name in needed if not name[0].isdigit()}:
        raise BuildError(f"the bundle needs GLIBC_{min(unknown)}, whose release is not known here")
    return max(needed, key=lambda version: tuple(map(int, version.split("."))))


def run_binutil(name: str, architecture: str, *arguments: str | Path) -> str:
    """Run a program of the binutils for an architecture."""
    return run(f"{MACHINES_BY_ARCHITECTURE[architecture]}-linux-gnu-{name}", *arguments)


def _read_header(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(20)
