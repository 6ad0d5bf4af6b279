"""Monitors each peer's reachability and path MTU through the VXLAN tunnel.

A firewall may allow gossip but drop the tunnel's packets. And a link between two hosts (another
tunnel, a provider's network) may drop packets that their interfaces allow, so that connections open
and then hang on the first full packet. Full-size pings detect both. If only smaller packets pass,
the route to that peer gets a lower MTU until large ones pass again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from dray.model import NO_KEY
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.observed import ObservedNetwork
from dray.node.network.core.plan import count_wireguard_bytes
from dray.node.network.core.steps import ENCAPSULATION_BYTES
from dray.node.network.core.table.ruleset import TUNNEL_NAME
from dray.node.network.core.wireguard import describe_tunnel_ports
from dray.node.network.linux.ping import PROBE_BYTES_MIN, probe_path_mtus

__all__ = ["PeerPathMonitor", "describe_low_path_mtu", "read_route_mtus"]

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
        self.unreachable_messages: tuple[str, ...] = ()
        """A sentence for every peer that did not answer in two tests in a row."""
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
        self, peers: Collection[NetworkPeer], key_number: int = NO_KEY
    ) -> list[str]:
        """Return a sentence for each of these peers that does not answer now.

        Raises:
            FailedPrecondition: The process may not ping.
        """
        return [
            _describe_unreachable(peer, key_number)
            for peer, size in (await self._probe_mtus(peers)).items()
            if not size
        ]

    async def probe_peers(
        self, peers: Collection[NetworkPeer], now_s: float, key_number: int = NO_KEY
    ) -> None:
        """Ping living peers; what was found is in `path_mtus_by_subnet` and `unreachable_messages`.

        Raises:
            FailedPrecondition: The process may not ping.
        """
        sizes = await self._probe_mtus(peers)
        silent = tuple(
            _describe_unreachable(peer, key_number) for peer, size in sizes.items() if not size
        )
        self.unreachable_messages = tuple(
            problem for problem in silent if problem in self._last_unreachable_messages
        )
        self._last_unreachable_messages = silent
        self.next_probe_at_s = now_s + (RETRY_INTERVAL_S if silent else PROBE_INTERVAL_S)
        measured = {peer.subnet: size for peer, size in sizes.items() if size >= PROBE_BYTES_MIN}
        known = {**self.path_mtus_by_subnet, **measured}
        self.path_mtus_by_subnet = {
            subnet: size for subnet, size in known.items() if size < self._tunnel_mtu
        }

    def describe_mtu_problems(self, config: NetworkConfig) -> tuple[str, ...]:
        """Return a sentence for each peer that only smaller packets reach."""
        return tuple(
            describe_low_path_mtu(
                peer,
                self.path_mtus_by_subnet[peer.subnet],
                self._tunnel_mtu,
                count_wireguard_bytes(config),
            )
            for peer in config.peers
            if peer.subnet in self.path_mtus_by_subnet
        )

    async def _probe_mtus(self, peers: Collection[NetworkPeer]) -> dict[NetworkPeer, int]:
        """Return the largest packet that comes to each peer and back, bytes; 0: none does."""
        if not self._tunnel_mtu:
            return {}
        by_address = {gateway_address_of(peer.subnet): peer for peer in peers}
        sizes = await probe_path_mtus(by_address, self._tunnel_mtu)
        return {by_address[address]: size for address, size in sizes.items()}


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
    return (
        f"packets of more than {outside} bytes do not reach {peer.address} and back, "
        f"although the interface allows {wanted}: smaller ones are used for it. Set the "
        "MTU of both hosts to what the network between them supports (ip link set … "
        f"mtu {outside})"
    )


def _describe_unreachable(peer: NetworkPeer, key_number: int) -> str:
    return (
        f"{peer.address} does not respond through the tunnel, although gossip reaches it: "
        f"open {describe_tunnel_ports(key_number)} between all nodes"
    )
