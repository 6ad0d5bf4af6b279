"""Filters routine container veth events out of rtnetlink, so they trigger no network check.

Each container start or exit causes a dozen rtnetlink messages, and a check runs seven programs. The
only thing that can go wrong with such an interface is that it stays outside the bridge, so that is
tracked. The module is pure.
"""

from __future__ import annotations

import struct
from typing import Final

from dray.node.network.core.netlink import get_attribute_value, iter_messages, parse_attributes

__all__ = ["BRIDGE_JOIN_TIMEOUT_S", "UnbridgedVethTracker"]

BRIDGE_JOIN_TIMEOUT_S: Final = (
    0.5  # a container's interface has joined the bridge by then, or has gone
)
TRACKED_LINKS_MAX: Final = 4_096  # that are outside at a time; one more needs a check

# linux/rtnetlink.h and linux/if_link.h
_RTM_NEWLINK, _RTM_DELLINK = 16, 17
_IFINFOMSG: Final = struct.Struct("=B3xi8x")  # family, index
_IFLA_IFNAME, _IFLA_MASTER, _IFLA_EVENT = 3, 10, 44
_IFLA_EVENT_FEATURES: Final = struct.pack(
    "=I", 2
)  # the event of a bridge that gains or loses a port
_VETH_PREFIX: Final = b"veth"  # Docker's interface name prefix


class UnbridgedVethTracker:
    """The container interfaces that were outside any bridge in their last rtnetlink message."""

    def __init__(self) -> None:
        """Know of none."""
        self._unbridged_since_s: dict[int, float] = {}  # by index, oldest first

    def absorb_routine_event(self, datagram: bytes, now_s: float) -> bool:
        """Process an rtnetlink datagram; return whether it needs no check."""
        others = [
            kind
            for kind, _, body in iter_messages(datagram)
            if not self._track_message(kind, body, now_s)
        ]
        return not others and len(self._unbridged_since_s) <= TRACKED_LINKS_MAX

    def _track_message(self, kind: int, body: bytes, now_s: float) -> bool:
        if kind not in (_RTM_NEWLINK, _RTM_DELLINK) or len(body) < _IFINFOMSG.size:
            return False
        family, index = _IFINFOMSG.unpack_from(body)
        attrs = parse_attributes(body[_IFINFOMSG.size :])
        if not get_attribute_value(attrs, _IFLA_IFNAME).startswith(_VETH_PREFIX):
            return get_attribute_value(attrs, _IFLA_EVENT) == _IFLA_EVENT_FEATURES
        if family:  # a bridge port message; the interface's own message follows
            return True
        if kind == _RTM_DELLINK or _IFLA_MASTER in attrs:
            self._unbridged_since_s.pop(index, None)
        else:
            self._unbridged_since_s.setdefault(index, now_s)
        return True

    @property
    def next_join_deadline_s(self) -> float | None:
        """When the oldest one has been outside for too long; None: there is none."""
        return next(
            (since_s + BRIDGE_JOIN_TIMEOUT_S for since_s in self._unbridged_since_s.values()), None
        )

    def drop_overdue_links(self, now_s: float) -> bool:
        """Return whether any has been outside for too long, and forget those."""
        count = len(self._unbridged_since_s)
        self._unbridged_since_s = {
            index: at
            for index, at in self._unbridged_since_s.items()
            if at + BRIDGE_JOIN_TIMEOUT_S > now_s
        }
        return len(self._unbridged_since_s) < count
