"""Converts the messages of the node-to-leader stream to protobuf and back.

An unknown message, sent by a newer peer, is decoded as None.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import replace
from typing import Final, get_args

from dray.api.v1 import node_pb2
from dray.cluster.node_messages import AssignmentPush, Down, Up
from dray.convert.codec import OneofConverter, from_proto, parse, to_bytes
from dray.model import ProjectParts, TaskSpecEntry
from dray.views import LogLine

NODE_TO_LEADER_CONVERTER: Final = OneofConverter[Up, node_pb2.SessionRequest](
    node_pb2.SessionRequest, get_args(Up)
)
LEADER_TO_NODE_CONVERTER: Final = OneofConverter[Down, node_pb2.SessionResponse](
    node_pb2.SessionResponse, get_args(Down)
)


def digest_assignment(
    push: AssignmentPush,
    encode_spec: Callable[[TaskSpecEntry], bytes] = to_bytes,
    encode_parts: Callable[[ProjectParts], bytes] = to_bytes,
) -> bytes:
    """Return the SHA-256 of an assignment with all its revisions and projects.

    It covers the encoded fields, so two releases agree unless one lacks a field that is in use.

    Args:
        encode_spec: Returns the same as `to_bytes`, possibly from a cache.
        encode_parts: Does so too.
    """
    bare = replace(push, assignment=replace(push.assignment, specs=()), projects=())
    specs, projects = map(encode_spec, push.assignment.specs), map(encode_parts, push.projects)
    digest = hashlib.sha256()
    for kind, items in ((b"a", [to_bytes(bare)]), (b"s", specs), (b"p", projects)):
        for data in items:
            digest.update(kind + len(data).to_bytes(4) + data)
    return digest.digest()


def log_lines_from_bytes(data: bytes) -> list[LogLine]:
    """Parse a job's output as earlier releases stored it: `LogLines` of any length.

    Raises:
        InvalidRequest: The data is damaged.
    """
    return [from_proto(line, LogLine) for line in parse(data, node_pb2.LogLines).lines]
