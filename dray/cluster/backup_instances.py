"""Tells apart the copies of a cluster that restores make, which all have its id and its keys.

Each restore starts a new instance; a quorum recovery continues the present one. Before instances
were recorded, each generation was one, so those are named by their generation.
"""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from dray.model import ClusterRecord

INSTANCES_MAX: Final = 256  # the backups of older ones are selected by id


def list_instance_ids(cluster: ClusterRecord) -> tuple[str, ...]:
    """Return the instances that a cluster descends from, oldest first, and last its own."""
    return cluster.instance_ids or tuple(
        map(str, range(1, cluster.generation + 1)[-INSTANCES_MAX:])
    )


def continue_instance(cluster: ClusterRecord, new_instance_id: str = "") -> ClusterRecord:
    """Return a record whose generation may be raised: as a new instance, or else as the same."""
    instance_ids = (*list_instance_ids(cluster), *filter(None, [new_instance_id]))
    return replace(cluster, instance_ids=instance_ids[-INSTANCES_MAX:])


def format_instance_id(now_unix_s: float, random: bytes) -> str:
    """Return the id of an instance that is restored now; users recognize it by its time."""
    moment = datetime.datetime.fromtimestamp(now_unix_s, datetime.UTC)
    return f"restored-{moment:%Y-%m-%dT%H:%MZ}-{random.hex()}"


def read_instance_id(tags: Mapping[str, str]) -> str:
    """Return the instance that made a snapshot."""
    return tags.get("instance") or tags.get("generation", "1")
