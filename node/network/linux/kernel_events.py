"""Watches netlink for changes to interfaces, addresses, routes and nftables.

It only signals that something changed; the caller then checks everything. Routine events are
ignored: the daemon's own nftables changes, and container interfaces that come and go
(`check_triggers`).
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final, Self

from dray.node.network.core.check_triggers import UnbridgedVethTracker, is_wireguard_deletion
from dray.node.network.core.netlink import MESSAGE_HEADER
from dray.node.network.linux.nft import NETLINK_NETFILTER
from dray.node.system.signals import wait_at_most

_SOL_NETLINK: Final = 270
_ADD_MEMBERSHIP: Final = 1
_RTNLGRP_LINK: Final = 1
_RTNLGRP_IPV4_IFADDR: Final = 5
_RTNLGRP_IPV4_ROUTE: Final = 7
_RTNLGRP_IPV4_RULE: Final = 8
_NFNLGRP_NFTABLES: Final = 7
_MULTICAST_GROUPS: Final = (
    (socket.NETLINK_ROUTE, _RTNLGRP_LINK),
    (socket.NETLINK_ROUTE, _RTNLGRP_IPV4_IFADDR),
    (socket.NETLINK_ROUTE, _RTNLGRP_IPV4_ROUTE),
    (socket.NETLINK_ROUTE, _RTNLGRP_IPV4_RULE),
    (NETLINK_NETFILTER, _NFNLGRP_NFTABLES),
)
_MESSAGE_BYTES_MAX: Final = 65_536
_MESSAGES_PER_READ_MAX: Final = 64  # messages in one turn of the event loop


class NetworkWatcher:
    """A context manager that signals network changes."""

    def __init__(self, is_own: Callable[[int], bool]) -> None:
        """Watch nothing yet.

        Args:
            is_own: Whether a change of nftables is the daemon's, by the netlink port of its author.
        """
        self._is_own_netlink_port = is_own
        self._sockets: list[socket.socket] = []
        self._change_event = asyncio.Event()
        self._wireguard_event = asyncio.Event()
        self._veth_tracker = UnbridgedVethTracker()
        self._bridge_join_timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> Self:
        """Start watching."""
        loop = asyncio.get_running_loop()
        for protocol, group in _MULTICAST_GROUPS:
            netlink_socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
            netlink_socket.setblocking(False)
            netlink_socket.bind((0, 0))
            netlink_socket.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
            loop.add_reader(netlink_socket, self._read_events, netlink_socket)
            self._sockets.append(netlink_socket)
        return self

    def __exit__(self, *_: object) -> None:
        """Stop watching."""
        loop = asyncio.get_running_loop()
        for netlink_socket in self._sockets:
            loop.remove_reader(netlink_socket)
            netlink_socket.close()
        self._sockets.clear()
        if self._bridge_join_timer is not None:
            self._bridge_join_timer.cancel()
            self._bridge_join_timer = None

    @property
    def has_changes(self) -> bool:
        """Whether something has changed since the last `wait_for_change`."""
        return self._change_event.is_set()

    async def wait_for_change(self, at_most_s: float) -> None:
        """Return once something has changed since the last call, or after so many seconds."""
        await wait_at_most(self._change_event.wait(), at_most_s)
        self._change_event.clear()

    async def wait_for_wireguard_deletion(self) -> None:
        """Return once a WireGuard interface, route or rule was deleted since the last call."""
        await self._wireguard_event.wait()
        self._wireguard_event.clear()

    def _read_events(self, netlink_socket: socket.socket) -> None:
        try:
            for _ in range(_MESSAGES_PER_READ_MAX):
                message = netlink_socket.recv(_MESSAGE_BYTES_MAX)
                if self._is_routine_event(netlink_socket, message):
                    continue
                self._change_event.set()
                if netlink_socket.proto != NETLINK_NETFILTER and is_wireguard_deletion(message):
                    self._wireguard_event.set()
        except BlockingIOError:
            pass
        except OSError:  # ENOBUFS: messages were lost, perhaps of a change
            self._change_event.set()
        self._arm_bridge_join_timer()

    def _arm_bridge_join_timer(self) -> None:
        if (
            self._bridge_join_timer is None
            and (due_at_s := self._veth_tracker.next_join_deadline_s) is not None
        ):
            self._bridge_join_timer = asyncio.get_running_loop().call_at(
                due_at_s, self._check_unbridged
            )

    def _check_unbridged(self) -> None:
        self._bridge_join_timer = None
        if self._veth_tracker.drop_overdue_links(asyncio.get_running_loop().time()):
            self._change_event.set()
        self._arm_bridge_join_timer()

    def _is_routine_event(self, netlink_socket: socket.socket, message: bytes) -> bool:
        """Return whether the changes of a message need no check."""
        if netlink_socket.proto != NETLINK_NETFILTER:
            return self._veth_tracker.absorb_routine_event(
                message, asyncio.get_running_loop().time()
            )
        if len(message) < MESSAGE_HEADER.size:
            return False
        *_, port = MESSAGE_HEADER.unpack_from(message)
        return self._is_own_netlink_port(port)
