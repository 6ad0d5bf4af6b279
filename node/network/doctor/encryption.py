"""Checks the host's WireGuard set-up, for `dray node doctor`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.errors import DrayError
from dray.machine.tools import run_tool
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.mesh.layout import derive_relayed_address, list_usable_relays
from dray.node.network.core.mesh.routing import PROBE_TABLE_NAME
from dray.node.network.core.mesh.selector import list_probed_peers
from dray.node.network.core.observed import read_underlay_mtu
from dray.node.network.core.wireguard import GUARD_TABLE_NAME, list_key_numbers, plan_wireguard
from dray.node.network.linux import wireguard

__all__ = ["describe_paths", "find_encryption_problems"]

_REPAIR: Final = "a running daemon repairs this; if it cannot, `dray node ls` shows why"


def find_encryption_problems(config: NetworkConfig) -> tuple[tuple[str, str], ...]:
    """Return the first problem with its fix, since the later ones follow from it; blocks."""
    if not list_key_numbers(config.encryption):
        return ()
    try:
        run_tool("wg", "--version")
        observed = wireguard.read_state()
    except DrayError as error:
        return ((error.message, error.hint),)
    if not wireguard.list_guard_table():
        return ((f"the nftables table {GUARD_TABLE_NAME} is missing", _REPAIR),)
    if not wireguard.list_guard_table(with_probes=bool(list_probed_peers(config))):
        return ((f"the nftables table {PROBE_TABLE_NAME} is missing", _REPAIR),)
    steps = plan_wireguard(config, observed, read_underlay_mtu(config.address, observed.links))
    return tuple((step.problem, _REPAIR) for step in steps[:1])


def describe_paths(config: NetworkConfig, mtus: Mapping[NetworkPeer, int]) -> tuple[str, ...]:
    """Return a line for each peer of a mesh pair that responded to packets of a size; blocks."""
    number, peers = config.sending_key_number, list_probed_peers(config)
    endpoints = wireguard.read_endpoints(number) if peers else {}
    lines = []
    for peer in filter(mtus.get, peers):
        if endpoint := endpoints.get(dict(peer.public_keys).get(number, "")):
            relays = [
                relay.address
                for relay in list_usable_relays(config)
                if endpoint.host
                == derive_relayed_address(config.range_cidr, relay.subnet, peer.subnet)
            ]
            way = f"relayed by {relays[0]}" if relays else f"direct at {endpoint}"
            lines.append(f"{peer.address}: {way}; packets of {mtus[peer]} bytes pass")
    return tuple(lines)
