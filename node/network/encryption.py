"""Keeps the host's WireGuard interfaces in the state that the leader asks for, and reports it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.mesh import is_mesh_address
from dray.cluster.node_messages import EncryptionReport
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import NO_KEY, EncryptionPhase, NetworkEncryption, WireGuardKey
from dray.node.interfaces import NetworkConfig, NetworkPeer, PublicKeys
from dray.node.network.core.mesh.selector import list_probed_peers
from dray.node.network.core.observed import read_underlay_mtu
from dray.node.network.core.wireguard import list_key_numbers, plan_wireguard, render_guard_table
from dray.node.network.faults import NetworkFaults
from dray.node.network.key_test import find_change_problem
from dray.node.network.linux import wireguard
from dray.node.network.mesh_paths import MeshPaths
from dray.node.network.wireguard_keys import WireGuardKeys
from dray.node.network.worker import SerialThreadWorker

__all__ = ["TunnelEncryption"]

LOGGED_REPAIRS_MAX: Final = 8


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
