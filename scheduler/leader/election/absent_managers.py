"""Stops a manager that a quorum recovery or a restore has left behind, to prevent split brain.

Two such managers still have quorum in their old etcd, and would run every singleton a second time.
Recovery raises the cluster's generation, so each scheduler compares generations with the managers
that it once knew and that are now absent from its etcd; the lower one stops permanently. Both sides
call, because either may have a new address.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.addresses import HostPort, parse_host_port
from dray.clock import Clock, sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, InvalidRequest
from dray.machine.local_addresses import is_local_address
from dray.machine.superseded import mark_etcd_data_stale, read_stale_etcd_marker
from dray.model import ClusterRecord, StoreRevision
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Store
from dray.scheduler.store.mirror import StoreCache
from dray.utils.atomic_files import write_file

COMPARE_INTERVAL_S: Final = 2.0  # far below the time for which a new leader grants no singleton
COMPARE_TIMEOUT_S: Final = (
    2.0  # for each call; the first election waits this long for a silent manager
)
PRUNE_INTERVAL_S: Final = 60.0
KNOWN_MANAGERS_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class GenerationCheckDependencies:
    """The dependencies of `GenerationChecker`.

    Attributes:
        address: This scheduler's address.
        known_managers_file: Keeps the addresses of other schedulers over restarts.
        etcd_data_dir: Data directory of this manager's etcd.
        store: That etcd.
        mirror: Its copy.
        exchange_generations: Tells a scheduler this one's generation and returns its own; None: no
            response.
        list_member_hosts: Returns the IP addresses of etcd's members.
        stop_etcd: Stops this manager's etcd; blocks.
    """

    address: HostPort
    known_managers_file: Path
    etcd_data_dir: Path
    store: Store
    mirror: StoreCache
    exchange_generations: Callable[[HostPort, ClusterRecord], Awaitable[int | None]]
    list_member_hosts: Callable[[], Awaitable[set[str]]]
    stop_etcd: Callable[[], None]
    clock: Clock
    log: Logger


class GenerationChecker:
    """Compares generations with absent managers.

    Attributes:
        first_check_done: Set once all known managers were asked; until then this one must not lead.
    """

    def __init__(self, parts: GenerationCheckDependencies) -> None:
        """Do nothing before `run`."""
        self._dependencies = parts
        self.first_check_done = asyncio.Event()
        self._superseded_by: HostPort | None = None

    async def run(self) -> None:
        """Compare until cancelled.

        Raises:
            FailedPrecondition: This manager is superseded.
        """
        parts = self._dependencies
        saved = await asyncio.to_thread(_read_known_managers, parts.known_managers_file)
        known, pruned_at_s = dict(saved), parts.clock.monotonic_s()
        while True:
            snapshot = await parts.mirror.wait_changed(StoreRevision(0))
            cluster, present = snapshot.cluster, _scheduler_addresses(snapshot) - {parts.address}
            # At a start, the records of lost schedulers are there until their leases expire.
            absent = known.keys() - present if self.first_check_done.is_set() else set(known)
            known.update(dict.fromkeys(sorted(present, key=str), cluster.generation))
            await asyncio.gather(
                *(self._compare_with_peer(peer, cluster, known) for peer in absent)
            )
            if self._superseded_by is not None:
                await asyncio.to_thread(parts.stop_etcd)
                raise FailedPrecondition(
                    f"the cluster was recovered at {self._superseded_by.host} without this manager"
                )
            self.first_check_done.set()
            if absent and parts.clock.monotonic_s() - pruned_at_s >= PRUNE_INTERVAL_S:
                pruned_at_s = parts.clock.monotonic_s()
                await self._forget_removed_managers(known, cluster.generation)
            known = dict(
                sorted(known.items(), key=lambda item: item[0] in present)[-KNOWN_MANAGERS_MAX:]
            )
            if known != saved:
                with contextlib.suppress(DrayError):  # the disk is full: retried later
                    await asyncio.to_thread(_write_known_managers, parts.known_managers_file, known)
                    saved = dict(known)
            await sleep_in_step(parts.clock, COMPARE_INTERVAL_S)

    async def handle_peer_generation(self, generation: int, peer: HostPort) -> None:
        """Mark this manager as superseded if a peer's generation is above its own.

        Raises:
            Unavailable: This scheduler does not know its own generation yet.
        """
        parts = self._dependencies
        if (
            generation <= parts.mirror.snapshot.cluster.generation
            or self._superseded_by is not None
        ):
            return
        with contextlib.suppress(DrayError, TimeoutError):  # without quorum the mirror counts
            async with asyncio.timeout(COMPARE_TIMEOUT_S / 2):
                item = (await parts.store.get(CLUSTER_KEY)).item
            if item is not None and generation <= decode_as(item, ClusterRecord).generation:
                return  # the same etcd: the mirror is only behind
        try:
            await asyncio.to_thread(mark_etcd_data_stale, parts.etcd_data_dir, peer)
        except DrayError as error:  # it stops anyway, and compares again at its next start
            parts.log.warning("etcd's data is not marked as superseded", error=str(error))
        self._superseded_by = peer

    async def _compare_with_peer(
        self, peer: HostPort, cluster: ClusterRecord, known: dict[HostPort, int]
    ) -> None:
        generation = await self._dependencies.exchange_generations(peer, cluster)
        if generation is None:
            return
        if generation < cluster.generation:
            self._dependencies.log.warning(
                "a superseded manager came back; stopping it", address=str(peer)
            )
            del known[peer]
        await self.handle_peer_generation(generation, peer)

    async def _forget_removed_managers(self, known: dict[HostPort, int], generation: int) -> None:
        """Forget managers that were removed from this etcd; they cannot form a quorum again."""
        with contextlib.suppress(DrayError, TimeoutError):  # in doubt, they are remembered
            async with asyncio.timeout(COMPARE_TIMEOUT_S):
                hosts = await self._dependencies.list_member_hosts()
            for peer, seen_in in tuple(known.items()):
                if seen_in == generation and peer.host not in hosts:
                    del known[peer]


async def wait_while_superseded(
    etcd_data: Path, stop_etcd: Callable[[], None], clock: Clock, log: Logger
) -> None:
    """Return once this manager's etcd data is not marked as superseded."""
    if marker := await asyncio.to_thread(read_stale_etcd_marker, etcd_data):
        log.error(marker.error_message, hint=marker.hint)
        await asyncio.to_thread(stop_etcd)  # the previous scheduler may have crashed before it did
    while await asyncio.to_thread(read_stale_etcd_marker, etcd_data):
        await clock.sleep(COMPARE_INTERVAL_S)


async def wait_for_local_address(address: str, clock: Clock, log: Logger) -> None:
    """Return once this host has the manager's IP address.

    A copy of a manager's disk has the original's scheduler id, and would depose it again and again.
    """
    if not await asyncio.to_thread(is_local_address, address):
        log.error(
            "this host does not have the manager's address, so its scheduler waits",
            address=address,
            hint="if the address has changed: `dray readdress`; on a copy of a disk: `dray leave`",
        )
    while not await asyncio.to_thread(is_local_address, address):
        await clock.sleep(COMPARE_INTERVAL_S)


def _scheduler_addresses(snapshot: Snapshot) -> set[HostPort]:
    addresses = set()
    for text in snapshot.scheduler_addresses:
        with contextlib.suppress(InvalidRequest):  # written by a newer version in another format
            addresses.add(parse_host_port(text))
    return addresses


def _read_known_managers(path: Path) -> dict[HostPort, int]:
    """Return the generation in which each scheduler was last seen."""
    try:
        stored = json.loads(path.read_bytes())
        return {parse_host_port(text): int(generation) for text, generation in stored.items()}
    except OSError, ValueError, TypeError, AttributeError, InvalidRequest:
        # A missing or damaged file counts as none.
        return {}


def _write_known_managers(path: Path, known: dict[HostPort, int]) -> None:
    write_file(path, json.dumps({str(peer): seen_in for peer, seen_in in known.items()}).encode())
