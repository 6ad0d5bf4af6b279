"""Holds what every call works with: the scheduler around the API, and the state to answer from."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from dray.clock import Clock
from dray.errors import FailedPrecondition
from dray.log import Logger
from dray.names import IdFactory, SchedulerId
from dray.scheduler.access.callers import Callers
from dray.scheduler.access.certificates import Certificates
from dray.scheduler.api.core.interfaces import LeaderInfo, Leadership, RelayBroker
from dray.scheduler.api.core.sealing import NO_SEALER, Sealer
from dray.scheduler.api.core.state import State
from dray.scheduler.planning.placement import PlacementRules
from dray.scheduler.planning.reconcile import TaskIndex
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Store, StoreStatus
from dray.scheduler.store.mirror import Mirror
from dray.views import ResponseHeader

__all__ = ["WARNINGS_MAX", "Answer", "Environment", "States", "response_header"]

WARNINGS_MAX: Final = 100
_NODES_AT_ONCE: Final = 20  # of 330 tasks each: 10 ms
_TASKS_AT_ONCE: Final = 10_000  # counting them takes 10 ms
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Environment:
    """The scheduler around the API.

    Attributes:
        scheduler_id: This scheduler.
        version: Its version of dray.
        store: Where writes go.
        mirror: What is stored.
        leadership: Who leads, and what is known when it is this one.
        relays: Open streams to nodes.
        clock: The time.
        log: Gets one line a call.
        ids: Makes ids of tasks that a plan would create.
        random_bytes: Draws salts and keys.
        sealer: Seals secrets in the store.
        rules: The operator's rules of placement; None: there are none.
        full_etcd_disk: Returns the name of this machine if an etcd on it lacks room; else "".
        callers: Who may make which call; None: everybody every one.
        certificates: Issues the cluster's certificates; None: it has no authority of its own.
        store_urls: Where other machines reach the store; for those that become managers.
        writes_keys: Whether this scheduler may write the file of its keys of the secrets.
        remove_member: Takes a machine's etcd out of the store; None: etcd is not dray's to run.
        shown_to_store: Returns the certificate that this machine shows to etcd, and those beside
            it, PEM; empty: none.
        current_status: Returns the status of the servers that etcd has now; None: the settings
            name them.
    """

    scheduler_id: SchedulerId
    version: str
    store: Store
    mirror: Mirror
    leadership: Leadership
    relays: RelayBroker
    clock: Clock
    log: Logger
    ids: IdFactory
    random_bytes: Callable[[int], bytes]
    sealer: Sealer = NO_SEALER
    rules: PlacementRules | None = None
    full_etcd_disk: Callable[[], str] = str
    callers: Callers | None = None
    certificates: Certificates | None = None
    store_urls: tuple[str, ...] = ()
    writes_keys: bool = True
    remove_member: Callable[[str], Awaitable[object]] | None = None
    shown_to_store: Callable[[], bytes] = bytes
    current_status: Callable[[], Awaitable[StoreStatus]] | None = None

    async def store_status(self) -> StoreStatus:
        """Return the status of every server of the store; one that is silent is reported."""
        return await (self.current_status or self.store.status)()

    @property
    def runs_store(self) -> bool:
        """Whether etcd is dray's to run: each manager then has one of its servers."""
        return self.remove_member is not None

    @property
    def leads(self) -> bool:
        """Whether this scheduler leads."""
        return self.leadership.memory() is not None

    def issuer(self) -> Certificates:
        """Return what issues the cluster's certificates.

        Raises:
            FailedPrecondition: It has no authority of its own.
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

    def leader_elsewhere(self) -> LeaderInfo | None:
        """Return who leads, when it is another scheduler than this one."""
        leader = self.leadership.leader()
        return None if leader is None or leader.scheduler_id == self.scheduler_id else leader


@dataclass(frozen=True, slots=True)
class Answer:
    """What a call answers.

    Attributes:
        reply: A class of `dray.views`; `Calls` adds the header.
        state: The state that it was made from.
        warnings: For the user.
    """

    reply: Any
    state: State
    warnings: tuple[str, ...] = ()


class States:
    """Makes the `State` of a call; the index of tasks is kept from call to call."""

    def __init__(self, environment: Environment) -> None:
        """Start without an index."""
        self._environment = environment
        self._index = TaskIndex()  # states share it: it is replaced, never updated
        self._leaders_index: TaskIndex | None = None
        self._preparing = asyncio.Lock()

    def current(self) -> State:
        """Return the state as it is now. It does not change any more.

        Raises:
            Unavailable: This scheduler has not read the store yet.
        """
        environment = self._environment
        snapshot = environment.mirror.snapshot
        index = self._newest_index()
        if behind := index.behind(snapshot):
            index = self._index = index.copy()
            index.update(snapshot, behind)
        return State(snapshot, index, environment.leadership.memory(), environment.clock.unix_s())

    async def prepare(self) -> None:
        """Index many changed assignments, and let other tasks run in between.

        After a start, or an election, `current` would hold the event loop for seconds.
        """
        async with self._preparing:
            before = index = self._newest_index()
            while True:
                snapshot = self._environment.mirror.snapshot
                behind = index.behind(snapshot)
                if len(behind) <= _NODES_AT_ONCE:
                    break
                index = index.copy() if index is before else index
                index.update(snapshot, behind[:_NODES_AT_ONCE])
                await asyncio.sleep(0)
            if index is not before:
                self._index = index

    async def beside(self, state: State, work: Callable[[State], T]) -> T:
        """Return what `work` makes of a state; of a large one in a thread.

        The event loop also answers nodes' pings: it must not wait for a count of a million tasks.
        """
        if state.index.task_count <= _TASKS_AT_ONCE:
            return work(state)
        return await asyncio.to_thread(work, state)

    def _newest_index(self) -> TaskIndex:
        """Return the index to go on from: the leader's, if it has planned since the last call."""
        memory = self._environment.leadership.memory()
        found = memory.tasks if memory else None
        if found is not None and found is not self._leaders_index:
            self._leaders_index = self._index = found
        return self._index


def response_header(
    environment: Environment,
    snapshot: Snapshot,
    *,
    is_observed: bool,
    warnings: tuple[str, ...] = (),
) -> ResponseHeader:
    """Return what a reply begins with."""
    return ResponseHeader(
        snapshot.cluster.cluster_id,
        snapshot.cluster.generation,
        snapshot.revision,
        environment.scheduler_id,
        is_observed,
        warnings[:WARNINGS_MAX],
        snapshot.scheduler_addresses,
    )
