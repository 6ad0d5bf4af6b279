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
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import NO_KEY, NodePaths
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.mesh.selector import Datagram, PathSelector, list_probed_peers
from dray.node.network.core.wireguard import describe_tunnel_ports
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
REPORTED_CHANGE_MIN: Final = 0.2  # a round trip is reported again when it changes by this share
REPORTED_CHANGE_MIN_MS: Final = 2


class MeshPaths:
    """Runs a `PathSelector` while the cluster has nodes with a mesh address.

    Attributes:
        summary: This node's paths; None: it has no mesh address.
    """

    def __init__(
        self, keys: WireGuardKeys, faults: NetworkFaults, clock: Clock, log: Logger
    ) -> None:
        """Probe nothing until `configure`."""
        self.summary: NodePaths | None = None
        self._keys, self._faults, self._clock, self._log = keys, faults, clock, log
        self._config: NetworkConfig | None = None
        self._selector: PathSelector | None = None
        self._is_needed = asyncio.Event()
        self._endpoints: dict[str, HostPort] = {}  # of the sending interface, by public key
        self._read_s = -math.inf
        self._connected_s = clock.monotonic_s()
        self._scheduler_hosts: Sequence[str] = ()

    def configure(self, config: NetworkConfig) -> None:
        """Adopt a configuration that the WireGuard interfaces have."""
        if config == self._config:
            return
        self._config, number = config, config.sending_key_number
        if not list_probed_peers(config):
            self._selector = self.summary = None
            self._is_needed.clear()
            self._faults.replace_faults("mesh", ())
            return
        if self._selector is None or self._selector.key_number != number:
            self._selector = PathSelector(config, partial(self._keys.derive_secret, number))
        self._selector.configure(config)
        self._is_needed.set()

    async def run(self, schedulers: Sequence[HostPort]) -> None:
        """Probe until cancelled; `schedulers` are those of the node's settings."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._resolve_schedulers(schedulers), name="resolve-relays")
            while True:
                await self._is_needed.wait()
                try:
                    with open_probe_sockets(self._respond) as send:
                        await self._probe(send)
                except DrayError as error:
                    self._faults.replace_faults("mesh", (f"paths cannot be tested: {error}",))
                    await self._clock.sleep(RETRY_INTERVAL_S)

    async def _resolve_schedulers(self, schedulers: Sequence[HostPort]) -> None:
        while True:
            await self._is_needed.wait()
            hosts = await asyncio.to_thread(resolve_hosts, [at.host for at in schedulers])
            self._scheduler_hosts = [host for host in hosts if not is_loopback(host)]
            await self._clock.sleep(RESOLVE_INTERVAL_S)

    def _respond(self, data: bytes, source: HostPort) -> Datagram | None:
        if self._selector is None:
            return None
        return self._selector.receive(data, source, self._clock.monotonic_s())

    async def _probe(self, send: Callable[[Datagram], None]) -> None:
        while (selector := self._selector) is not None:
            # An interface may be missing for a moment; `TunnelEncryption` reports and repairs it.
            with contextlib.suppress(DrayError):
                await self._poll(selector, send)
            await self._clock.sleep(selector.interval_s)

    async def _poll(self, selector: PathSelector, send: Callable[[Datagram], None]) -> None:
        config = self._config
        assert config is not None
        if not selector.is_settled or self._clock.monotonic_s() >= self._read_s + READ_INTERVAL_S:
            self._endpoints = await asyncio.to_thread(wireguard.read_endpoints, selector.key_number)
            self._read_s = self._clock.monotonic_s()
            selector.scheduler_hosts = self._scheduler_hosts
            selector.local_hosts = find_local_hosts(self._scheduler_hosts)
        changes, datagrams = selector.poll(self._endpoints, self._clock.monotonic_s())
        for datagram in datagrams:
            send(datagram)
        if selector is self._selector:
            self._report(config, selector)
        if changes:
            await asyncio.to_thread(wireguard.set_endpoints, selector.key_number, changes)
            self._log.debug("paths changed", reason=" ".join(map(str, changes.values())))
        number, wanted = selector.list_test_endpoints()
        if number != NO_KEY and wanted:
            actual = await asyncio.to_thread(wireguard.read_endpoints, number)
            if changes := {key: at for key, at in wanted.items() if actual.get(key) != at}:
                await asyncio.to_thread(wireguard.set_endpoints, number, changes)

    def _report(self, config: NetworkConfig, selector: PathSelector) -> None:
        now_s, problems = self._clock.monotonic_s(), []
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
