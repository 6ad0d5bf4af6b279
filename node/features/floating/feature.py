"""Keeps the node in the elections for the floating addresses, also without a leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.clock import sleep_in_step
from dray.convert import from_bytes, to_bytes
from dray.daemon.failures import log_failure
from dray.errors import DrayError, FailedPrecondition
from dray.node.core.site_reachability import has_lost_all_sites
from dray.node.daemon.node import Feature, Node
from dray.node.network.core.table.return_path import derive_zone
from dray.node.session.relays import Relay
from dray.node.session.reports import SendToLeader
from dray.node.system.files import read_file
from dray.node.system.signals import ChangeSignal
from dray.utils.atomic_files import write_file
from dray.views import EntryConfig, FloatingAddress, FloatingConfig, FloatingProblem, FloatingReport

if TYPE_CHECKING:
    from dray.node.network.floating.core import Candidacy
    from dray.node.network.floating.keeper import AddressState

POLL_INTERVAL_S: Final = 0.5
RUN_DIRECTORY: Final = "floating"
CONFIG_FILE: Final = "floating.pb"


def declare_floating(node: Node, is_serving: Callable[[], bool | None]) -> Feature:
    """Return what the feature contributes; `is_serving` returns None until that is known."""
    addresses = FloatingAddresses(node, is_serving)
    return Feature(
        loops={"floating": addresses.run},
        reports=(addresses.send_reports,),
        relays={"check_address": _check_address},
        messages={EntryConfig: addresses.set_config},
        start=addresses.load_config,
    )


async def _check_address(node: Node, _: Relay, item: FloatingAddress) -> None:
    from dray.node.network.floating.core import derive_router
    from dray.node.network.floating.keeper import check_address

    try:
        await asyncio.to_thread(check_address, derive_router(node.cluster_id, item.address))
    except OSError as error:
        raise FailedPrecondition(f"cannot probe {item.address}: {error}") from error


def remove_floating_addresses(run_dir: Path, cluster_id: str) -> None:
    """Give up all addresses, for `dray leave`; blocks."""
    from dray.node.network.floating.keeper import AddressKeeper

    for address in _list_started(run_dir):
        AddressKeeper(run_dir / RUN_DIRECTORY, cluster_id, address).remove()


def _list_started(run_dir: Path) -> set[str]:
    return {path.name for path in (run_dir / RUN_DIRECTORY).glob("*")}


class FloatingAddresses:
    """Runs one loop for each address, so that a slow one does not delay the others."""

    def __init__(self, node: Node, is_serving: Callable[[], bool | None]) -> None:
        self._node = node
        self._is_serving = is_serving
        self._path = node.settings.data_dir / CONFIG_FILE
        self._config: FloatingConfig | None = None  # None: unknown, so nothing is changed
        self._stored = FloatingConfig()
        self._config_changed = ChangeSignal()
        self._states: dict[str, AddressState | None] = {}  # None: not read yet
        self._states_changed = ChangeSignal()

    def load_config(self) -> None:
        """Read what the leader has last sent; blocks."""
        with log_failure(self._node.log, "floating addresses not loaded", DrayError):
            if (data := read_file(self._path)) is not None:
                self._config = self._stored = from_bytes(data, FloatingConfig)
        self._node.network.set_floating_addresses(frozenset(self._list_wanted()))

    def set_config(self, config: EntryConfig) -> None:
        """Accept a configuration from the leader."""
        self._config = config.floating or FloatingConfig()
        self._node.network.set_floating_addresses(frozenset(self._list_wanted()))
        self._config_changed.notify()

    async def run(self) -> None:
        """Follow the configuration until cancelled; keepalived keeps running then."""
        self._states.clear()
        async with asyncio.TaskGroup() as group:
            while True:
                version = self._config_changed.version
                if self._config is not None:
                    started = await asyncio.to_thread(_list_started, self._node.settings.run_dir)
                    for address in (started | self._list_wanted()) - self._states.keys():
                        self._states[address] = None
                        group.create_task(self._keep(address))
                    await self._store(self._config)
                await self._config_changed.wait(version)

    def _list_wanted(self) -> set[str]:
        return {item.address for item in self._config.addresses} if self._config else set()

    async def _store(self, config: FloatingConfig) -> None:
        if config != self._stored:
            with log_failure(self._node.log, "floating addresses not stored", DrayError):
                await asyncio.to_thread(write_file, self._path, to_bytes(config))
                self._stored = config

    async def _keep(self, address: str) -> None:
        from dray.node.network.floating.keeper import AddressKeeper

        node = self._node
        keeper = AddressKeeper(node.settings.run_dir / RUN_DIRECTORY, node.cluster_id, address)
        while address in self._list_wanted():
            candidacy, now_s = self._describe_candidacy(address), node.clock.monotonic_s()
            state = await asyncio.to_thread(keeper.update, candidacy, now_s)
            if state != self._states[address]:
                self._states[address] = state
                self._states_changed.notify()
                event = "floating address held" if state.is_held else "floating address not held"
                node.log.info(event, address=address, error=state.problem)
            await sleep_in_step(node.clock, POLL_INTERVAL_S)
        await asyncio.to_thread(keeper.remove)
        del self._states[address]
        self._states_changed.notify()
        self._config_changed.notify()  # it may have been added again meanwhile

    def _describe_candidacy(self, address: str) -> Candidacy | None:
        from dray.node.network.floating.core import Candidacy, Standing

        node, config, is_serving = self._node, self._config, self._is_serving()
        if config is None or is_serving is None:
            return None
        if not is_serving:
            standing = Standing.NOT_SERVING
        elif config.is_withdrawn or node.is_stopping_containers:
            standing = Standing.WITHDRAWN
        else:
            standing = Standing.SERVING
        index = derive_zone(node.config.record.subnet, node.config.cluster.range_cidr)
        has_leader = node.session.connection is not None
        is_cut_off = not has_leader and has_lost_all_sites(node.gossip.view())
        is_claiming = address in config.claimed_addresses
        return Candidacy(standing, index, config.is_preferred, has_leader, is_claiming, is_cut_off)

    async def send_reports(self, send: SendToLeader) -> None:
        """Report the addresses on one stream, until cancelled; nothing if there never was one."""
        version = 0
        while True:
            version = await self._states_changed.wait(version)
            states = [(address, state) for address, state in self._states.items() if state]
            report = FloatingReport(
                tuple(address for address, state in states if state.is_held),
                tuple(address for address, state in states if state.is_standby),
                tuple(
                    FloatingProblem(address, state.problem)
                    for address, state in states
                    if state.problem
                ),
            )
            await send(report)
