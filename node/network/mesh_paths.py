"""Keeps a working WireGuard endpoint for every peer of a mesh pair: direct, or through a relay."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from dray.addresses import HostPort, is_loopback
from dray.clock import Clock
from dray.cluster.mesh import PUBLIC_ADDRESS_LABEL, is_mesh_address
from dray.cluster.ports import PATH_PROBE_PORTS
from dray.daemon.tasks import wait_for_first
from dray.errors import DrayError
from dray.model import NodePaths
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.mesh.routing import render_relay_pause
from dray.node.network.core.mesh.selector import Datagram, PathSelector, list_probed_peers
from dray.node.network.core.wireguard import describe_tunnel_ports, list_key_numbers
from dray.node.network.faults import NetworkFaults
from dray.node.network.linux import wireguard
from dray.node.network.linux.probe_sockets import (
    find_local_hosts,
    open_probe_sockets,
    resolve_hosts,
)
from dray.node.network.wireguard_keys import WireGuardKeys

__all__ = ["MeshPaths"]

READ_INTERVAL_S: Final = 5.0  # between runs of `wg show` while all paths work
RESOLVE_INTERVAL_S: Final = 60.0
RETRY_INTERVAL_S: Final = 5.0
CUT_OFF_FAULT_S: Final = 15.0
NEXT_KEY_WAIT_S: Final = 15.0  # for a new key's paths to become as direct as the old one's
REPORTED_CHANGE_MIN: Final = 0.2  # a round trip is reported again when it changes by this share
REPORTED_CHANGE_MIN_MS: Final = 2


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
