"""Probes the paths to all peers of mesh pairs, and selects their endpoints. Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.addresses import HostPort
from dray.cluster.mesh import is_mesh_address
from dray.cluster.ports import WIREGUARD_PORTS
from dray.model import NO_KEY, EncryptionPhase, NodePaths
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.mesh.layout import (
    derive_relayed_address,
    is_mesh_pair,
    is_relayed_address,
    list_usable_relays,
)
from dray.node.network.core.mesh.paths import PathDecision, PeerPaths, choose_probe_interval_s
from dray.node.network.core.mesh.probes import Probe, decode_probe, encode_probe

__all__ = ["Datagram", "PathSelector", "list_probed_peers"]

_UNROUTED_RANGE: Final = ipaddress.IPv4Network("240.0.0.0/4")  # has the mesh and relayed addresses


@dataclass(frozen=True, slots=True)
class Datagram:
    """A probe to send."""

    destination: HostPort
    data: bytes


def list_probed_peers(config: NetworkConfig) -> list[NetworkPeer]:
    """Return the peers whose endpoints are found by probes."""
    if not config.has_relays or config.sending_key_number == NO_KEY:
        return []
    return [peer for peer in config.peers if is_mesh_pair(config, peer)]


class PathSelector:
    """The paths of one key; another key has other ports, and so other paths.

    Attributes:
        key_number: The key that the tunnel sends with.
        interval_s: The time until `poll` is due again.
        is_settled: Whether every path responded and none changed in the last `poll`.
        local_hosts: This host's own IP addresses, which peers at the same site reach.
        scheduler_hosts: IP addresses from the node's settings, each of which may be a relay's.
    """

    def __init__(self, config: NetworkConfig, derive_secret: Callable[[str], bytes | None]) -> None:
        """`derive_secret` returns the secret that this node shares with a public key."""
        self.key_number = config.sending_key_number
        self.interval_s = choose_probe_interval_s(0)
        self.is_settled = False
        self.local_hosts: Sequence[str] = ()
        self.scheduler_hosts: Sequence[str] = ()
        self._port = WIREGUARD_PORTS[self.key_number % 2]
        self._derive_secret = derive_secret
        self._secrets: dict[str, bytes | None] = {}  # by public key
        self._paths: dict[str, PeerPaths] = {}  # by address, like the following
        self._decisions: dict[str, PathDecision] = {}
        self._public_endpoints: dict[str, HostPort] = {}  # where each relay sees this node
        self.configure(config)

    def configure(self, config: NetworkConfig) -> None:
        """Adopt a configuration with the same sending key."""
        assert config.sending_key_number == self.key_number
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
        self.interval_s, self.is_settled = choose_probe_interval_s(len(self._peers)), False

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

    def poll(
        self, endpoints: Mapping[str, HostPort], now_s: float
    ) -> tuple[dict[str, HostPort], list[Datagram]]:
        """Return the endpoints to change, and the probes to send; endpoints are by public key."""
        own = (HostPort(host, self._port) for host in self.local_hosts)
        offers = tuple(dict.fromkeys((*own, *self._public_endpoints.values())))
        changes, datagrams, self.is_settled = {}, [], True
        for address, (peer, key) in self._peers.items():
            if (secret := self._secrets[key]) is None:
                continue
            paths = self._paths.setdefault(address, PeerPaths(now_s))
            known = [HostPort(host, self._port) for host in self._list_hosts(peer)]
            decision = paths.decide(known, endpoints.get(key), now_s, self.interval_s)
            self._decisions[address] = decision
            if decision.endpoint is not None and decision.endpoint != endpoints.get(key):
                changes[key] = decision.endpoint
            for target in decision.probes:
                told = offers if is_relayed_address(target.host) else ()  # there it is encrypted
                probe = Probe(False, self._config.address, now_s, target, told)
                datagrams.append(Datagram(target, encode_probe(probe, secret)))
            is_doubtful = decision.round_trip_s is None or len(decision.probes) > 1
            self.is_settled &= key not in changes and not (is_doubtful and decision.probes)
        return changes, datagrams

    def _list_hosts(self, peer: NetworkPeer) -> Iterator[str]:
        """Yield where the configuration says that a peer may be reached, the likeliest first."""
        if not peer.is_relay:
            for relay in sorted(self._relays, key=lambda relay: not self._is_working(relay)):
                if host := derive_relayed_address(
                    self._config.range_cidr, relay.subnet, peer.subnet
                ):
                    yield host
        yield from peer.hosts
        if not is_mesh_address(peer.address):
            yield peer.address
        if peer.is_relay:
            yield from self.scheduler_hosts

    def _is_working(self, peer: NetworkPeer) -> bool:
        decision = self._decisions.get(peer.address)
        if decision is None:  # a relay with a fixed endpoint is not probed
            return not is_mesh_pair(self._config, peer)
        return decision.round_trip_s is not None

    def list_test_endpoints(self) -> tuple[int, dict[str, HostPort]]:
        """Return the key that is being tested, and its endpoints by public key.

        Its port has no path through NAT yet, so it begins through a relay.
        """
        state = self._config.encryption
        if state is None or state.phase is not EncryptionPhase.TESTING:
            return NO_KEY, {}
        endpoints = {}
        for address, decision in self._decisions.items():
            peer = self._peers[address][0]
            key = dict(peer.public_keys).get(state.next_key_number)
            if key and decision.endpoint and (peer.is_relay or not self._config.is_relay):
                is_usable = peer.is_relay or decision.is_relayed
                host = decision.endpoint.host if is_usable else next(self._list_hosts(peer), "")
                if host:
                    endpoints[key] = HostPort(host, WIREGUARD_PORTS[state.next_key_number % 2])
        return state.next_key_number, endpoints

    def is_cut_off(self) -> bool:
        """Return whether this node needs relays, and none responds."""
        return bool(self._relays) and not any(map(self._is_working, self._relays))

    def summarize(self) -> NodePaths:
        """Count the paths that respond."""
        working = [path for path in self._decisions.values() if path.round_trip_s is not None]
        relayed = sum(path.is_relayed for path in working)
        longest_s = max((path.round_trip_s or 0.0 for path in working), default=0.0)
        return NodePaths(len(working) - relayed, relayed, round(longest_s * 1000))
