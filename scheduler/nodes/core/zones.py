"""Tells a zone that is cut off from a single node that has failed. Pure.

When a node falls silent, its zone is *in doubt* until the leader hears from any node in it. The
leader pings them all at once, so a single failure is judged as fast as without zones. If none
responds, the zone's nodes are held like those of any mass failure, and then go down together.

Times are on the leader's monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.names import NodeId

__all__ = ["ZONE_RECONNECT_TIMEOUT_S", "ZoneMonitor"]

ZONE_RECONNECT_TIMEOUT_S: Final = 60.0  # after a zone's return; a node still absent is down alone
DOUBT_CONFIRMED_AFTER_S: Final = 2.0  # a zone that is well has answered a ping by then
RECOVERY_S: Final = 15.0  # its first node is back; the others need a moment, and are held meanwhile


@dataclass(slots=True)
class _Zone:
    node_ids: list[NodeId] = field(default_factory=list)
    heard_at_s: float = -math.inf
    doubted_at_s: float | None = None
    recovering_until_s: float = -math.inf
    is_cut_off: bool = False  # from its first node that is down to its first that is ready
    returned_at_s: float = -math.inf


class ZoneMonitor:
    """What the leader last heard from each zone, during one term."""

    def __init__(self) -> None:
        self._name_by_node: Mapping[NodeId, str] = {}
        self._zones: dict[str, _Zone] = {}

    def set_zones(self, name_by_node: Mapping[NodeId, str]) -> None:
        """Take the zones of the nodes that have one; the same object costs nothing."""
        if name_by_node is self._name_by_node:
            return
        self._name_by_node = name_by_node
        self._zones = {name: self._zones.get(name, _Zone()) for name in name_by_node.values()}
        for zone in self._zones.values():
            zone.node_ids = []
        for node_id, name in name_by_node.items():
            self._zones[name].node_ids.append(node_id)

    def record_contact(self, node_id: NodeId, now_s: float) -> None:
        """Note a message from a node."""
        zone = self._find_zone(node_id)
        if zone is None:
            return
        if zone.doubted_at_s is not None and now_s - zone.doubted_at_s > DOUBT_CONFIRMED_AFTER_S:
            zone.recovering_until_s = now_s + RECOVERY_S
        zone.heard_at_s, zone.doubted_at_s = now_s, None

    def would_raise_doubt(self, node_id: NodeId, since_s: float) -> bool:
        """Return whether a node's silence since a time would put its zone in doubt."""
        zone = self._find_zone(node_id)
        return zone is not None and zone.doubted_at_s is None and since_s > zone.heard_at_s

    def record_silence(self, node_id: NodeId, since_s: float, now_s: float) -> None:
        """Note that a node has been silent since a time."""
        if self.would_raise_doubt(node_id, since_s):
            self._zones[self._name_by_node[node_id]].doubted_at_s = now_s

    def is_recovering(self, node_id: NodeId, now_s: float) -> bool:
        """Return whether a node's zone has just begun to respond again."""
        zone = self._find_zone(node_id)
        return zone is not None and now_s < zone.recovering_until_s

    def iter_nodes_in_doubt(self) -> Iterator[NodeId]:
        """Yield the nodes of all zones that are in doubt."""
        for zone in self._zones.values():
            if zone.doubted_at_s is not None:
                yield from zone.node_ids

    def iter_peers_in_doubt(self, node_id: NodeId) -> Iterator[NodeId]:
        """Yield the other nodes of a node's zone, if that is in doubt."""
        zone = self._find_zone(node_id)
        if zone is not None and zone.doubted_at_s is not None:
            yield from (peer for peer in zone.node_ids if peer != node_id)

    def mark_cut_off(self, node_id: NodeId) -> tuple[str, bool]:
        """Mark a node's zone as cut off; return its name, and whether that is news."""
        name = self._name_by_node[node_id]
        zone = self._zones[name]
        is_news, zone.is_cut_off = not zone.is_cut_off, True
        return name, is_news

    def mark_returned(self, name: str, now_s: float) -> bool:
        """Mark a zone as reachable; return whether that is news."""
        zone = self._zones.get(name)
        if zone is None or not zone.is_cut_off:
            return False
        zone.is_cut_off, zone.returned_at_s = False, now_s
        return True

    def is_outage_over(self, name: str, now_s: float) -> bool:
        """Return whether a zone is back, and its nodes have had time to reconnect."""
        zone = self._zones.get(name)
        return zone is None or (
            not zone.is_cut_off and now_s - zone.returned_at_s >= ZONE_RECONNECT_TIMEOUT_S
        )

    def get_name(self, node_id: NodeId) -> str:
        """Return a node's zone; empty: it has none."""
        return self._name_by_node.get(node_id, "")

    def _find_zone(self, node_id: NodeId) -> _Zone | None:
        return self._zones.get(self.get_name(node_id))
