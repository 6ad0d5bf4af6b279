"""Finds and removes dray's settings, data and systemd units on this host."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final

from dray.host.layout import HostLayout
from dray.host.supervision.services import has_custom_docker_api_unit

__all__ = ["existing_dray_paths", "remove_dray_files", "unused_path_for_kept_data"]

_DAEMON_NAMES: Final = ("node", "docker-api", "scheduler", "etcd")


def existing_dray_paths(layout: HostLayout) -> list[Path]:
    """Return the existing files and directories that belong to dray."""
    units = layout.root / "etc/systemd/system"
    paths = [layout.data_directory, layout.root / "var/lib/private/dray"]
    kinds = ("service", "service.d", "socket", "socket.d")
    names = [
        name
        for name in _DAEMON_NAMES
        if name != "docker-api" or not has_custom_docker_api_unit(units)
    ]
    paths += [units / f"dray-{name}.{kind}" for name in names for kind in kinds]
    return [
        path for path in (*paths, layout.settings_directory) if path.exists() or path.is_symlink()
    ]


def unused_path_for_kept_data(layout: HostLayout) -> Path:
    """Return an unused path for data that is kept, where no later cluster will find it."""
    number, kept = 1, layout.data_directory.with_name("dray.kept")
    while kept.exists():
        number += 1
        kept = layout.data_directory.with_name(f"dray.kept-{number}")
    return kept


def remove_dray_files(layout: HostLayout, data: Path, kept: Path | None) -> None:
    """Remove settings, certificates and data; settings last, since they say where the others are.

    Args:
        layout: The host's paths.
        data: The node daemon's directory, if it is elsewhere.
        kept: Where data go that are kept; None: they are removed.

    Raises:
        OSError: Something cannot be removed.
    """
    if kept is not None and layout.data_directory.exists():
        layout.data_directory.rename(kept)
    if kept is None:
        _remove_tree(data)
    for path in existing_dray_paths(layout):
        _remove_tree(path)


def _remove_tree(path: Path) -> None:
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return
    for child in path.iterdir():
        _remove_tree(child)
    try:
        path.rmdir()
    except OSError as error:
        if error.errno != errno.EBUSY:  # a mount point
            raise
