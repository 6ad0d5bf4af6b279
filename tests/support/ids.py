"""Derives node and task ids from numbers and names. Those of `builders` also sort by number."""

from __future__ import annotations

import hashlib

from dray.names import NodeId, TaskId, id_text


def node_id(number: int) -> NodeId:
    """Return the node id whose bytes are a number."""
    return NodeId(id_text(number.to_bytes(16, "big")))


def task_id(number: int) -> TaskId:
    """Return the task id whose bytes are a number."""
    return TaskId(id_text(number.to_bytes(16, "big")))


def node_id_of(name: str) -> NodeId:
    """Return the id of the node with a name."""
    return NodeId(id_text(hashlib.sha256(name.encode()).digest()[:16]))
