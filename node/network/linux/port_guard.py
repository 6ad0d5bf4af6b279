"""Reads how the host restricts its published ports, and keeps the `tc` filters for that.

See `core/table/admission.py`. The methods block and are called one at a time.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.errors import DrayError
from dray.machine.restart_settings import find_engine_pid, read_engine_flags, read_engine_settings
from dray.machine.tools import run_tool
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.admission_plan import (
    add_uplinks,
    has_port_rules,
    list_client_routes,
    parse_engine_policy,
    plan_filters,
)
from dray.node.network.core.observed import ObservedNetwork, parse_routes
from dray.node.network.core.table.admission import RETRY_LINK, RETRY_MAC_ADDRESS, PortPolicy
from dray.node.network.core.table.ruleset import TUNNEL_NAME

# A veth pair, because not every kernel has dummy interfaces.
_RETRY_LINK_COMMANDS: Final = (
    f"link add {RETRY_LINK} address {RETRY_MAC_ADDRESS} mtu 65535 "
    f"type veth peer name {RETRY_LINK}-end\n"
    f"link set {RETRY_LINK}-end up\n"
    f"link set {RETRY_LINK} arp off up\n"
)


class PortGuard:
    """Follows the host's restrictions.

    Attributes:
        problems: A message for each current problem.
    """

    def __init__(self) -> None:
        self._engine_pid: int | None = None
        self._engine_policy: PortPolicy | None = None
        self._written: object = None  # None: unknown, as an earlier daemon may have left filters
        self.problems: tuple[str, ...] = ()

    def sync(
        self, config: NetworkConfig, observed: ObservedNetwork, nft_listing: str
    ) -> PortPolicy:
        """Return the policy for the table, once the filters for it are written.

        Raises:
            DrayError: The host's routes cannot be read, or `RETRY_LINK` cannot be created.
        """
        policy = replace(
            self._read_engine_policy(), has_rules=has_port_rules(observed, nft_listing)
        )
        self.problems = ()
        if not policy.is_restricted:
            if self._written != ():
                _remove_filters()
                self._written = ()
            return policy
        all_tables = parse_routes(run_tool("ip", "-j", "-4", "route", "show", "table", "all"))
        routes = list_client_routes(observed.links, observed.routes, all_tables, config.address)
        policy = add_uplinks(policy, routes, observed.links)
        policy = replace(policy, has_queued_copies=any(map(_has_rps, dict(policy.uplinks))))
        # A filter stops working when its interface is made again.
        names = [name for _, name in routes] if policy.passes_input else dict(policy.uplinks)
        indexes = [observed.links[name].index for name in names]
        wanted = (plan_filters(policy, routes, config.range_cidr), indexes)
        if policy.needs_retry_link and RETRY_LINK not in observed.links:
            # It stays until the node leaves, since a table that names it cannot be written without.
            run_tool("ip", "-batch", "-", text=_RETRY_LINK_COMMANDS)
        try:
            if TUNNEL_NAME in observed.links and not self._has_filters(wanted, policy):
                self._written = None
                _remove_filters()
                run_tool("tc", "-batch", "-", text="\n".join(wanted[0]) + "\n")
                self._written = wanted
        except DrayError as error:
            has_peers = any(peer.node_id != config.node_id for peer in config.peers)
            if not (has_peers or policy.passes_input):  # no packet needs the filters yet
                return policy
            closed = "" if policy.passes_input else " through other nodes"
            self.problems = (
                f"this node's published ports are closed{closed}, because its firewall cannot "
                f"check their clients: {error}; it needs tc (iproute2 or iproute-tc) and the "
                "kernel modules sch_ingress, cls_u32 and act_mirred",
            )
        return policy

    def _has_filters(self, wanted: object, policy: PortPolicy) -> bool:
        if wanted != self._written:
            return False
        devices = 2 if policy.needs_retry_link else 1
        listing = run_tool("tc", "qdisc", "show")
        found = (f"qdisc clsact ffff: dev {name} " in listing for name in (TUNNEL_NAME, RETRY_LINK))
        return sum(found) == devices

    def _read_engine_policy(self) -> PortPolicy:
        """Read the settings once for each start of the engine, as it does; its API lacks them."""
        pid = find_engine_pid()
        if self._engine_policy is None or pid not in (None, self._engine_pid):
            flags = read_engine_flags()
            self._engine_policy = parse_engine_policy(flags, read_engine_settings(flags))
            self._engine_pid = pid
        return self._engine_policy


def _has_rps(name: str) -> bool:
    """Return whether an interface queues the packets that it receives for other CPUs."""
    queues = Path("/sys/class/net", name, "queues")
    files = (*queues.glob("rx-*/rps_cpus"), *queues.glob("rx-*/rps_flow_cnt"))
    try:
        return any(file.read_text().strip("0,\n") for file in files)
    except OSError:  # the interface is gone
        return False


def _remove_filters() -> None:
    for name in (TUNNEL_NAME, RETRY_LINK):
        with contextlib.suppress(DrayError):  # there are none, or the host has no tc
            run_tool("tc", "qdisc", "delete", "dev", name, "clsact")
