"""Remembers how ssh reaches the nodes with a firewall, which must admit nodes that come later.

The file is `ssh/CLUSTER_ID.json` in the user's configuration: ssh's aliases and users are personal.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from dray.contexts.store import config_directory
from dray.utils.atomic_files import write_file

__all__ = ["KnownNodes"]


class KnownNodes:
    """The ssh destinations of one cluster's nodes. The methods block."""

    def __init__(self, environment: Mapping[str, str], cluster_id: str) -> None:
        """Name the file."""
        self._file: Path = config_directory(environment) / "ssh" / f"{cluster_id}.json"

    def read(self) -> dict[str, str]:
        """Return the destinations by node name; an empty one for a node without a firewall."""
        try:
            return {name: str(text) for name, text in json.loads(self._file.read_bytes()).items()}
        except (OSError, ValueError, AttributeError):  # the nodes are reported as unknown
            return {}

    def add(self, destinations: Mapping[str, str]) -> None:
        """Add or replace entries."""
        self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(self._file, json.dumps(self.read() | dict(destinations), indent=1).encode())
