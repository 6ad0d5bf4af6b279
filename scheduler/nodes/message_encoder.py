"""Encodes the leader's messages to nodes, and each service revision only once for all of them."""

from __future__ import annotations

import functools
from collections.abc import Collection
from dataclasses import replace
from typing import Any, Final

from dray.api.v1 import node_pb2
from dray.cluster.node_messages import AssignmentPush, Down, SpecPush
from dray.convert.codec import to_bytes
from dray.convert.node_messages import LEADER_TO_NODE_CONVERTER, digest_assignment
from dray.model import ServiceKey, TaskSpecEntry

CACHED_BYTES_MAX: Final = 4 * 1024**2  # some 10,000 usual revisions; beyond it, the cache restarts
CACHED_PARTS_MAX: Final = 2_048  # nodes with the same services of a project share one entry
REMOVED_SERVICES_MIN: Final = 64  # fewer are not worth a pass over the cache


class MessageEncoder:
    """Converts messages, and keeps the bytes of each service's last revision."""

    def __init__(self) -> None:
        """Start with an empty cache."""
        self._encoded: dict[ServiceKey, tuple[TaskSpecEntry, bytes]] = {}
        self._encoded_bytes = 0
        self._encode_parts = functools.lru_cache(CACHED_PARTS_MAX)(to_bytes)

    def to_proto(self, message: Down, **others: Any) -> node_pb2.SessionResponse:
        """Return the same as `LEADER_TO_NODE_CONVERTER.to_proto`."""
        convert = LEADER_TO_NODE_CONVERTER.to_proto
        if isinstance(message, SpecPush):
            response = convert(SpecPush(), **others)
            specs, field = message.specs, response.specs.specs
        elif isinstance(message, AssignmentPush):
            bare = replace(message.assignment, specs=())
            response = convert(replace(message, assignment=bare), **others)
            specs, field = message.assignment.specs, response.assignment.assignment.specs
        else:
            return convert(message, **others)
        for spec in specs:
            field.add().MergeFromString(self._encode_spec(spec))
        return response

    def digest_assignment(self, push: AssignmentPush) -> bytes:
        """Return the digest that a node with this assignment has in its Hello."""
        return digest_assignment(push, self._encode_spec, self._encode_parts)

    def forget_removed(self, services: Collection[ServiceKey]) -> None:
        """Drop the other services once they are most of the cache; each run of a job is one."""
        if len(self._encoded) >= 2 * len(services) + REMOVED_SERVICES_MIN:
            self._encoded = {key: known for key, known in self._encoded.items() if key in services}
            self._encoded_bytes = sum(len(data) for _, data in self._encoded.values())

    def _encode_spec(self, spec: TaskSpecEntry) -> bytes:
        known = self._encoded.get(spec.service)
        if known is not None and (known[0] is spec or known[0] == spec):
            return known[1]
        data = to_bytes(spec)
        self._encoded_bytes += len(data)
        if self._encoded_bytes > CACHED_BYTES_MAX:
            self._encoded, self._encoded_bytes = {}, len(data)
        self._encoded[spec.service] = (spec, data)
        return data
