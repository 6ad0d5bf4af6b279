"""Keeps the host's WireGuard interfaces in the state that the leader asks for, and reports it."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.mesh import is_mesh_address
from dray.cluster.node_messages import EncryptionReport
from dray.cluster.ports import TUNNEL_PORT
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition
from dray.model import NO_KEY, EncryptionPhase, NetworkEncryption, WireGuardKey
from dray.node.core.icmp import PACKET_BYTES_MIN
from dray.node.interfaces import NetworkConfig, NetworkPeer, PublicKeys
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.mesh.layout import limit_mtu
from dray.node.network.core.mesh.selector import list_probed_peers
from dray.node.network.core.observed import read_underlay_mtu
from dray.node.network.core.routing_rules import PLAIN_PROBE_MARK
from dray.node.network.core.steps import ENCAPSULATION_BYTES
from dray.node.network.core.tunnel_probe import encapsulate_ping
from dray.node.network.core.wireguard import (
    WIREGUARD_BYTES,
    describe_tunnel_ports,
    get_interface_name,
    list_key_numbers,
    plan_wireguard,
    render_guard_table,
)
from dray.node.network.faults import NetworkFaults
from dray.node.network.linux import wireguard
from dray.node.network.linux.ping import PING_ATTEMPTS, open_pinger
from dray.node.network.mesh_paths import MeshPaths
from dray.node.network.wireguard_keys import WireGuardKeys
from dray.node.network.worker import SerialThreadWorker

LOGGED_REPAIRS_MAX: Final = 8

_OVERHEAD_BYTES: Final = ENCAPSULATION_BYTES + WIREGUARD_BYTES
_SMALL_BYTES: Final = PACKET_BYTES_MIN + 4  # differs from the size of an ordinary ping
_SEND_BUFFER_BYTES: Final = 4 * 1024 * 1024  # for two pings to each of 1,000 peers
_SO_SNDBUFFORCE: Final = 32  # asm-generic/socket.h


class TunnelEncryption:
    """The encryption of this node's tunnel. Its failures do not hold up other repairs."""

    def __init__(
        self,
        directory: Path,
        worker: SerialThreadWorker,
        faults: NetworkFaults,
        clock: Clock,
        log: Logger,
    ) -> None:
        """Change nothing yet; `directory` holds the private keys."""
        self._keys = WireGuardKeys(directory, log)
        self.paths = MeshPaths(self._keys, faults, clock)
        self.was_applied = asyncio.Event()  # at least once, with or without success
        self._key_lock = threading.Lock()
        self._apply_lock = asyncio.Lock()
        self._worker = worker
        self._faults = faults
        self._log = log
        self._wanted_config: NetworkConfig | None = None
        self._config: NetworkConfig | None = None  # the last one that was applied
        self._tested_config: NetworkConfig | None = None  # the last one whose next key passed
        self._public_keys: PublicKeys = ()
        self._reported_keys: tuple[WireGuardKey, ...] = ()
        self._announced_numbers: list[int] = []  # ahead of the configuration that uses them
        self._setup_problem = ""
        self._underlay_mtu = 0
        self._written_guard = ("", "")  # the transaction, and how nft listed its result

    async def ensure_keys(self, state: NetworkEncryption | None) -> PublicKeys:
        """Return the public keys that a state needs, creating missing ones."""
        numbers = self._announced_numbers = list_key_numbers(state)
        if numbers != [number for number, _ in self._public_keys]:
            # Not on the worker, which may be busy: the leader's leases queue behind this call.
            self._public_keys = await asyncio.to_thread(self._ensure_keys, numbers)
        return self._public_keys

    def _ensure_keys(self, numbers: Collection[int]) -> PublicKeys:
        with self._key_lock:
            return self._keys.ensure_keys(numbers)

    async def ensure(self, config: NetworkConfig) -> None:
        """Apply a configuration, or repair it. A failure is reported, and nothing is sent plain."""
        self._wanted_config = config
        await self.repair()

    async def repair(self) -> None:
        """Apply the newest configuration."""
        async with self._apply_lock:
            if self._wanted_config is not None:
                await self._ensure(self._wanted_config)

    async def _ensure(self, config: NetworkConfig) -> None:
        try:
            await self._worker.run(self._apply, config)
        except DrayError as error:
            self._setup_problem = str(error)
        else:
            self._setup_problem = ""
        self._config = config
        self.paths.configure(config)
        self.was_applied.set()
        is_sending = config.sending_key_number != NO_KEY
        next_number = config.encryption.next_key_number if config.encryption else NO_KEY
        if is_mesh_address(config.address) and next_number == NO_KEY:
            self._setup_problem = "a node behind NAT or with an IPv6 address needs WireGuard"
        message = f"traffic to other nodes cannot be encrypted: {self._setup_problem}"
        self._faults.replace_faults(
            "encryption", (message,) if self._setup_problem and is_sending else ()
        )

    def _apply(self, config: NetworkConfig) -> None:
        numbers = list_key_numbers(config.encryption)
        if numbers:
            try:
                self._ensure_guard_table(config)
            finally:  # its guard route works without the table
                self._ensure_interfaces(config)
        elif self._keys.has_keys():
            wireguard.remove_wireguard()
        with self._key_lock:
            self._keys.delete_keys(kept={*numbers, *self._announced_numbers})

    def _ensure_guard_table(self, config: NetworkConfig) -> None:
        guard, with_probes = render_guard_table(config), bool(list_probed_peers(config))
        if (guard, wireguard.list_guard_table(with_probes=with_probes)) != self._written_guard:
            wireguard.write_guard_table(guard)
            self._written_guard = (guard, wireguard.list_guard_table(with_probes=with_probes))

    def _ensure_interfaces(self, config: NetworkConfig) -> None:
        observed = wireguard.read_state()
        self._underlay_mtu = read_underlay_mtu(config.address, observed.links)
        steps = plan_wireguard(config, observed, self._underlay_mtu)
        for step in steps[:LOGGED_REPAIRS_MAX]:
            self._log.info("repairing network", reason=step.problem)
        wireguard.apply_steps(steps, self._keys.get_private_key)
        wireguard.tune_tunnel()

    async def build_report(
        self, list_alive_peers: Callable[[], Collection[NetworkPeer]]
    ) -> EncryptionReport | None:
        """Return the step that was applied, after testing its key if due; None: there is none."""
        config = self._config
        if config is None or (state := config.encryption) is None:
            return None
        is_testing = state.phase is EncryptionPhase.TESTING and config != self._tested_config
        keys = tuple(WireGuardKey(*key) for key in config.public_keys)
        report = EncryptionReport(state.step, self._setup_problem, "", keys, self.paths.summary)
        if self._setup_problem or not is_testing:
            return report
        # The leader must deliver the keys before paths can be found with them.
        is_new, self._reported_keys = keys != self._reported_keys, keys
        if config.has_relays and (is_new or not self.paths.is_next_key_ready()):
            return replace(report, test_problem="it is looking for direct paths")
        try:
            problem = await find_change_problem(config, list_alive_peers(), self._underlay_mtu)
        except DrayError as error:
            problem = str(error)
        self._tested_config = None if problem else config
        return replace(report, test_problem=problem)


# ---- key test ------------------------------------------------------------------------------------
# Tests a key before any container's traffic depends on it. A full-size ping goes to each peer the
# way that the tunnel's packets will: through the key's interface, the peer's firewall and its VXLAN
# device. The reply returns through the tunnel in use. Every node tests its own direction.


async def find_change_problem(
    config: NetworkConfig, peers: Collection[NetworkPeer], underlay_mtu: int
) -> str:
    """Return why traffic would not reach all these peers after the change; empty: it would.

    Raises:
        FailedPrecondition: The test cannot be made.
    """
    state = config.encryption
    assert state is not None
    number = state.next_key_number
    if number != NO_KEY and (
        keyless := [peer for peer in peers if number not in dict(peer.public_keys)]
    ):
        return f"it has not received the key of {_name_peers(keyless)}"
    plain = set(config.list_plain_peers(state.next_plain_zones))
    groups: dict[tuple[int, int], list[NetworkPeer]] = {}
    for peer in peers:
        size = limit_mtu(config, peer, underlay_mtu - _OVERHEAD_BYTES)
        groups.setdefault((NO_KEY if peer in plain else number, size), []).append(peer)
    for (key_number, size), group in groups.items():
        if problem := await _find_key_problem(config, key_number, group, size):
            return problem
    return ""


async def _find_key_problem(
    config: NetworkConfig, key_number: int, peers: Collection[NetworkPeer], full_bytes: int
) -> str:
    underlay_mtu = full_bytes + _OVERHEAD_BYTES
    by_gateway = {gateway_address_of(peer.subnet): peer for peer in peers}
    with _open_socket(config.address, key_number) as sender, open_pinger() as pinger:

        def send(request: bytes, gateway: str) -> None:
            peer = by_gateway[gateway]
            datagram = encapsulate_ping(request, config.subnet, peer.subnet)
            sender.sendto(datagram, (peer.address, TUNNEL_PORT))

        def list_silent(size: int) -> list[str]:
            return [gateway for gateway in by_gateway if size not in pinger.replied_sizes(gateway)]

        for _ in range(PING_ATTEMPTS):
            if not (silent := list_silent(full_bytes)):
                break
            # An ordinary ping first, or a stateful firewall here would drop the replies.
            await pinger.ping_and_wait(dict.fromkeys(silent, (PACKET_BYTES_MIN,)), PACKET_BYTES_MIN)
            sizes = dict.fromkeys(silent, (_SMALL_BYTES, full_bytes))
            await pinger.ping_and_wait(sizes, full_bytes, send=send)
        failed, ports = set(list_silent(full_bytes)), describe_tunnel_ports(key_number)
        for size, problem in (
            (PACKET_BYTES_MIN, "{} does not respond through the tunnel that is in use"),
            (_SMALL_BYTES, f"it cannot reach {{}}: open {ports} on both, and between them"),
            (
                full_bytes,
                f"packets of {underlay_mtu} bytes do not reach {{}}: set the MTU of both hosts to "
                "what the network between them supports (ip link set … mtu …)",
            ),
        ):
            if silent := [gateway for gateway in list_silent(size) if gateway in failed]:
                return problem.format(_name_peers([by_gateway[gateway] for gateway in silent]))
    return ""


def _name_peers(peers: Sequence[NetworkPeer]) -> str:
    more = f" and {len(peers) - 1} more" if len(peers) > 1 else ""
    return f"{peers[0].address}{more}"


def _open_socket(address: str, key_number: int) -> socket.socket:
    """Return a UDP socket that sends with a key, whichever one the tunnel uses."""
    sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        if key_number == NO_KEY:
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, PLAIN_PROBE_MARK)
        else:
            name = get_interface_name(key_number).encode()
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, name)
        sender.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SEND_BUFFER_BYTES)
        sender.bind((address, 0))
    except OSError as error:
        sender.close()
        raise FailedPrecondition(f"cannot send a test packet: {error.strerror}") from error
    return sender
