"""Finds a project's own files in its directory, which no restore or export replaces."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any, Final

from dray.utils import strict_path

_COMPOSE_BYTES_MAX: Final = 4_000_000
_DIRECTORIES_MAX: Final = 1_000  # in which a project is looked for, below `..`


def list_own_paths(directory: Path, files: Iterable[str], config: Mapping[str, Any]) -> list[Path]:
    """Return those of the given files, `.env`, the secrets' files and `.git` that exist. Blocks."""
    secrets = config.get("secrets")
    declared = secrets.values() if isinstance(secrets, Mapping) else ()
    names = [item.get("file") for item in declared if isinstance(item, Mapping)]
    own = (directory / name for name in (*files, ".env", *names) if isinstance(name, str))
    # An empty file stands for a secret that a service generates in the volume.
    paths = [path for path in own if strict_path.isfile(path) and path.stat().st_size]
    return [*paths, *filter(strict_path.lexists, [directory / ".git"])]


def find_own_paths(root: Path, key: str) -> list[Path]:
    """Return the project's own paths in the volume of `./` or a parent, relative to it. Blocks.

    A node does not know which files were deployed, so each Compose file and env file counts.
    """
    parts = key.rstrip("/").split("/")
    if parts != ["."] and set(parts) != {".."}:
        return []
    directories, paths = [root], list(filter(strict_path.lexists, [root / ".git"]))
    for _ in range(parts.count("..")):
        children = (child for parent in directories for child in parent.iterdir())
        real = (child for child in children if strict_path.isdir(child) and not child.is_symlink())
        directories = list(islice(real, _DIRECTORIES_MAX))
    for directory in directories:
        for name, config in _read_compose_files(directory):
            env_files = (
                path.name
                for glob in (".env.*", "*.env")
                for path in strict_path.glob(directory, glob)
            )
            paths += list_own_paths(directory, (name, *env_files), config)
    # Containers may have planted links, so only what really is below the root counts.
    located = {path.parent.resolve() / path.name for path in paths}
    return sorted(p.relative_to(root.resolve()) for p in located if root.resolve() in p.parents)


def _read_compose_files(directory: Path) -> Iterator[tuple[str, Mapping[str, Any]]]:
    import yaml

    for path in (*strict_path.glob(directory, "*.yaml"), *strict_path.glob(directory, "*.yml")):
        config: object = None
        # A file that is being edited may be invalid, and still counts by its name.
        with contextlib.suppress(OSError, yaml.YAMLError, RecursionError):
            if path.is_file() and path.stat().st_size <= _COMPOSE_BYTES_MAX:
                config = yaml.load(path.read_bytes(), yaml.BaseLoader)  # noqa: S506 - only text
        if isinstance(config, dict) and config.keys() & {"services", "include"}:
            yield path.name, config
        elif "compose" in path.name:
            yield path.name, {}


def clear_place(staging: Path, relative: Path) -> Path:
    """Remove what restored files have at a path, make its parents, and return it. Blocks."""
    for parent in (staging / parent for parent in reversed(relative.parents)):
        if parent.is_symlink() or not strict_path.isdir(parent):
            parent.unlink(missing_ok=True)
            parent.mkdir()
    target = staging / relative
    if strict_path.isdir(target) and not target.is_symlink():
        shutil.rmtree(target)
    else:
        target.unlink(missing_ok=True)
    return target


def copy_file(source: Path, target: Path) -> None:
    """Copy a file or a link with its owner, mode and times, and flush it to disk. Blocks."""
    shutil.copy2(source, target, follow_symlinks=False)
    status = source.lstat()
    os.lchown(target, status.st_uid, status.st_gid)
    for path in (target.parent,) if target.is_symlink() else (target, target.parent):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
