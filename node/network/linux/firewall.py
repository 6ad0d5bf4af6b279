"""Writes dray's nftables table, deletes conntrack entries and sends TCP probes.

The methods block and are called one at a time.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from dray.errors import DrayError, Unavailable
from dray.machine.tools import CommandFailed, run_tool
from dray.node.network.core.netlink import (
    CT_DELETE_MESSAGE,
    CT_DUMP_MESSAGE,
    IPV4_BODY_HEADER,
    NLM_F_ACK,
    ConntrackFilter,
    encode_request,
    iter_messages,
    parse_errno,
)
from dray.node.network.core.observed import parse_nft_chains, parse_nft_set_elements
from dray.node.network.core.table.return_path import ENTRY_CHAIN
from dray.node.network.core.table.ruleset import (
    BASE_CHAINS,
    CONNECTION_SEEN_SET,
    LISTS_NFT_VERSIONS,
    NFT_TABLE_NAME,
    RANGES_CHAIN,
    AddressLayout,
    conntrack_timeout_commands,
    return_path_chains,
)
from dray.node.network.core.table.state import NftTableState
from dray.node.network.core.tcp_probes import TcpProbe
from dray.node.network.linux.netlink_dump import RECEIVE_BYTES_MAX, dump_table
from dray.node.network.linux.nft import NETLINK_NETFILTER, NftClient

# States of TCP connections as nft names them; two of the kernel's settings have other names.
_TCP_STATES: Final = (
    "syn_sent", "syn_recv", "established", "fin_wait", "close_wait", "last_ack", "time_wait",
    "close", "retrans", "unack",
)  # fmt: skip
_SYSCTL_NAMES_BY_STATE: Final = {"retrans": "max_retrans", "unack": "unacknowledged"}
_NETFILTER_SYSCTLS: Final = Path("/proc/sys/net/netfilter")
# A connection to a VIP needs its conntrack entry, which by default expires 60 s after one side has
# finished sending. Much longer, and vanished clients of published ports could fill the table.
HALF_CLOSED_TIMEOUT_MIN_S: Final = 3_600
_HALF_CLOSED_SYSCTL: Final = _NETFILTER_SYSCTLS / "nf_conntrack_tcp_timeout_close_wait"
_SO_SNDBUFFORCE: Final = 32
_PROBE_BUFFER_BYTES: Final = 32 << 20  # probes to absent neighbours occupy it for seconds

NETLINK_TIMEOUT_S: Final = 30.0
# The socket's buffer has room for an error about each deletion.
DELETE_BATCH_SIZE: Final = 64


class Firewall:
    """Writes dray's table, and remembers its chains to notice when others change them."""

    def __init__(self, run_dir: Path | None = None) -> None:
        """Write nothing yet; `run_dir` gets the host's own timeout, for `dray leave` to restore."""
        self._run_dir = run_dir
        self._nft = NftClient()
        self._last_written_chains: dict[str, str] = {}
        self._has_return_path: bool | None = None
        self._ip_listing = ""

    @property
    def nft_client(self) -> NftClient:
        """The client whose changes count as the daemon's own."""
        return self._nft

    def is_own_netlink_port(self, port: int) -> bool:
        """Return whether this object changed nftables; see `NftClient.is_own_netlink_port`."""
        return self._nft.is_own_netlink_port(port)

    def close(self) -> None:
        """Stop the nftables helper process; the table stays as it is."""
        self._nft.close()

    def supports_lists(self) -> bool:
        """Return whether nftables is known to write lists correctly (`ruleset.py`)."""
        with contextlib.suppress(DrayError):  # the version is then unknown
            if version := re.search(r"v(\d+)\.(\d+)\.(\d+)", run_tool("nft", "--version")):
                oldest, newest = LISTS_NFT_VERSIONS
                return oldest <= tuple(map(int, version.groups())) <= newest
        return False

    def supports_return_path(self) -> bool:
        """Return whether nftables and the kernel accept the rules of `return_path.py`.

        The result never changes, because peers rely on it.
        """
        if self._has_return_path is None:
            sample = AddressLayout("10.192.0.0/23", "10.192.0.0/11", "10.224.0.0/16")
            lines = ("table ip dray_check {", *return_path_chains(sample), "}\n")
            self._has_return_path = False
            with contextlib.suppress(DrayError):  # such as a kernel without conntrack zones
                run_tool("nft", "--check", "-f", "-", text="\n".join(lines))
                self._has_return_path = True
        return self._has_return_path

    def table_exists(self) -> bool:
        """Return whether dray's table exists, regardless of which process wrote it."""
        return bool(self._list_chains())

    def list_table(self) -> str:
        """Return the present table with its elements; empty without one.

        Raises:
            DrayError: The library is missing.
        """
        return (
            self._nft.run_list_command(f"list table ip {NFT_TABLE_NAME}")
            if self.table_exists()
            else ""
        )

    def list_host_rules(self) -> str:
        """Return the tables that IPv4 packets pass; those of `ip` as of the last check or rebuild.

        Raises:
            DrayError: The library is missing.
        """
        inet = self._nft.run_list_command("list ruleset inet", with_elements=False)
        return self._ip_listing + inet

    def chain_names(self) -> frozenset[str]:
        """Return the chains of the present table; none without one."""
        return frozenset(self._list_chains())

    def list_tunnel_peers(self) -> frozenset[str]:
        """Return the nodes whose packets the table lets into the tunnel; none without one."""
        return self._list_set("peers") if self.table_exists() else frozenset()

    def list_known_container_ips(self) -> frozenset[str]:
        """Return the addresses in the set `known`; none without a table."""
        return self._list_set("known") if self.table_exists() else frozenset()

    def take_addresses_with_new_connections(self) -> frozenset[str]:
        """Return the watched addresses that received a connection since the last call."""
        addresses = self._list_set(CONNECTION_SEEN_SET)
        if addresses:
            self._nft.run_transaction(
                f"delete element ip {NFT_TABLE_NAME} {CONNECTION_SEEN_SET} "
                f"{{ {', '.join(addresses)} }}"
            )
        return addresses

    def is_table_intact(self) -> bool:
        """Return whether the chains are those that were written last."""
        if not self._last_written_chains:
            return False
        chains = self._list_chains()
        return all(chains.get(name) == rules for name, rules in self._last_written_chains.items())

    def rebuild_table(self, tables: NftTableState) -> None:
        """Replace the whole table, in one transaction.

        Raises:
            DrayError: It was not replaced; what was there stands.
        """
        self._nft.replace_table(f"ip {NFT_TABLE_NAME}", tables.render_rebuild_transaction())
        tables.mark_written()
        _raise_half_closed_timeout(self._run_dir)
        with contextlib.suppress(CommandFailed):  # not all kernels have such timeouts
            self._nft.run_transaction(
                "\n".join(conntrack_timeout_commands(tables.layout, _read_conntrack_timeouts_s()))
                + "\n"
            )
        if rest := tables.render_update_transaction():
            self._nft.run_transaction(rest)
            tables.mark_written()
        self._last_written_chains = {
            name: rules
            for name, rules in self._list_chains().items()
            if (name in BASE_CHAINS and name != RANGES_CHAIN) or name.startswith(ENTRY_CHAIN)
        }

    def update_table(self, tables: NftTableState) -> None:
        """Write what changed; a table that others have changed is replaced.

        Raises:
            DrayError: It was neither changed nor replaced.
        """
        change = tables.render_update_transaction()
        if not change:
            tables.mark_written()
            return
        try:
            self._nft.run_transaction(change)
        except CommandFailed:  # the rebuild raises if the cause persists
            self.rebuild_table(tables)
        else:
            tables.mark_written()

    def delete_conntrack_entries(
        self, addresses: Collection[str], *, silent: Collection[str], returned: Collection[str]
    ) -> list[TcpProbe]:
        """End all connections to and from these addresses, so that clients connect again.

        Those from them too: the next container with an address must not inherit what its
        predecessor was allowed. Call it after the table no longer leads there. See
        `ConntrackFilter` for the other arguments, and for the probes that it returns.

        Raises:
            DrayError: Not all were ended.
        """
        selection = ConntrackFilter(addresses, silent=silent, returned=returned)
        delete_flows(selection)
        return selection.probes

    def send_probes(self, probes: Collection[TcpProbe]) -> None:
        """Send each probe once.

        Raises:
            Unavailable: The daemon may not send raw packets.
        """
        try:
            sender = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
        except OSError as error:
            raise Unavailable(f"a raw socket cannot be opened: {error.strerror}") from error
        with sender:
            sender.setblocking(False)
            with contextlib.suppress(OSError):  # in a user namespace, the default size must do
                sender.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _PROBE_BUFFER_BYTES)
            for probe in probes:
                with contextlib.suppress(OSError):  # the same as a lost packet: it is repeated
                    sender.sendto(probe.encode(), (socket.inet_ntoa(probe.destination), 0))

    def delete_udp_conntrack_entries(self, ports: Collection[int]) -> None:
        """End the UDP flows to newly published ports of the node.

        Otherwise a client that was sending before goes on reaching the node itself.
        """
        delete_flows(ConntrackFilter(udp_ports=ports))

    def delete_unanswered_udp_flows(self, ranges: Collection[range]) -> None:
        """Do the same for long ranges, which also contain remote ports of the host's own flows."""
        ports = (port for numbers in ranges for port in numbers)
        delete_flows(ConntrackFilter(udp_ports=ports, only_unanswered=True))

    def _list_set(self, name: str) -> frozenset[str]:
        listing = self._nft.run_list_command(f"list set ip {NFT_TABLE_NAME} {name}")
        return parse_nft_set_elements(listing)

    def _list_chains(self) -> dict[str, str]:
        """Return the rules of every chain of the table; nothing without a table.

        It lists all tables, since nft does not read elements then; for a single table it does, and
        takes ten times as long.
        """
        self._ip_listing = self._nft.run_list_command("list ruleset ip", with_elements=False)
        return parse_nft_chains(self._ip_listing, f"ip {NFT_TABLE_NAME}")


def _raise_half_closed_timeout(run_dir: Path | None) -> None:
    with contextlib.suppress(OSError):  # where it is read-only, everything else still works
        if int(earlier := _HALF_CLOSED_SYSCTL.read_text()) < HALF_CLOSED_TIMEOUT_MIN_S:
            _HALF_CLOSED_SYSCTL.write_text(str(HALF_CLOSED_TIMEOUT_MIN_S))
            if run_dir is not None:
                run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
                (run_dir / _HALF_CLOSED_SYSCTL.name).write_text(earlier)


def restore_half_closed_timeout(run_dir: Path) -> None:
    """Give the host its own timeout back, unless an administrator has set another one since."""
    with contextlib.suppress(OSError):  # it was not raised since the host booted
        earlier = (run_dir / _HALF_CLOSED_SYSCTL.name).read_text()
        if int(_HALF_CLOSED_SYSCTL.read_text()) == HALF_CLOSED_TIMEOUT_MIN_S:
            _HALF_CLOSED_SYSCTL.write_text(earlier)


def _read_conntrack_timeouts_s() -> dict[str, int]:
    """Return the host's timeouts of TCP connections, seconds by state."""
    files = {
        state: _NETFILTER_SYSCTLS
        / f"nf_conntrack_tcp_timeout_{_SYSCTL_NAMES_BY_STATE.get(state, state)}"
        for state in _TCP_STATES
    }
    return {state: int(file.read_text()) for state, file in files.items()}


# ---- conntrack -----------------------------------------------------------------------------------
# Deletes conntrack entries over netlink, with a single scan of the table. Every scan walks the
# kernel's whole hash table, which takes 10 ms on a host with 24 GiB even when it is empty. The
# `conntrack` tool would scan once per address and direction.


def delete_flows(wanted: ConntrackFilter) -> int:
    """Delete the selected connections; return how many were found.

    Raises:
        Unavailable: Not all were deleted.
    """
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as netlink_socket:
            netlink_socket.settimeout(NETLINK_TIMEOUT_S)
            deletions = [
                body
                for part in dump_table(netlink_socket, CT_DUMP_MESSAGE, IPV4_BODY_HEADER)
                for body in wanted.build_delete_requests(part)
            ]
            for at in range(0, len(deletions), DELETE_BATCH_SIZE):
                _send_deletions(netlink_socket, deletions[at : at + DELETE_BATCH_SIZE])
    except OSError as error:
        raise Unavailable(
            f"the kernel's connection tracking: {error.strerror or error}",
            hint="it needs the module nf_conntrack_netlink",
        ) from error
    return len(deletions)


def _send_deletions(netlink_socket: socket.socket, bodies: Sequence[bytes]) -> None:
    """Send deletions. The kernel answers those that fail, and the last one."""
    last = len(bodies)
    netlink_socket.send(
        b"".join(
            encode_request(CT_DELETE_MESSAGE, NLM_F_ACK if number == last else 0, number, body)
            for number, body in enumerate(bodies, 1)
        )
    )
    while True:
        for _, number, body in iter_messages(netlink_socket.recv(RECEIVE_BYTES_MAX)):
            _raise_for_errno(body)
            if number == last:
                return


def _raise_for_errno(answer: bytes) -> None:
    """Raise the kernel's error, unless it says that a connection has ended meanwhile."""
    number = parse_errno(answer)
    if number not in (0, errno.ENOENT):
        raise OSError(number, os.strerror(number))
