"""Probes the paths to all peers of mesh pairs, and selects their endpoints. Pure."""

from __future__ import annotations

import ipaddress
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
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
from dray.node.network.core.mesh.probes import Probe, decode_probe, encode_probe

SETTLE_S: Final = 3.0
_UNROUTED_RANGE: Final = ipaddress.IPv4Network("240.0.0.0/4")  # has the mesh and relayed addresses

PROBE_INTERVAL_MIN_S: Final = 0.5
PROBES_PER_SECOND_MAX: Final = 100.0  # of one node, while all paths work
SLOW_INTERVAL_S: Final = 5.0  # for direct endpoints that do not respond, and for silent peers
SILENT_PEER_S: Final = 60.0
# In probe intervals: one missing reply makes it test the other paths, two make it leave.
DOUBTFUL_INTERVALS: Final = 1.5
BROKEN_INTERVALS: Final = 2.5
STEADY_REPLIES: Final = 3
CALLERS_MAX: Final = 3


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


# ---- paths ---------------------------------------------------------------------------------------
# Chooses the WireGuard endpoint of one peer from the replies to probes. Pure. WireGuard itself
# follows the source of the last packet that it received. That endpoint stays while it responds,
# unless it is relayed and a direct one responds steadily. If nothing responds, nothing changes: the
# peer's daemon may be restarting while its kernel carries the traffic.


def choose_probe_interval_s(peer_count: int) -> float:
    """Return the time between two probes of the path in use."""
    return max(PROBE_INTERVAL_MIN_S, peer_count / PROBES_PER_SECOND_MAX)


@dataclass(frozen=True, slots=True)
class PathDecision:
    """What to do for one peer now.

    Attributes:
        endpoint: What WireGuard's endpoint should be; None: none is known.
        probes: The endpoints to probe.
        round_trip_s: Of `endpoint`; None: it does not respond.
        is_searching: The endpoint has missed a probe, but the peer was heard recently.
    """

    endpoint: HostPort | None
    probes: tuple[HostPort, ...]
    round_trip_s: float | None
    is_searching: bool

    @property
    def is_relayed(self) -> bool:
        """Whether the endpoint is reached through a relay."""
        return self.endpoint is not None and is_relayed_address(self.endpoint.host)


@dataclass(slots=True)
class _Path:
    added_s: float
    probed_s: float = -math.inf
    confirmed_s: float = -math.inf  # when the newest probe that got a reply was sent
    replied_s: float = -math.inf
    round_trip_s: float = 0.0
    steady_replies: int = 0


class PeerPaths:
    """The candidate endpoints of one peer. Times are by the monotonic clock."""

    def __init__(self, now_s: float) -> None:
        self._paths: dict[HostPort, _Path] = {}
        self._offered: tuple[HostPort, ...] = ()
        self._callers: deque[HostPort] = deque(maxlen=CALLERS_MAX)
        self._heard_s = now_s

    def record_request(self, source: HostPort, offered: Iterable[HostPort], now_s: float) -> None:
        """Learn from a probe of the peer where it may be reached."""
        self._heard_s = now_s
        if is_relayed_address(source.host):
            self._offered = tuple(offered)
        elif source not in self._callers:
            self._callers.append(source)

    def record_reply(self, target: HostPort, sent_s: float, now_s: float) -> None:
        """Note the reply to a probe; a repeated or overtaken one is ignored."""
        path = self._paths.get(target)
        if path is None or not path.confirmed_s < sent_s <= now_s:
            return
        sample_s = now_s - sent_s
        # A busy daemon only ever adds to a sample, so a lower one counts at once.
        smoothed_s = min(sample_s, 0.875 * path.round_trip_s + 0.125 * sample_s)
        path.round_trip_s = smoothed_s if path.steady_replies else sample_s
        path.steady_replies += 1
        path.confirmed_s, path.replied_s, self._heard_s = sent_s, now_s, now_s

    def decide(
        self, known: Sequence[HostPort], current: HostPort | None, now_s: float, interval_s: float
    ) -> PathDecision:
        """Return the next step; call it once per `interval_s`.

        Args:
            known: The endpoints that follow from the configuration, the likeliest first.
            current: WireGuard's endpoint; None: it has none.
            interval_s: See `choose_probe_interval_s`.
        """
        roamed = (current,) if current and not is_relayed_address(current.host) else ()
        self._paths = {
            endpoint: self._paths.get(endpoint) or _Path(now_s)
            for endpoint in (*known, *self._offered, *self._callers, *roamed)
        }
        since_s = now_s - BROKEN_INTERVALS * interval_s
        working = {at: path for at, path in self._paths.items() if path.replied_s >= since_s}
        responsive = {
            at for at in working if now_s - working[at].replied_s <= DOUBTFUL_INTERVALS * interval_s
        }
        for endpoint in self._paths.keys() - responsive:
            self._paths[endpoint].steady_replies = 0
        chosen = self._choose(current, working, since_s) or next(iter(known), None)
        probes = tuple(self._list_probes(chosen, responsive, now_s))
        for endpoint in probes:
            self._paths[endpoint].probed_s = now_s
        round_trip_s = working[chosen].round_trip_s if chosen in working else None
        is_searching = chosen not in responsive and now_s - self._heard_s < SILENT_PEER_S
        return PathDecision(chosen, probes, round_trip_s, is_searching)

    def _choose(
        self, current: HostPort | None, working: dict[HostPort, _Path], since_s: float
    ) -> HostPort | None:
        ranked = sorted(
            working, key=lambda at: (is_relayed_address(at.host), working[at].round_trip_s)
        )
        path = self._paths.get(current) if current else None
        if current is None or path is None or max(path.replied_s, path.added_s) < since_s:
            return next(iter(ranked), current)
        if not is_relayed_address(current.host):
            return current
        direct = (at for at in ranked if not is_relayed_address(at.host))
        return next((at for at in direct if working[at].steady_replies >= STEADY_REPLIES), current)

    def _list_probes(
        self, chosen: HostPort | None, responsive: set[HostPort], now_s: float
    ) -> Iterable[HostPort]:
        for endpoint, path in self._paths.items():
            is_due = now_s - path.probed_s >= SLOW_INTERVAL_S
            if chosen is None or chosen not in responsive:
                is_probed = is_due or now_s - self._heard_s < SILENT_PEER_S
            elif is_relayed_address(chosen.host) and not is_relayed_address(endpoint.host):
                is_probed = is_due or now_s - path.replied_s < SLOW_INTERVAL_S
            else:
                is_probed = endpoint == chosen
            if is_probed:
                yield endpoint
