"""Keeps a working WireGuard endpoint for every peer of a mesh pair: direct, or through a relay."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

from dray.addresses import HostPort, is_loopback
from dray.clock import Clock
from dray.cluster.mesh import PUBLIC_ADDRESS_LABEL, is_mesh_address
from dray.cluster.ports import PATH_PROBE_PORTS
from dray.daemon.tasks import wait_for_first
from dray.errors import DrayError, FailedPrecondition
from dray.model import NodePaths
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.mesh.routing import render_relay_pause
from dray.node.network.core.mesh.selector import Datagram, PathSelector, list_probed_peers
from dray.node.network.core.wireguard import describe_tunnel_ports, list_key_numbers
from dray.node.network.faults import NetworkFaults
from dray.node.network.linux import wireguard
from dray.node.network.wireguard_keys import WireGuardKeys

READ_INTERVAL_S: Final = 5.0  # between runs of `wg show` while all paths work
RESOLVE_INTERVAL_S: Final = 60.0
RETRY_INTERVAL_S: Final = 5.0
CUT_OFF_FAULT_S: Final = 15.0
NEXT_KEY_WAIT_S: Final = 15.0  # for a new key's paths to become as direct as the old one's
REPORTED_CHANGE_MIN: Final = 0.2  # a round trip is reported again when it changes by this share
REPORTED_CHANGE_MIN_MS: Final = 2

_DATAGRAMS_PER_READ_MAX: Final = 256
_DATAGRAM_BYTES_MAX: Final = 512
_IP_PKTINFO: Final = 8  # linux/in.h
_ANY_IPV6_HOST: Final = "2001:db8::1"  # selects the default route; nothing is sent to it


class MeshPaths:
    """Runs a `PathSelector` for each key while the cluster has nodes with a mesh address.

    Attributes:
        summary: This node's paths; None: it has no mesh address.
    """

    def __init__(self, keys: WireGuardKeys, faults: NetworkFaults, clock: Clock) -> None:
        """Probe nothing until `configure`."""
        self.summary: NodePaths | None = None
        self._keys, self._faults, self._clock = keys, faults, clock
        self._config: NetworkConfig | None = None
        self._selectors: dict[int, PathSelector] = {}  # by the parity of the key, as interfaces
        self._is_needed = (asyncio.Event(), asyncio.Event())
        self._connected_s = self._new_key_s = clock.monotonic_s()
        self._scheduler_hosts: Sequence[str] = ()

    def configure(self, config: NetworkConfig) -> None:
        """Adopt a configuration that the WireGuard interfaces have."""
        if config == self._config:
            return
        self._config, before = config, self._selectors
        if not before:
            self._connected_s = self._clock.monotonic_s()
        self._selectors = {}
        for number in list_key_numbers(config.encryption) if list_probed_peers(config) else ():
            selector = before.get(number % 2)
            if selector is None or selector.key_number != number:
                selector = PathSelector(number, config, partial(self._keys.derive_secret, number))
                self._new_key_s = self._clock.monotonic_s()
            selector.configure(config)
            self._selectors[number % 2] = selector
            self._is_needed[number % 2].set()
        if not self._selectors:
            self.summary = None
            self._faults.replace_faults("mesh", ())

    def is_next_key_ready(self) -> bool:
        """Return False while a switch to the next key would needlessly move traffic to a relay."""
        counts = {selector.summarize().direct for selector in self._selectors.values()}
        return len(counts) <= 1 or self._clock.monotonic_s() >= self._new_key_s + NEXT_KEY_WAIT_S

    async def run(self, schedulers: Sequence[HostPort]) -> None:
        """Probe until cancelled; `schedulers` are those of the node's settings."""
        async with asyncio.TaskGroup() as group:
            for parity in (0, 1):
                group.create_task(self._run_interface(parity), name="probe-paths")
            while True:
                await wait_for_first(*(event.wait() for event in self._is_needed))
                hosts = await asyncio.to_thread(resolve_hosts, [at.host for at in schedulers])
                self._scheduler_hosts = [host for host in hosts if not is_loopback(host)]
                await self._clock.sleep(RESOLVE_INTERVAL_S)

    async def _run_interface(self, parity: int) -> None:
        def respond(data: bytes, source: HostPort) -> Datagram | None:
            selector = self._selectors.get(parity)
            return selector.receive(data, source, self._clock.monotonic_s()) if selector else None

        while True:
            await self._is_needed[parity].wait()
            try:
                with open_probe_sockets(PATH_PROBE_PORTS[parity], respond) as send:
                    self._faults.replace_faults(f"probes-{parity}", ())
                    while (selector := self._selectors.get(parity)) is not None:
                        await self._run_selector(selector, send)
                    self._is_needed[parity].clear()
            except DrayError as error:
                problem = f"paths to nodes behind NAT cannot be tested: {error}"
                self._faults.replace_faults(f"probes-{parity}", (problem,))
                await self._clock.sleep(RETRY_INTERVAL_S)

    async def _run_selector(self, selector: PathSelector, send: Callable[[Datagram], None]) -> None:
        number, now = selector.key_number, self._clock.monotonic_s
        endpoints, read_s = dict[str, HostPort](), -math.inf
        while self._selectors.get(number % 2) is selector:
            # An interface may be missing for a moment; `TunnelEncryption` reports and repairs it.
            with contextlib.suppress(DrayError):
                if now() < selector.unsettled_until_s or now() >= read_s + READ_INTERVAL_S:
                    endpoints = await asyncio.to_thread(wireguard.read_endpoints, number)
                    selector.scheduler_hosts, read_s = self._scheduler_hosts, now()
                    selector.local_hosts = find_local_hosts(self._scheduler_hosts)
                actions = selector.poll(endpoints, now())
                for datagram in actions.probes:
                    send(datagram)
                self._report(selector)
                if actions.paused_hosts:
                    pause = render_relay_pause(actions.paused_hosts, number)
                    await asyncio.to_thread(wireguard.write_guard_table, pause)
                if actions.endpoints:
                    await asyncio.to_thread(wireguard.set_endpoints, number, actions.endpoints)
            await self._clock.sleep(selector.interval_s)

    def _report(self, selector: PathSelector) -> None:
        config, now_s, problems = self._config, self._clock.monotonic_s(), []
        assert config is not None
        if not self._selectors or selector.key_number != config.sending_key_number:
            return
        if not selector.is_cut_off():
            self._connected_s = now_s
        elif now_s - self._connected_s >= CUT_OFF_FAULT_S:
            problems.append(
                f"no manager responds on {describe_tunnel_ports(selector.key_number)}: open them "
                "on the managers; if a manager has a private address, run `dray node label "
                f"MANAGER {PUBLIC_ADDRESS_LABEL}=ADDRESS`"
            )
        self._faults.replace_faults("mesh", problems)
        if is_mesh_address(config.address):
            new = selector.summarize()
            self.summary = self.summary if _is_similar(self.summary, new) else new


def _is_similar(old: NodePaths | None, new: NodePaths) -> bool:
    if old is None or (old.direct, old.relayed) != (new.direct, new.relayed):
        return False
    change_ms = abs(new.round_trip_ms - old.round_trip_ms)
    return change_ms <= max(REPORTED_CHANGE_MIN_MS, REPORTED_CHANGE_MIN * old.round_trip_ms)


@contextlib.contextmanager
def open_probe_sockets(
    port: int,
    respond: Callable[[bytes, HostPort], Datagram | None],
) -> Iterator[Callable[[Datagram], None]]:
    """Pass each datagram to `respond` and send its reply; yield a function that sends.

    Raises:
        FailedPrecondition: The port is in use.
    """
    loop, sockets = asyncio.get_running_loop(), dict[bool, socket.socket]()

    def send(datagram: Datagram) -> None:
        destination = datagram.destination
        with contextlib.suppress(OSError, KeyError):  # no route, or no IPv6
            sockets[":" in destination.host].sendto(
                datagram.data, (destination.host, destination.port)
            )

    with contextlib.ExitStack() as stack:
        try:
            sockets[False] = stack.enter_context(_open_socket(socket.AF_INET, port))
        except OSError as error:
            raise FailedPrecondition(
                f"cannot use UDP port {port}: {error.strerror}",
                hint=f"`ss -ulnp sport = {port}` shows what has it",
            ) from error
        with contextlib.suppress(OSError):  # IPv6 is disabled
            sockets[True] = stack.enter_context(_open_socket(socket.AF_INET6, port))
        for opened in sockets.values():
            loop.add_reader(opened, _receive, opened, respond)
            stack.callback(loop.remove_reader, opened)
        yield send


def _open_socket(family: socket.AddressFamily, port: int) -> socket.socket:
    with contextlib.ExitStack() as cleanup:
        opened = cleanup.enter_context(
            socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        )
        if family is socket.AF_INET6:
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            opened.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        opened.bind(("", port))
        cleanup.pop_all()
        return opened


def _receive(opened: socket.socket, respond: Callable[[bytes, HostPort], Datagram | None]) -> None:
    for _ in range(_DATAGRAMS_PER_READ_MAX):
        try:
            data, control, _, source = opened.recvmsg(_DATAGRAM_BYTES_MAX, socket.CMSG_SPACE(20))
        except OSError:  # no datagram is waiting
            return
        if (reply := respond(data, HostPort(source[0], source[1]))) is not None:
            # From the address that was called, as WireGuard does, but by any interface.
            is_ipv6 = opened.family is socket.AF_INET6
            control = [
                (level, kind, info[:16] + bytes(4) if is_ipv6 else bytes(4) + info[4:])
                for level, kind, info in control
            ]
            with contextlib.suppress(OSError):  # UDP may lose a datagram
                opened.sendmsg([reply.data], control, 0, source)


def find_local_hosts(destinations: Iterable[str]) -> list[str]:
    """Return this host's source addresses towards IP addresses, and its IPv6 default one."""
    sources = []
    for host in (*destinations, _ANY_IPV6_HOST):
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        # No route, or no IPv6.
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 1))
            sources.append(probe.getsockname()[0])
    return list(dict.fromkeys(sources))


def resolve_hosts(hosts: Iterable[str]) -> list[str]:
    """Return the IP addresses of names or addresses, as far as they resolve. Blocks."""
    addresses = []
    for host in hosts:
        with contextlib.suppress(OSError, UnicodeError):  # the name does not resolve now
            entries = socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
            addresses += [str(entry[4][0]) for entry in entries]
    return list(dict.fromkeys(addresses))
