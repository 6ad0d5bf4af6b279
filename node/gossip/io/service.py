"""Runs gossip on a dedicated thread and implements `Discovery` of `dray.node.interfaces`.

Gossip must answer within a tenth of a second whatever the daemon's event loop does, so it has a
thread and a loop to itself. Only immutable values cross over: commands go in by
`call_soon_threadsafe`, views and findings come out whole. Everything here is called from the
daemon's loop unless its section says otherwise.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import random
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.addresses import HostPort, is_ip
from dray.clock import SystemClock
from dray.daemon.log import Logger
from dray.errors import DrayError, InternalError, Unavailable
from dray.model import (
    FactView,
    FaultKind,
    GossipKey,
    MemberState,
    ServiceFacts,
    ServiceKey,
    WitnessEvidence,
)
from dray.names import ClusterId, NodeId
from dray.node.gossip.core.config import NodeIdentity, SwimParameters
from dray.node.gossip.core.facts.carryover import RestartFactRetainer
from dray.node.gossip.core.facts.local_facts import check_fact_limits
from dray.node.gossip.core.facts.packing import encode_service_facts, service_fact_name
from dray.node.gossip.core.facts.store import FactStore, fact_size_bytes
from dray.node.gossip.core.interface import (
    Effect,
    Event,
    EvidenceChanged,
    FactRefused,
    GossipAddress,
    GossipCore,
    JoinCluster,
    LeaveCluster,
    MemberChanged,
    PublishFact,
    RemoveMembers,
    ViewChanged,
)
from dray.node.gossip.core.swim import SwimCore
from dray.node.gossip.core.wire.binary import MalformedData
from dray.node.gossip.core.wire.encryption import GossipCipher
from dray.node.gossip.io import sockets
from dray.node.gossip.io.driver import GossipIoDriver, TrafficCounters
from dray.utils.polling import poll

SNAPSHOT_INTERVAL_S: Final = 1.0  # ages in views and evidence are at most this old
LAG_SAMPLES_MAX: Final = 60  # refreshes whose greatest lateness is remembered: a minute
# Addresses of the others are written this often, when they changed.
ADDRESS_SAVE_INTERVAL_S: Final = 10.0
BROADCAST_TIMEOUT_S: Final = 1.0  # the longest that `wait_until_propagated` and `leave` wait
POLL_INTERVAL_S: Final = 0.05
REPLAYED_COMMANDS_MAX: Final = 4_096  # given before gossip runs
# How long a thread of Python keeps the lock that gossip waits for: with 4 threads that burn it, a
# fifth of the default makes gossip a quarter as late (`python -m benchmarks.node.gossip thread`).
GIL_SWITCH_INTERVAL_S: Final = 0.001
VIEW_SEQUENCE_GAP_PER_RUN: Final = 1_000_000  # from one core's views to those of the next


SAVED_ADDRESSES_MAX: Final = 256  # of those present; any one of them suffices
FILE_BYTES_MAX: Final = 65_536


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """The gossip configuration for one daemon boot.

    Attributes:
        identity: Who the node is; its address is bound by UDP and TCP.
        parameters: The same on all nodes.
        addresses_path: Where the others' addresses survive a restart; None: they do not.
        adopt_transfer: Called in gossip's thread; None: such connections are closed.
    """

    identity: NodeIdentity
    parameters: SwimParameters = dataclasses.field(default_factory=SwimParameters)
    addresses_path: Path | None = None
    adopt_transfer: sockets.TransferAdopter | None = None


@dataclass(frozen=True, slots=True)
class _StatusSnapshot:
    """A snapshot of probe results, faults and counters."""

    taken_at_s: float = 0.0
    evidence: tuple[WitnessEvidence, ...] = ()
    faults: tuple[tuple[FaultKind, str], ...] = ()
    counter_values: dict[str, int] = dataclasses.field(default_factory=dict)
    is_synchronized: bool = False


class GossipService:
    """One node's gossip. Create one per daemon boot: a second would reuse nonce counters."""

    def __init__(
        self,
        config: GossipConfig,
        *,
        rng: random.Random,
        log: Logger,
        keys: Iterable[GossipKey] = (),
    ) -> None:
        """Set gossip up; `run` starts it.

        Args:
            log: Gets a line for each member that dies or returns.
            keys: The keyring, if it is known. Without one `run` waits for `set_keyring`, but at a
                loopback address, where it does not seal.

        Raises:
            InvalidRequest: The keyring is malformed.
        """
        self._config = config
        self._rng = rng
        self._log = log
        self._cipher: GossipCipher | None = None
        view: FactView = FactStore().view()
        self._view = self._announced_view = view
        self._fact_retainer = RestartFactRetainer(view)
        self._snapshot = _StatusSnapshot()
        self._evidence_change_count = 0
        self._lag_samples_s: deque[float] = deque(maxlen=LAG_SAMPLES_MAX)
        self._published_facts: dict[str, bytes] = {}
        self._seeds: tuple[GossipAddress, ...] = ()
        self._removed_node_ids: tuple[NodeId, ...] = ()
        self._change_event = asyncio.Event()
        self._is_wakeup_pending = False
        self._has_member_changed = False  # since the peers' addresses were last listed
        self._has_keys = asyncio.Event()
        self._daemon_loop: asyncio.AbstractEventLoop | None = None
        self._gossip_loop: asyncio.AbstractEventLoop | None = None
        self._driver: GossipIoDriver | None = None
        self._core: SwimCore | None = None
        self._stop_event: asyncio.Event | None = None
        self._failure: BaseException | None = None
        self._run_count = 0
        self.traffic = TrafficCounters()
        keyring = tuple(keys)
        if keyring:
            self.set_keyring(keyring)

    # ---- Discovery: reading

    def view(self) -> FactView:
        """Return the newest view; times of contact in it are at most a second old."""
        return self._view

    async def wait_view(self, after_sequence: int) -> FactView:
        """Return a view with a higher sequence, once facts or states of members have changed."""
        while self._announced_view.sequence <= after_sequence:
            await self._change_event.wait()
        return self._announced_view

    def evidence(self) -> tuple[WitnessEvidence, ...]:
        """Return this node's own probe results, with their ages updated to now."""
        snapshot = self._snapshot
        snapshot_age_s = max(0.0, time.monotonic() - snapshot.taken_at_s)
        return tuple(
            dataclasses.replace(
                report,
                since_s=report.since_s + snapshot_age_s,
                last_contact_s=None
                if report.last_contact_s is None
                else report.last_contact_s + snapshot_age_s,
            )
            for report in snapshot.evidence
        )

    async def wait_evidence(self, after: int) -> int:
        """Return the number of the newest change of `evidence`, once it is above `after`."""
        while self._evidence_change_count <= after:
            await self._change_event.wait()
        return self._evidence_change_count

    def faults(self) -> tuple[tuple[FaultKind, str], ...]:
        """Return what gossip finds wrong with this node, at most a second old."""
        return self._snapshot.faults

    def is_synchronized(self) -> bool:
        """Return whether the view has had a peer's whole state; at most a second late."""
        return self._snapshot.is_synchronized

    def counted(self) -> dict[str, int]:
        """Return the counters since gossip last started, by name; for metrics."""
        return self._snapshot.counter_values

    def lateness_s(self) -> float:
        """Return the worst lag of the gossip loop in the last minute."""
        return max(self.loop_lag_samples_s(), default=0.0)

    def loop_lag_samples_s(self) -> tuple[float, ...]:
        """Return how late it ran at worst in each second of the last minute, oldest first."""
        return tuple(self._lag_samples_s.copy())

    def states(self) -> Mapping[MemberState, int]:
        """Return how many members, this node included, are considered to be in each state."""
        return Counter(member.state for member in self._view.members())

    # ---- Discovery: commands

    def publish_service(self, service: ServiceKey, facts: ServiceFacts | None) -> str:
        """Publish this node's endpoints of a service; see `Discovery.publish_service`."""
        name = service_fact_name(service)
        value = None if facts is None else encode_service_facts(facts)
        others = (
            fact_size_bytes(*fact) for fact in self._published_facts.items() if fact[0] != name
        )
        if isinstance(value, MalformedData):
            error = value.reason
        elif not (error := check_fact_limits(PublishFact(name, value), sum(others))):
            self.publish_fact(name, value)
        if error:
            self._log.error("service not published", service=name, reason=error)
        return error

    def publish_fact(self, name: str, value: bytes | None) -> None:
        """Publish another fact of this node; None withdraws it."""
        if value is None:
            self._published_facts.pop(name, None)
        else:
            assert len(self._published_facts) < REPLAYED_COMMANDS_MAX, "a node publishes few facts"
            self._published_facts[name] = value
        self._send_command(PublishFact(name, value))

    def set_keyring(self, keys: Iterable[GossipKey]) -> None:
        """Seal with the primary one of these keys from now on, and open with all of them.

        Raises:
            InvalidRequest: The keyring is malformed; the earlier one stays.
        """
        keyring = tuple(keys)
        if self._cipher is None:
            self._cipher = GossipCipher(self._config.identity.cluster_id, keyring)
        elif self._gossip_loop is None:
            self._cipher.set_keyring(keyring)
        else:
            GossipCipher(self._config.identity.cluster_id, keyring)  # checks it, in this thread
            self._gossip_loop.call_soon_threadsafe(self._cipher.set_keyring, keyring)
        self._has_keys.set()

    def join(self, seeds: Iterable[HostPort]) -> None:
        """Join gossip by these members' addresses; repeated until one answers."""
        self._seeds = tuple(GossipAddress(seed.host, seed.port) for seed in seeds)
        self._send_command(JoinCluster(self._seeds))

    def remove_nodes(self, node_ids: Iterable[NodeId]) -> None:
        """Forget nodes that an operator removed permanently; they cannot rejoin."""
        node_ids = tuple(node_ids)
        self._removed_node_ids = (*self._removed_node_ids, *node_ids)[-REPLAYED_COMMANDS_MAX:]
        self._send_command(RemoveMembers(node_ids))

    async def wait_until_propagated(self, service: ServiceKey) -> None:
        """Wait at most 1 s for the last change to a service's fact to be broadcast."""
        await self._wait_for_broadcast(service_fact_name(service))

    async def leave(self) -> None:
        """Tell the peers that this node leaves, wait until they were told, and stop."""
        if self._gossip_loop is None:
            return
        self._send_command(LeaveCluster())
        await self._wait_for_broadcast("")
        if self._gossip_loop is not None and self._stop_event is not None:
            self._gossip_loop.call_soon_threadsafe(self._stop_event.set)

    # ---- running

    async def run(self) -> None:
        """Gossip until `leave`, or until cancelled, in which case peers are not notified.

        Raises:
            DrayError: The address cannot be bound; retryable.
            InternalError: A bug in the gossip thread; a new run starts from what was published.
        """
        self._daemon_loop = asyncio.get_running_loop()
        if not sockets.is_loopback(self._config.identity.address.host):
            await self._has_keys.wait()
        self._failure = None
        stop = self._stop_event = asyncio.Event()
        pool = ThreadPoolExecutor(1, "gossip")
        thread_done = self._daemon_loop.run_in_executor(pool, self._run_thread, stop)
        pool.shutdown(wait=False)  # it takes no further work, and its thread ends with this one
        try:
            await asyncio.shield(thread_done)
        finally:
            while not thread_done.done():  # also when it had not yet begun
                if self._gossip_loop is not None:
                    self._gossip_loop.call_soon_threadsafe(stop.set)
                await asyncio.wait([thread_done], timeout=POLL_INTERVAL_S)

    def _run_thread(self, stop: asyncio.Event) -> None:
        """Run the thread: a loop of its own."""
        sockets.raise_thread_priority(is_alone=False)
        sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)  # for the whole process
        asyncio.run(self._run_core(stop))

    async def _run_core(self, stop: asyncio.Event) -> None:
        config = self._config
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._on_loop_exception)
        seeds = await asyncio.to_thread(self._load_saved_addresses)
        self._run_count += 1
        rng = random.Random(self._rng.random())
        first = self._run_count * VIEW_SEQUENCE_GAP_PER_RUN + self._announced_view.sequence
        self._core = SwimCore(config.identity, config.parameters, rng, first)
        self._fact_retainer = RestartFactRetainer(self._core.view())
        bound = sockets.bind_udp(config.identity.address, is_sealed=self._cipher is not None)
        try:
            self._driver = GossipIoDriver(
                self._core, bound, self._on_effect, self._cipher, None, config.adopt_transfer
            )
        except DrayError:
            bound.close()
            raise
        self.traffic = self._driver.traffic
        # From now on commands are passed on; earlier ones are repeated here.
        self._gossip_loop = loop
        self._driver.handle(RemoveMembers(self._removed_node_ids))
        for name, value in self._published_facts.copy().items():
            self._driver.handle(PublishFact(name, value))
        self._driver.handle(JoinCluster((*self._seeds, *seeds)))  # its pings carry the facts
        try:
            async with asyncio.TaskGroup() as group:
                refresh = group.create_task(self._refresh_snapshots())
                await stop.wait()
                refresh.cancel()
        finally:
            self._gossip_loop = None
            await self._driver.close()
            self._driver = None
        if self._failure is not None:
            raise self._failure

    async def _refresh_snapshots(self) -> None:
        """Periodically publish fresh snapshots to the daemon's loop and save peer addresses."""
        saved: tuple[GossipAddress, ...] = ()
        save_at_s = 0.0
        while True:
            self._publish_snapshot()
            self._lag_samples_s.append(self.traffic.take_max_loop_lag_s())
            await asyncio.sleep(SNAPSHOT_INTERVAL_S)
            is_due = self._has_member_changed and time.monotonic() >= save_at_s
            if self._config.addresses_path is not None and is_due:
                self._has_member_changed = False
                addresses = self._alive_peer_addresses()
                if addresses not in (saved, ()):
                    save_at_s = time.monotonic() + ADDRESS_SAVE_INTERVAL_S
                    await asyncio.to_thread(
                        self._save_addresses, self._config.addresses_path, addresses
                    )
                    saved = addresses

    def _alive_peer_addresses(self) -> tuple[GossipAddress, ...]:
        assert self._core is not None, "it is made before anything is refreshed"
        own_id = self._config.identity.node_id
        return tuple(
            GossipAddress(member.address, member.gossip_port)
            for member in self._core.view().members()
            if member.state is MemberState.ALIVE and member.node_id != own_id
        )

    def _load_saved_addresses(self) -> tuple[GossipAddress, ...]:
        path = self._config.addresses_path
        return () if path is None else read_addresses(path, self._config.identity.cluster_id)

    def _save_addresses(self, path: Path, addresses: tuple[GossipAddress, ...]) -> None:
        try:
            write_addresses(path, self._config.identity.cluster_id, addresses)
        except DrayError as error:
            self._log.warning("addresses of peers not saved", error=error.message)

    # ---- in the gossip thread

    def _on_effect(self, effect: Effect) -> None:
        """Handle a notification from the core."""
        if isinstance(effect, ViewChanged | EvidenceChanged):
            self._publish_snapshot(effect)
        elif isinstance(effect, FactRefused):
            self._log.error("fact not published", field=effect.name, reason=effect.reason)
        elif isinstance(effect, MemberChanged):
            self._has_member_changed = True
            before = effect.before.state.name if effect.before is not None else "unknown"
            self._log.info(
                "member changed",
                node=effect.after.name,
                node_id=effect.after.node_id,
                life=effect.after.life,
                reason=f"{before} -> {effect.after.state.name}",
            )

    def _publish_snapshot(self, effect: ViewChanged | EvidenceChanged | None = None) -> None:
        """Store new snapshots for the daemon's loop, and wake its waiters."""
        assert self._core is not None, "only a core has news"
        assert self._daemon_loop is not None, "it runs, so somebody runs it"
        stored, now_s = self._core.view(), time.monotonic()
        if isinstance(effect, ViewChanged):
            self._fact_retainer.track_view_change(stored, effect.keys, now_s)
        has_expired = effect is None and self._fact_retainer.expire_retained_facts(stored, now_s)
        self._view = self._fact_retainer.with_retained_facts(stored)
        if has_expired or isinstance(effect, ViewChanged):
            self._announced_view = self._view
        if not isinstance(effect, ViewChanged):
            self._snapshot = _StatusSnapshot(
                now_s,
                self._core.evidence(now_s),
                self._core.faults(now_s),
                {**self._core.counter_values(), **self.traffic.counter_values()},
                self._core.is_synchronized(),
            )
        if isinstance(effect, EvidenceChanged):
            self._evidence_change_count += 1
        if (has_expired or effect is not None) and not self._is_wakeup_pending:
            self._is_wakeup_pending = True
            self._daemon_loop.call_soon_threadsafe(self._wake_waiters)

    def _on_loop_exception(
        self, loop: asyncio.AbstractEventLoop, context: dict[str, object]
    ) -> None:
        """Handle an exception in a callback: end the run, so that the supervisor restarts it."""
        error = context.get("exception")
        if self._failure is None:
            text = str(context.get("message"))
            self._failure = error if isinstance(error, BaseException) else InternalError(text)
        if self._stop_event is not None:
            self._stop_event.set()

    # ---- inside, in the daemon's loop

    def _wake_waiters(self) -> None:
        self._is_wakeup_pending = False
        changed, self._change_event = self._change_event, asyncio.Event()
        changed.set()

    def _send_command(self, event: Event) -> None:
        """Send a command to the core if it is running; the next start replays the state."""
        loop = self._gossip_loop
        if loop is not None:
            loop.call_soon_threadsafe(self._forward_to_driver, event)

    def _forward_to_driver(self, event: Event) -> None:
        if self._driver is not None:
            self._driver.handle(event)

    async def _wait_for_broadcast(self, name: str) -> None:
        async for elapsed_s in poll(SystemClock(), POLL_INTERVAL_S, BROADCAST_TIMEOUT_S):
            if elapsed_s >= BROADCAST_TIMEOUT_S:  # another query could take any time
                return
            if not await self._query_core(lambda core: core.is_broadcast_pending(name)):
                return

    async def _query_core[T](self, query: Callable[[GossipCore], T]) -> T | None:
        """Run a query on the core in its thread; return None if the core is not running."""
        loop, core = self._gossip_loop, self._core
        if loop is None or core is None:
            return None

        async def ask() -> T:
            return query(core)

        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(ask(), loop))


# ---- peer addresses ------------------------------------------------------------------------------
# Saves gossip peers' addresses to a file, for use as seeds after a restart. It is a hint, not
# state: a file that is missing, damaged or of another cluster counts as empty.


def read_addresses(path: Path, cluster_id: ClusterId) -> tuple[GossipAddress, ...]:
    """Return the addresses that a file holds; none when it is not of this cluster, or unusable."""
    try:
        with path.open("rb") as stream:
            saved = json.loads(stream.read(FILE_BYTES_MAX + 1))
        if saved["cluster_id"] != cluster_id:
            return ()
        pairs = [(host, port) for host, port in saved["members"]]
    except OSError, ValueError, KeyError, TypeError:  # a missing or damaged file counts as none
        return ()
    return tuple(
        GossipAddress(host, port)
        for host, port in pairs[:SAVED_ADDRESSES_MAX]
        if isinstance(host, str) and is_ip(host) and type(port) is int and 0 < port < 65_536
    )


def write_addresses(path: Path, cluster_id: ClusterId, addresses: Iterable[GossipAddress]) -> None:
    """Replace the file in one step. It is not forced to the disk: losing it costs a slower start.

    Raises:
        Unavailable: It cannot be written. The earlier one stays.
    """
    members = [[address.host, address.port] for address in list(addresses)[:SAVED_ADDRESSES_MAX]]
    text = json.dumps({"cluster_id": cluster_id, "members": members})
    temporary = path.with_name(path.name + ".new")
    try:
        temporary.write_text(text)
        os.replace(temporary, path)
    except OSError as error:
        raise Unavailable(f"cannot write {path}: {error.strerror}") from error
