"""Probes the paths to all peers of mesh pairs, and selects their endpoints. Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from dray.addresses import HostPort
from dray.cluster.ports import WIREGUARD_PORTS
from dray.model import NO_KEY, NodePaths
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.mesh.layout import (
    is_mesh_pair,
    is_relayed_address,
    list_peer_hosts,
    list_usable_relays,
)
from dray.node.network.core.mesh.paths import PathDecision, PeerPaths, choose_probe_interval_s
from dray.node.network.core.mesh.probes import Probe, decode_probe, encode_probe

__all__ = ["Datagram", "PathActions", "PathSelector", "list_probed_peers"]

SETTLE_S: Final = 3.0
_UNROUTED_RANGE: Final = ipaddress.IPv4Network("240.0.0.0/4")  # has the mesh and relayed addresses


@dataclass(frozen=True, slots=True)
class Datagram:
    """A probe to send."""

    destination: HostPort
    data: bytes


@dataclass(slots=True)
class PathActions:
    """What a poll asks for.

    Attributes:
        endpoints: The endpoints to change, by public key.
        probes: The probes to send.
        paused_hosts: Relayed addresses whose packets are to be dropped for a moment. Under load,
            packets on their way through a relay keep pulling both ends back to it.
    """

    endpoints: dict[str, HostPort] = field(default_factory=dict)
    probes: list[Datagram] = field(default_factory=list)
    paused_hosts: list[str] = field(default_factory=list)


def list_probed_peers(config: NetworkConfig) -> list[NetworkPeer]:
    """Return the peers whose endpoints are found by probes."""
    if not config.has_relays or config.sending_key_number == NO_KEY:
        return []
    return [peer for peer in config.peers if is_mesh_pair(config, peer)]


class PathSelector:
    """The paths of one key; another key has other ports, and so other paths.

    Attributes:
        key_number: The key.
        interval_s: The time until `poll` is due again.
        unsettled_until_s: Until then WireGuard's endpoints may change, and must be read anew.
        local_hosts: This host's own IP addresses, which peers at the same site reach.
        scheduler_hosts: IP addresses from the node's settings, each of which may be a relay's.
    """

    def __init__(
        self, key_number: int, config: NetworkConfig, derive_secret: Callable[[str], bytes | None]
    ) -> None:
        """`derive_secret` returns the secret that this node shares with a public key."""
        self.key_number = key_number
        self.interval_s = choose_probe_interval_s(0)
        self.unsettled_until_s = 0.0
        self.local_hosts: Sequence[str] = ()
        self.scheduler_hosts: Sequence[str] = ()
        self._port = WIREGUARD_PORTS[self.key_number % 2]
        self._polled_s = 0.0
        self._derive_secret = derive_secret
        self._secrets: dict[str, bytes | None] = {}  # by public key
        self._paths: dict[str, PeerPaths] = {}  # by address, like the following
        self._decisions: dict[str, PathDecision] = {}
        self._public_endpoints: dict[str, HostPort] = {}  # where each relay sees this node
        self.configure(config)

    def configure(self, config: NetworkConfig) -> None:
        """Adopt a configuration that has this key."""
        self._config, self._relays = config, list_usable_relays(config)
        self._peers = {
            peer.address: (peer, key)
            for peer in list_probed_peers(config)
            if (key := dict(peer.public_keys).get(self.key_number))
        }
        self._secrets = {
            key: self._secrets.get(key) or self._derive_secret(key)
            for _, key in self._peers.values()
        }
        for by_address in (self._paths, self._decisions, self._public_endpoints):
            for address in by_address.keys() - self._peers.keys():
                del by_address[address]
        self.interval_s = choose_probe_interval_s(len(self._peers))

    def _get_secret(self, address: str) -> bytes | None:
        return self._secrets[self._peers[address][1]] if address in self._peers else None

    def receive(self, data: bytes, source: HostPort, now_s: float) -> Datagram | None:
        """Handle a datagram; return the reply if it needs one."""
        probe = decode_probe(data, self._get_secret)
        if probe is None or (secret := self._get_secret(probe.sender)) is None:
            return None
        paths = self._paths.setdefault(probe.sender, PeerPaths(now_s))
        direct = [endpoint for endpoint in probe.endpoints if self._is_direct(endpoint)]
        if probe.is_reply:
            paths.record_reply(probe.target, probe.sent_s, now_s)
            if direct and self._peers[probe.sender][0].is_relay:
                self._public_endpoints[probe.sender] = direct[0]
            return None
        if is_relayed_address(source.host) or self._is_direct(source):
            paths.record_request(source, direct, now_s)
        reply = replace(probe, is_reply=True, sender=self._config.address, endpoints=(source,))
        return Datagram(source, encode_probe(reply, secret))

    def _is_direct(self, endpoint: HostPort) -> bool:
        """Return False for an endpoint that would lead WireGuard into its own tunnel."""
        address, config = ipaddress.ip_address(endpoint.host), self._config
        inside = (config.range_cidr, config.vip_range_cidr, config.range6_cidr)
        networks = (_UNROUTED_RANGE, *map(ipaddress.ip_network, filter(None, inside)))
        is_special = address.is_loopback or address.is_multicast or address.is_link_local
        return bool(endpoint.port) and not is_special and all(address not in n for n in networks)

    def poll(self, endpoints: Mapping[str, HostPort], now_s: float) -> PathActions:
        """Return what to do now, given WireGuard's endpoints by public key."""
        own = (HostPort(host, self._port) for host in self.local_hosts)
        offers = tuple(dict.fromkeys((*own, *self._public_endpoints.values())))
        relays = sorted(self._relays, key=lambda relay: not self._is_working(relay))
        # On an overloaded host polls are late, and so the replies to the last one are old.
        elapsed_s, self._polled_s = now_s - (self._polled_s or now_s), now_s
        actions, interval_s = PathActions(), max(self.interval_s, elapsed_s)
        for address, (peer, key) in self._peers.items():
            if (secret := self._secrets[key]) is None:
                continue
            hosts = list_peer_hosts(self._config, peer, relays)
            hosts += self.scheduler_hosts if peer.is_relay else ()
            known = [HostPort(host, self._port) for host in hosts]
            before, current = self._decisions.get(address), endpoints.get(key)
            paths = self._paths.setdefault(address, PeerPaths(now_s))
            decision = self._decisions[address] = paths.decide(known, current, now_s, interval_s)
            if decision.endpoint is not None and decision.endpoint != current:
                actions.endpoints[key] = decision.endpoint
                is_repeated = before is not None and before.endpoint == decision.endpoint
                is_pulled_back = current is not None and is_relayed_address(current.host)
                if current and is_repeated and is_pulled_back and not decision.is_relayed:
                    actions.paused_hosts.append(current.host)
            for target in decision.probes:
                # Own addresses are sent only through a relay, where they are encrypted.
                offered = offers if is_relayed_address(target.host) else ()
                probe = Probe(False, self._config.address, now_s, target, offered)
                actions.probes.append(Datagram(target, encode_probe(probe, secret)))
            if key in actions.endpoints or decision.is_searching:
                self.unsettled_until_s = now_s + SETTLE_S
        return actions

    def _is_working(self, peer: NetworkPeer) -> bool:
        decision = self._decisions.get(peer.address)
        if decision is None:  # a relay with a fixed endpoint is not probed
            return not is_mesh_pair(self._config, peer)
        return decision.round_trip_s is not None

    def is_cut_off(self) -> bool:
        """Return whether this node needs relays, and none responds."""
        return bool(self._relays) and not any(map(self._is_working, self._relays))

    def summarize(self) -> NodePaths:
        """Count the paths that respond."""
        working = [path for path in self._decisions.values() if path.round_trip_s is not None]
        relayed = sum(path.is_relayed for path in working)
        longest_s = max((path.round_trip_s or 0.0 for path in working), default=0.0)
        return NodePaths(len(working) - relayed, relayed, round(longest_s * 1000))
