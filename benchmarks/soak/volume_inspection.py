"""Reads the shop's volumes: dray's listing of them, and the data that a revert has set aside."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, Final

from benchmarks.soak.cluster import Cluster
from benchmarks.soak.timeline import REPLICATED

VOLUMES: Final = {"db": "pgdata", "redis": "/var/lib/shop/redis", REPLICATED: "cartdata"}
SET_ASIDE_PREFIX: Final = "cartdata.before-revert"
_LOGGED_KEY: Final = re.compile(rb"SADD\r\n\$6\r\nledger\r\n\$\d+\r\n(\d+)\r\n")

Listing = dict[str, dict[str, Any]]


def list_volumes(cluster: Cluster) -> Listing:
    """Return the current copies by key; nothing if the command fails."""
    listed = cluster.dray("volume", "ls", "-p", "shop", "--format", "json")
    volumes = [] if listed.returncode else json.loads(listed.stdout)
    return {volume["key"]: volume for volume in volumes if not volume["is_stale"]}


def find_last_backup(volume: dict[str, Any]) -> object:
    """Return when a volume was last backed up."""
    return (volume["backup"] or {}).get("last_success")


def list_set_aside(listing: Listing) -> list[str]:
    """Return the keys of the volumes with data that a revert has replaced."""
    return [key for key in listing if key.startswith(SET_ASIDE_PREFIX)]


def read_ledger(directory: Path) -> list[int]:
    """Return the keys in a copy of Redis's directory. Its log is not rewritten below 64 MB."""
    logs = directory.rglob("*.aof")
    return [int(key) for log in logs for key in _LOGGED_KEY.findall(log.read_bytes())]
