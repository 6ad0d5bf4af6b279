"""Finds the bundle that this process runs from, and the programs in it."""

from __future__ import annotations

import os
from pathlib import Path


def find_running_bundle() -> Path | None:
    """Return this process's versioned directory; None in an installation by pip or a checkout."""
    # This file is VERSION/lib/python3.N/site-packages/dray/bundle/running.py.
    directory = Path(os.path.normpath(Path(__file__, "../../../../../..")))
    return directory if (directory / "bundle.json").is_file() else None


def find_bundled_program(name: str) -> Path | None:
    """Return a program in the running bundle's `bin`; None if there is none."""
    bundle = find_running_bundle()
    return bundle / "bin" / name if bundle and (bundle / "bin" / name).is_file() else None


def list_bundled_etcd() -> dict[str, Path]:
    """Return the running bundle's etcd servers by minor version, such as "3.6", oldest first."""
    bundle = find_running_bundle()
    programs = {path.parent.name: path for path in bundle.glob("etcd/*/etcd")} if bundle else {}
    return dict(sorted(programs.items(), key=lambda item: tuple(map(int, item[0].split(".")))))
