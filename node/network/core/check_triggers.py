"""Decides when the host's network is checked: which rtnetlink events matter, and how often.

Each container start or exit causes a dozen rtnetlink messages, and a check runs seven programs. The
only thing that can go wrong with such an interface is that it stays outside the bridge, so that is
tracked. The module is pure.
"""

from __future__ import annotations

import struct
from typing import Final

from dray.node.network.core.mesh.routing import MESH_ROUTING_TABLE
from dray.node.network.core.netlink import get_attribute_value, iter_messages, parse_attributes
from dray.node.network.core.routing_rules import ROUTING_TABLE
from dray.node.network.core.wireguard import INTERFACE_PREFIX
from dray.utils.backoff import Backoff

# A container's interface has joined the bridge by then, or has gone.
BRIDGE_JOIN_TIMEOUT_S: Final = 0.5
TRACKED_LINKS_MAX: Final = 4_096  # that are outside at a time; one more needs a check

# linux/rtnetlink.h and linux/if_link.h
_RTM_NEWLINK, _RTM_DELLINK = 16, 17
_IFINFOMSG: Final = struct.Struct("=B3xi8x")  # family, index
_IFLA_IFNAME, _IFLA_MASTER, _IFLA_EVENT = 3, 10, 44
# The event of a bridge that gains or loses a port.
_IFLA_EVENT_FEATURES: Final = struct.pack("=I", 2)
_VETH_PREFIX: Final = b"veth"  # Docker's interface name prefix

INTERVAL_MIN_S: Final = 1.0  # however much changes
INTERVAL_MAX_S: Final = 10.0
QUIET_INTERVAL_MAX_S: Final = 5.0  # while containers churn and checks find no problem
# The share of time that is spent checking while things keep changing.
CHECK_TIME_FRACTION_MAX: Final = 0.1

# linux/rtnetlink.h, linux/fib_rules.h and linux/if_link.h
_RTM_DELROUTE, _RTM_DELRULE = 25, 33
_LINK_HEADER_BYTES, _ROUTE_HEADER_BYTES = 16, 12  # a rule's header is as long as a route's
_RTA_TABLE: Final = 15  # also FRA_TABLE
_TABLES: Final = frozenset(struct.pack("=I", n) for n in (ROUTING_TABLE, MESH_ROUTING_TABLE))


class UnbridgedVethTracker:
    """The container interfaces that were outside any bridge in their last rtnetlink message."""

    def __init__(self) -> None:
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


class CheckBackoff:
    """Backs off while changes keep waking the checks and these find nothing to repair."""

    def __init__(self) -> None:
        """Begin with the shortest interval."""
        self._interval_s = INTERVAL_MIN_S

    def next_delay_s(self, took_s: float, *, is_calm: bool, is_well: bool) -> float:
        """Return the seconds until the next check may start.

        Args:
            is_calm: No change was pending before the check, so it had to wait for one.
            is_well: The check found no problem.
        """
        doubled_s = Backoff(INTERVAL_MIN_S, QUIET_INTERVAL_MAX_S).step_after_s(self._interval_s)
        self._interval_s = INTERVAL_MIN_S if is_calm or not is_well else doubled_s
        return min(max(self._interval_s, took_s / CHECK_TIME_FRACTION_MAX), INTERVAL_MAX_S)


def is_wireguard_deletion(datagram: bytes) -> bool:
    """Return whether one of dray's WireGuard interfaces, routes or routing rules was deleted."""
    for kind, _, body in iter_messages(datagram):
        if kind == _RTM_DELLINK:
            name = get_attribute_value(parse_attributes(body[_LINK_HEADER_BYTES:]), _IFLA_IFNAME)
            if name.startswith(INTERFACE_PREFIX.encode()):
                return True
        elif kind in (_RTM_DELROUTE, _RTM_DELRULE):
            attributes = parse_attributes(body[_ROUTE_HEADER_BYTES:])
            if get_attribute_value(attributes, _RTA_TABLE) in _TABLES:
                return True
    return False
