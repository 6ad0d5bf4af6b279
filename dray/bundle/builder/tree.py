"""Names the builder's inputs and a bundle's directories, and writes files there."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from dray.bundle.manifest import ARCHITECTURES_BY_MACHINE

BUILDER: Final = Path(__file__).parent
PINS: Final = BUILDER / "pins"
FILES: Final = BUILDER / "files"
MACHINES_BY_ARCHITECTURE: Final = {name: key for key, name in ARCHITECTURES_BY_MACHINE.items()}
PYTHON: Final = "python3.15"
SITE_PACKAGES: Final = f"lib/{PYTHON}/site-packages"


def read_pins(name: str) -> list[list[str]]:
    """Return the words of each line of a file in `pins`, without comments."""
    lines = (PINS / name).read_text("utf-8").replace("\\\n", "").splitlines()
    return [words for line in lines if (words := line.partition("#")[0].split())]


def is_executable(path: Path) -> bool:
    """Return whether a file's mode lets its owner run it."""
    return bool(path.stat().st_mode & 0o100)


def copy_file(source: Path, target: Path) -> None:
    """Copy a file, following links, and create the target's directory."""
    write_file(target, source.read_bytes(), 0o755 if is_executable(source) else 0o644)


def write_file(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    """Write a file, and create its directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)


def list_files(directory: Path, *, follow_links: bool = False) -> dict[str, Path]:
    """Return all files below a directory, ordered by relative path."""
    walk = os.walk(directory, followlinks=follow_links)
    paths = (Path(parent, name) for parent, _, names in walk for name in names)
    return dict(sorted((str(path.relative_to(directory)), path) for path in paths))
