"""Writes dray's nftables table and deletes conntrack entries.

The methods block and are called one at a time.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

from dray.machine.tools import CommandFailed
from dray.node.network.core.observed import set_elements, table_chains
from dray.node.network.core.table.ruleset import (
    ARRIVED_SET,
    BASE_CHAINS,
    TABLE,
    conntrack_timeout_commands,
)
from dray.node.network.core.table.state import TableState
from dray.node.network.core.tracked_flows import FlowFilter
from dray.node.network.linux.conntrack import delete_flows
from dray.node.network.linux.nft import Nft

__all__ = ["Firewall"]

# States of TCP connections as nft names them; two of the kernel's settings have other names.
_TCP_STATES: Final = (
    "syn_sent", "syn_recv", "established", "fin_wait", "close_wait", "last_ack", "time_wait",
    "close", "retrans", "unack",
)  # fmt: skip
_SYSCTL_NAMES_BY_STATE: Final = {"retrans": "max_retrans", "unack": "unacknowledged"}


class Firewall:
    """Writes dray's table, and remembers its chains to notice when others change them."""

    def __init__(self) -> None:
        """Write nothing yet."""
        self._nft = Nft()
        self._last_written_chains: dict[str, str] = {}

    def is_own(self, port: int) -> bool:
        """Return whether it was this object that changed nftables; see `Nft.is_own`."""
        return self._nft.is_own(port)

    def close(self) -> None:
        """Stop the nftables helper process; the table stays as it is."""
        self._nft.close()

    def exists(self) -> bool:
        """Return whether dray's table exists, regardless of which process wrote it."""
        return bool(self._list_chains())

    def listing(self) -> str:
        """Return the present table with its elements; empty without one.

        Raises:
            DrayError: The library is missing.
        """
        return self._nft.listed(f"list table ip {TABLE}") if self.exists() else ""

    def chain_names(self) -> frozenset[str]:
        """Return the chains of the present table; none without one."""
        return frozenset(self._list_chains())

    def list_tunnel_peers(self) -> frozenset[str]:
        """Return the nodes whose packets the table lets into the tunnel; none without one."""
        if not self.exists():
            return frozenset()
        return set_elements(self._nft.listed(f"list set ip {TABLE} peers"))

    def known_containers(self) -> frozenset[str]:
        """Return the addresses in the set `known`; none without a table."""
        if not self.exists():
            return frozenset()
        return set_elements(self._nft.listed(f"list set ip {TABLE} known"))

    def arrivals(self) -> frozenset[str]:
        """Return the watched addresses that received a connection since the last call."""
        addresses = set_elements(self._nft.listed(f"list set ip {TABLE} {ARRIVED_SET}"))
        if addresses:
            self._nft.carry_out(
                f"delete element ip {TABLE} {ARRIVED_SET} {{ {', '.join(addresses)} }}"
            )
        return addresses

    def is_whole(self) -> bool:
        """Return whether the chains are those that were written last."""
        if not self._last_written_chains:
            return False
        chains = self._list_chains()
        return all(chains.get(name) == rules for name, rules in self._last_written_chains.items())

    def rebuild(self, tables: TableState) -> None:
        """Replace the whole table, in one transaction.

        Raises:
            DrayError: It was not replaced; what was there stands.
        """
        self._nft.carry_out(tables.rebuild_text())
        tables.written()
        with contextlib.suppress(CommandFailed):  # not all kernels have such timeouts
            self._nft.carry_out(
                "\n".join(conntrack_timeout_commands(tables.layout, _read_conntrack_timeouts_s()))
                + "\n"
            )
        if rest := tables.change_text():
            self._nft.carry_out(rest)
            tables.written()
        self._last_written_chains = {
            name: rules for name, rules in self._list_chains().items() if name in BASE_CHAINS
        }

    def update(self, tables: TableState) -> None:
        """Write what changed; a table that others have changed is replaced.

        Raises:
            DrayError: It was neither changed nor replaced.
        """
        change = tables.change_text()
        if not change:
            tables.written()
            return
        try:
            self._nft.carry_out(change)
        except CommandFailed:
            self.rebuild(tables)
        else:
            tables.written()

    def end_flows(self, addresses: Collection[str]) -> None:
        """End all connections to and from these addresses, so that clients connect again.

        Those from them too: the next container with an address must not inherit what its
        predecessor was allowed. Call it after the table no longer leads there.

        Raises:
            DrayError: Not all were ended.
        """
        delete_flows(FlowFilter(addresses))

    def end_datagram_flows(self, ports: Collection[int]) -> None:
        """End the UDP flows to newly published ports of the node.

        Otherwise a client that was sending before goes on reaching the node itself.
        """
        delete_flows(FlowFilter(udp_ports=ports))

    def _list_chains(self) -> dict[str, str]:
        """Return the rules of every chain of the table; nothing without a table.

        It lists all tables, since nft does not read elements then; for a single table it does, and
        takes ten times as long.
        """
        listing = self._nft.listed("list ruleset ip", with_elements=False)
        return table_chains(listing, f"ip {TABLE}")


def _read_conntrack_timeouts_s() -> dict[str, int]:
    """Return the host's timeouts of TCP connections, seconds by state."""
    directory = Path("/proc/sys/net/netfilter")
    files = {
        state: directory / f"nf_conntrack_tcp_timeout_{_SYSCTL_NAMES_BY_STATE.get(state, state)}"
        for state in _TCP_STATES
    }
    return {state: int(file.read_text()) for state, file in files.items()}
