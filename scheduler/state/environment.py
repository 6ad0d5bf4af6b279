"""Provides the dependencies that handlers and loops share, and the cluster state that they read."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import FailedPrecondition
from dray.names import IdFactory, SchedulerId
from dray.scheduler.access.callers import Authenticator
from dray.scheduler.access.certificates import CertificateIssuer
from dray.scheduler.planning.placement import PlacementRules
from dray.scheduler.planning.reconcile import TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderInfo, Leadership, RelayBroker
from dray.scheduler.state.transfers import Transfers
from dray.scheduler.store.core.sealing import NO_SEALER, Sealer
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Store, StoreStatus
from dray.scheduler.store.mirror import StoreCache
from dray.utils.timeouts import cancel_and_wait
from dray.views import ResponseHeader
from dray.wire_versions import WIRE_MINOR

WARNINGS_MAX: Final = 100
_NODES_PER_YIELD: Final = 20  # of 330 tasks each: 10 ms
_INLINE_TASKS_MAX: Final = 10_000  # counting them takes 10 ms


def _create_set_event() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event


@dataclass(frozen=True, slots=True)
class SchedulerEnvironment:
    """The dependencies of one scheduler's handlers and loops.

    Attributes:
        version: Its version of dray.
        store: Receives writes.
        leadership: The current leader, and its in-memory state if it is this scheduler.
        relays: Opens streams to nodes.
        log: Logs one line per call.
        ids: Generates ids for the tasks of previews.
        random_bytes: Generates salts and keys.
        transfers: Has nodes send bulk data to each other.
        sealer: Encrypts secrets in the store.
        placement_rules: The operator's placement rules, or None.
        host_if_etcd_disk_full: Returns this host's name if the disk of its etcd is full; else "".
        authenticator: Authenticates callers; None: access is unrestricted.
        certificates: Issues the cluster's certificates; None: the cluster has no CA.
        store_urls: etcd's URLs, for nodes that join as managers.
        can_write_key_file: Whether this scheduler can write its secrets key file.
        remove_etcd_member: Removes a node's etcd member, or with True only checks that it may;
            None with external etcd.
        etcd_client_chain: Returns this host's etcd client certificate chain, PEM; empty: none.
        etcd_members_status: Returns the status of etcd's current members; None: the settings list
            them.
        scratch_directory: Where this scheduler may write temporary files; None: nowhere.
        between_rounds: Clear during a planning round, so that other computations can give way.
    """

    scheduler_id: SchedulerId
    version: str
    store: Store
    mirror: StoreCache
    leadership: Leadership
    relays: RelayBroker
    clock: Clock
    log: Logger
    ids: IdFactory
    random_bytes: Callable[[int], bytes]
    transfers: Transfers
    sealer: Sealer = NO_SEALER
    placement_rules: PlacementRules | None = None
    host_if_etcd_disk_full: Callable[[], str] = str
    authenticator: Authenticator | None = None
    certificates: CertificateIssuer | None = None
    store_urls: tuple[str, ...] = ()
    can_write_key_file: bool = True
    remove_etcd_member: Callable[[str, bool], Awaitable[object]] | None = None
    etcd_client_chain: Callable[[], bytes] = bytes
    etcd_members_status: Callable[[], Awaitable[StoreStatus]] | None = None
    scratch_directory: Path | None = None
    between_rounds: asyncio.Event = field(default_factory=_create_set_event)

    async def store_status(self) -> StoreStatus:
        """Return the status of every etcd server, including those that do not respond."""
        return await (self.etcd_members_status or self.store.status)()

    @property
    def has_managed_etcd(self) -> bool:
        """Whether etcd is managed by dray, with one server on each manager."""
        return self.remove_etcd_member is not None

    @property
    def is_leader(self) -> bool:
        """Whether this scheduler leads."""
        return self.leadership.leader_state() is not None

    def require_issuer(self) -> CertificateIssuer:
        """Return the cluster's certificate issuer.

        Raises:
            FailedPrecondition: The cluster has no CA.
        """
        if self.certificates is None:
            raise FailedPrecondition(
                "this cluster issues no certificates, so it has no tokens and users",
                hint=(
                    "it was created with `dray init --etcd`; "
                    "docs/concepts/security.md says what protects it"
                ),
            )
        return self.certificates

    def remote_leader(self) -> LeaderInfo | None:
        """Return the leader if it is another scheduler, else None."""
        leader = self.leadership.leader()
        return None if leader is None or leader.scheduler_id == self.scheduler_id else leader


@dataclass(frozen=True, slots=True)
class HandlerResult:
    """The result of an RPC handler.

    Attributes:
        reply: The response, a class of `dray.views`, without its header.
        state: The state that it was built from.
        warnings: Warnings for the user.
    """

    reply: Any
    state: ClusterState
    warnings: tuple[str, ...] = ()

    def with_warnings(self, warnings: Iterable[str]) -> HandlerResult:
        """Return the result with further warnings."""
        return replace(self, warnings=(*self.warnings, *warnings))

    def build_response(self, environment: SchedulerEnvironment) -> Any:
        """Return the reply with its header."""
        is_observed = self.state.leader_state is not None
        header = response_header(
            environment, self.state.snapshot, is_observed=is_observed, warnings=self.warnings
        )
        return replace(self.reply, header=header)


class StateProvider:
    """Builds the `ClusterState` for a call, reusing the task index between calls."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without an index."""
        self._environment = environment
        self._task_index = TaskIndex()  # states share it: it is replaced, never updated
        self._leader_task_index: TaskIndex | None = None
        self._index_lock = asyncio.Lock()

    def current(self) -> ClusterState:
        """Return an immutable view of the current state.

        Raises:
            Unavailable: This scheduler has not read the store yet.
        """
        environment = self._environment
        snapshot = environment.mirror.snapshot
        index = self._newest_task_index()
        if behind := index.outdated_nodes(snapshot):
            index = self._task_index = index.copy()
            index.update(snapshot, behind)
        return ClusterState(
            snapshot, index, environment.leadership.leader_state(), environment.clock.unix_s()
        )

    async def wait_for_change(self, state: ClusterState, timeout_s: float) -> None:
        """Wait until the stored or the observed state is no longer this one."""
        mirror, leadership = self._environment.mirror, self._environment.leadership
        waits = [asyncio.create_task(mirror.wait_changed(state.snapshot.revision))]
        if state.leader_state is not None:
            waits.append(asyncio.create_task(leadership.wait_for_state_change(state.leader_state)))  # type: ignore[arg-type]
        try:
            await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(*waits)

    async def update_index(self) -> None:
        """Index many changed assignments, and let other tasks run in between.

        After a start, or an election, `current` would hold the event loop for seconds.
        """
        async with self._index_lock:
            before = index = self._newest_task_index()
            while True:
                snapshot = self._environment.mirror.snapshot
                behind = index.outdated_nodes(snapshot)
                if len(behind) <= _NODES_PER_YIELD:
                    break
                index = index.copy() if index is before else index
                index.update(snapshot, behind[:_NODES_PER_YIELD])
                await asyncio.sleep(0)
            if index is not before:
                self._task_index = index

    async def run_in_thread_if_large[T](
        self, state: ClusterState, work: Callable[[ClusterState], T]
    ) -> T:
        """Run `work` on a state; in a thread if the cluster is large.

        The event loop also handles nodes' pings, so it must not block on counting a million tasks.
        """
        if state.task_index.task_count <= _INLINE_TASKS_MAX:
            return work(state)
        return await asyncio.to_thread(work, state)

    def _newest_task_index(self) -> TaskIndex:
        """Return the index to update from: the leader's, if it has planned since the last call."""
        memory = self._environment.leadership.leader_state()
        leader_index = memory.tasks if memory else None
        if leader_index is not None and leader_index is not self._leader_task_index:
            self._leader_task_index = self._task_index = leader_index
        return self._task_index


def response_header(
    environment: SchedulerEnvironment,
    snapshot: Snapshot,
    *,
    is_observed: bool,
    warnings: tuple[str, ...] = (),
) -> ResponseHeader:
    """Return the header of a response."""
    return ResponseHeader(
        snapshot.cluster.cluster_id,
        snapshot.cluster.generation,
        snapshot.revision,
        environment.scheduler_id,
        is_observed,
        warnings[:WARNINGS_MAX],
        snapshot.scheduler_addresses,
        snapshot.public_addresses,
        WIRE_MINOR,
    )
