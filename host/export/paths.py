"""Puts a copy of a volume at its local path, and sets aside what was there."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
from collections.abc import Collection
from pathlib import Path

from dray.host.export.core import LeftVolume
from dray.node.volumes.transfers import copy_directory, remove_directory
from dray.utils import strict_path


async def export_path(volume: LeftVolume, place: Path, kept: Collection[Path]) -> Path | None:
    """Copy a volume to a path, and return where its earlier content is; None: it had none.

    The volume does not change and nothing at the path is deleted, so a failed call can be retried.

    Args:
        place: A path without symbolic links.
        kept: Existing paths that stay as they are if they are below it, and all mount points.
    """
    # Files cannot be renamed across a mount point, so such a directory holds its own copies.
    base = place / "files" if place in kept and not volume.is_file else place
    staging = Path(f"{base}.dray-export")
    await asyncio.to_thread(place.parent.mkdir, parents=True, exist_ok=True)
    await remove_directory(str(staging))
    try:
        await copy_directory(volume.directory, str(staging))
        copy = staging / Path(volume.data_path).relative_to(volume.directory)
        aside = await asyncio.to_thread(find_aside_path, base)
        inside = [path for path in (*kept, staging, aside) if place in path.parents]
        await asyncio.to_thread(_swap, copy, place, aside, inside)
    finally:
        await remove_directory(str(staging))
    await asyncio.to_thread(os.sync)
    return aside if await asyncio.to_thread(strict_path.lexists, aside) else None


def find_aside_path(path: Path) -> Path:
    """Return an unused name beside a path; blocks."""
    endings = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    candidates = (Path(f"{path}.before-export{ending}") for ending in endings)
    return next(candidate for candidate in candidates if not strict_path.lexists(candidate))


def _swap(copy: Path | None, place: Path, aside: Path, kept: Collection[Path]) -> None:
    """Rename `place` to `aside` and `copy` to `place`; entry by entry if a kept path is inside."""
    if place in kept:
        return
    if not any(place in path.parents for path in kept):
        if strict_path.lexists(place):
            place.rename(aside)
        if copy is not None:
            copy.rename(place)
        return
    aside.mkdir(mode=0o700)
    copied = {}
    if copy is not None and strict_path.isdir(copy) and not copy.is_symlink():
        copied = {entry.name: entry for entry in copy.iterdir()}
        os.chown(place, copy.stat().st_uid, copy.stat().st_gid)
        shutil.copymode(copy, place)
    for name in {*copied, *os.listdir(place)}:
        _swap(copied.get(name), place / name, aside / name, kept)
