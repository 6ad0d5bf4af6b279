"""Monitors each peer's reachability and path MTU through the VXLAN tunnel.

A firewall may allow gossip but drop the tunnel's packets. And a link between two hosts (another
tunnel, a provider's network) may drop packets that their interfaces allow, so that connections open
and then hang on the first full packet. Full-size pings detect both. If only smaller packets pass,
the route to that peer gets a lower MTU until large ones pass again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from dray.cluster.mesh import PUBLIC_ADDRESS_LABEL
from dray.model import NO_KEY
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.mesh.layout import MESH_MTU, is_mesh_pair, limit_mtu
from dray.node.network.core.observed import ObservedNetwork
from dray.node.network.core.plan import count_wireguard_bytes
from dray.node.network.core.steps import ENCAPSULATION_BYTES
from dray.node.network.core.table.ruleset import TUNNEL_NAME
from dray.node.network.core.wireguard import describe_tunnel_ports
from dray.node.network.linux.ping import PROBE_BYTES_MIN, probe_path_mtus

PROBE_INTERVAL_S: Final = 30.0
RETRY_INTERVAL_S: Final = 5.0  # after a peer did not answer
FIRST_PROBE_DELAY_S: Final = 5.0  # peers often start together


class PeerPathMonitor:
    """The results of the latest pings to the peers."""

    def __init__(self, now_s: float) -> None:
        """Know nothing yet.

        Args:
            now_s: Monotonic clock.
        """
        self.path_mtus_by_subnet: Mapping[str, int] = {}
        """Path MTUs below the tunnel's, by the peers' subnets; see `plan`."""
        self.unreachable_messages: Mapping[str, str] = {}
        """A sentence for every peer that did not answer in two tests in a row, with its address."""
        self.next_probe_at_s = now_s + FIRST_PROBE_DELAY_S
        self._tunnel_mtu = 0  # 0: not known yet
        self._last_unreachable_messages: tuple[str, ...] = ()

    def load_observed_mtus(self, observed: ObservedNetwork) -> None:
        """Adopt the tunnel's MTU, and the path MTUs that a previous daemon set."""
        if TUNNEL_NAME not in observed.links:
            return
        if not self._tunnel_mtu:
            self.path_mtus_by_subnet = read_route_mtus(observed)
        self._tunnel_mtu = observed.links[TUNNEL_NAME].mtu

    async def ping_and_describe_unreachable(
        self, config: NetworkConfig, peers: Collection[NetworkPeer]
    ) -> list[str]:
        """Return a sentence for each of these peers that does not answer now.

        Raises:
            FailedPrecondition: The process may not ping.
        """
        return [
            _describe_unreachable(config, peer)
            for peer, size in (await probe_peer_mtus(config, peers, self._tunnel_mtu)).items()
            if not size
        ]

    async def probe_peers(
        self, config: NetworkConfig, peers: Collection[NetworkPeer], now_s: float
    ) -> None:
        """Ping living peers; what was found is in `path_mtus_by_subnet` and `unreachable_messages`.

        Raises:
            FailedPrecondition: The process may not ping.
        """
        sizes = await probe_peer_mtus(config, peers, self._tunnel_mtu)
        silent = {
            _describe_unreachable(config, peer): peer.address
            for peer, size in sizes.items()
            if not size
        }
        self.unreachable_messages = {
            text: address
            for text, address in silent.items()
            if text in self._last_unreachable_messages
        }
        self._last_unreachable_messages = tuple(silent)
        self.next_probe_at_s = now_s + (RETRY_INTERVAL_S if silent else PROBE_INTERVAL_S)
        measured = {peer.subnet: size for peer, size in sizes.items() if size >= PROBE_BYTES_MIN}
        known = {**self.path_mtus_by_subnet, **measured}
        limits = {peer.subnet: limit_mtu(config, peer, self._tunnel_mtu) for peer in config.peers}
        self.path_mtus_by_subnet = {
            subnet: size
            for subnet, size in known.items()
            if size < limits.get(subnet, self._tunnel_mtu)
        }

    def describe_mtu_problems(self, config: NetworkConfig) -> tuple[str, ...]:
        """Return a sentence for each peer that only smaller packets reach."""
        return tuple(
            describe_low_path_mtu(
                peer,
                self.path_mtus_by_subnet[peer.subnet],
                limit_mtu(config, peer, self._tunnel_mtu),
                count_wireguard_bytes(config),
            )
            for peer in config.peers
            if peer.subnet in self.path_mtus_by_subnet
        )


async def probe_peer_mtus(
    config: NetworkConfig, peers: Collection[NetworkPeer], tunnel_mtu: int
) -> dict[NetworkPeer, int]:
    """Return the largest packet that reaches each peer and comes back, in bytes; 0: none does.

    Raises:
        FailedPrecondition: The process may not ping.
    """
    by_limit: dict[int, dict[str, NetworkPeer]] = {}
    for peer in peers if tunnel_mtu else ():
        limit = limit_mtu(config, peer, tunnel_mtu)
        by_limit.setdefault(limit, {})[gateway_address_of(peer.subnet)] = peer
    return {
        by_address[address]: size
        for limit, by_address in by_limit.items()
        for address, size in (await probe_path_mtus(by_address, limit)).items()
    }


def read_route_mtus(observed: ObservedNetwork) -> dict[str, int]:
    """Return the path MTUs that the host's routes have, by the peers' subnets."""
    routes = [route for route in observed.routes if route.device == TUNNEL_NAME and route.mtu]
    return {route.destination: route.mtu for route in routes}


def describe_low_path_mtu(
    peer: NetworkPeer, path_mtu: int, tunnel_mtu: int, wireguard_bytes: int = 0
) -> str:
    """Return the sentence for a peer that only smaller packets reach; all sizes in bytes."""
    outside, wanted = (
        mtu + ENCAPSULATION_BYTES + wireguard_bytes for mtu in (path_mtu, tunnel_mtu)
    )
    if tunnel_mtu <= MESH_MTU and wireguard_bytes:  # the hosts' own MTU does not limit these
        return (
            f"packets of more than {outside} bytes do not reach {peer.address} and back: smaller "
            "ones are used for it, which containers with enable_ipv6 cannot. A router on the way "
            f"drops them; it must pass or fragment {wanted + wireguard_bytes} bytes"
        )
    return (
        f"packets of more than {outside} bytes do not reach {peer.address} and back, "
        f"although the interface allows {wanted}: smaller ones are used for it. Set the "
        "MTU of both hosts to what the network between them supports (ip link set … "
        f"mtu {outside})"
    )


def describe_remedy(config: NetworkConfig, peer: NetworkPeer) -> str:
    """Return what to do about a peer that does not respond through the tunnel."""
    state = config.encryption
    is_plain = state is not None and peer in config.list_plain_peers(state.sending_plain_zones)
    ports = describe_tunnel_ports(NO_KEY if is_plain else config.sending_key_number)
    if not (config.has_relays and is_mesh_pair(config, peer)):
        return f"open {ports} between all nodes"
    return (
        f"open {ports} on all managers; if one has a private address, run `dray node label "
        f"MANAGER {PUBLIC_ADDRESS_LABEL}=ADDRESS`"
    )


def _describe_unreachable(config: NetworkConfig, peer: NetworkPeer) -> str:
    return (
        f"{peer.address} does not respond through the tunnel, although gossip reaches it: "
        f"{describe_remedy(config, peer)}"
    )
