"""Finds and removes the files that make this machine a part of a cluster."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final

from dray.cli.machine.layout import Layout
from dray.cli.machine.supervision.services import has_own_api

__all__ = ["kept_folder", "own_files", "remove_files"]

_UNITS: Final = ("node", "docker-api", "scheduler", "etcd")


def own_files(layout: Layout) -> list[Path]:
    """Return the files and folders of a cluster's that are there."""
    units = layout.root / "etc/systemd/system"
    folders = [layout.data, layout.root / "var/lib/private/dray"]
    kinds = ("service", "service.d", "socket", "socket.d")
    names = [name for name in _UNITS if name != "docker-api" or not has_own_api(units)]
    folders += [units / f"dray-{name}.{kind}" for name in names for kind in kinds]
    return [path for path in (*folders, layout.settings) if path.exists() or path.is_symlink()]


def kept_folder(layout: Layout) -> Path:
    """Return a name that is free, for data that are kept: no later cluster finds them there."""
    number, kept = 1, layout.data.with_name("dray.kept")
    while kept.exists():
        number += 1
        kept = layout.data.with_name(f"dray.kept-{number}")
    return kept


def remove_files(layout: Layout, data: Path, kept: Path | None) -> None:
    """Remove settings, certificates and data; settings last, since they say where the others are.

    Args:
        layout: The machine's paths.
        data: The node daemon's folder, if it is elsewhere.
        kept: Where data go that are kept; None: they are removed.

    Raises:
        OSError: Something cannot be removed.
    """
    if kept is not None and layout.data.exists():
        layout.data.rename(kept)
    if kept is None:
        _remove(data)
    for path in own_files(layout):
        _remove(path)


def _remove(path: Path) -> None:
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return
    for each in path.iterdir():
        _remove(each)
    try:
        path.rmdir()
    except OSError as error:
        if error.errno != errno.EBUSY:  # a disk of its own is mounted there
            raise
