"""Watches netlink for changes to interfaces, addresses, routes and nftables.

It only signals that something changed; the caller then checks everything. Routine events are
ignored: the daemon's own nftables changes, and container interfaces that come and go
(`unbridged_links`).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from types import TracebackType
from typing import Final, Self

from dray.node.network.core.netlink import HEADER
from dray.node.network.core.unbridged_links import UnbridgedLinks
from dray.node.network.linux.nft import NETLINK_NETFILTER

__all__ = ["NetworkWatcher"]

_SOL_NETLINK: Final = 270
_ADD_MEMBERSHIP: Final = 1
_RTNLGRP_LINK: Final = 1
_RTNLGRP_IPV4_IFADDR: Final = 5
_RTNLGRP_IPV4_ROUTE: Final = 7
_NFNLGRP_NFTABLES: Final = 7
_GROUPS: Final = (
    (socket.NETLINK_ROUTE, _RTNLGRP_LINK),
    (socket.NETLINK_ROUTE, _RTNLGRP_IPV4_IFADDR),
    (socket.NETLINK_ROUTE, _RTNLGRP_IPV4_ROUTE),
    (NETLINK_NETFILTER, _NFNLGRP_NFTABLES),
)
_MESSAGE_BYTES_MAX: Final = 65_536
_READS_MAX: Final = 64  # messages in one turn of the event loop


class NetworkWatcher:
    """A context manager that signals network changes."""

    def __init__(self, is_own: Callable[[int], bool]) -> None:
        """Watch nothing yet.

        Args:
            is_own: Whether a change of nftables is the daemon's, by the netlink port of its author.
        """
        self._is_own = is_own
        self._sockets: list[socket.socket] = []
        self._changed = asyncio.Event()
        self._unbridged = UnbridgedLinks()
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> Self:
        """Start watching."""
        loop = asyncio.get_running_loop()
        for protocol, group in _GROUPS:
            opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
            opened.setblocking(False)
            opened.bind((0, 0))
            opened.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
            loop.add_reader(opened, self._drain, opened)
            self._sockets.append(opened)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Stop watching."""
        loop = asyncio.get_running_loop()
        for opened in self._sockets:
            loop.remove_reader(opened)
            opened.close()
        self._sockets.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    @property
    def has_changes(self) -> bool:
        """Whether something has changed since the last `wait`."""
        return self._changed.is_set()

    async def wait(self, at_most_s: float) -> None:
        """Return once something has changed since the last call, or after so many seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(at_most_s):
                await self._changed.wait()
        self._changed.clear()

    def _drain(self, opened: socket.socket) -> None:
        try:
            for _ in range(_READS_MAX):
                if not self._is_routine(opened, opened.recv(_MESSAGE_BYTES_MAX)):
                    self._changed.set()
        except BlockingIOError:
            pass
        except OSError:  # ENOBUFS: messages were lost, perhaps of a change
            self._changed.set()
        self._arm_timer()

    def _arm_timer(self) -> None:
        if self._timer is None and (due_at_s := self._unbridged.due_at_s) is not None:
            self._timer = asyncio.get_running_loop().call_at(due_at_s, self._check_unbridged)

    def _check_unbridged(self) -> None:
        self._timer = None
        if self._unbridged.take_overdue(asyncio.get_running_loop().time()):
            self._changed.set()
        self._arm_timer()

    def _is_routine(self, opened: socket.socket, message: bytes) -> bool:
        """Return whether the changes of a message need no check."""
        if opened.proto != NETLINK_NETFILTER:
            return self._unbridged.note(message, asyncio.get_running_loop().time())
        if len(message) < HEADER.size:
            return False
        *_, port = HEADER.unpack_from(message)
        return self._is_own(port)
