"""A scheduler's users' API in this process: a store in memory, and leaders and nodes to order."""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from dray.access.authority import CertificateAuthority
from dray.addresses import HostPort
from dray.client import Client, ClientLimits
from dray.clock import SystemClock
from dray.cluster.relay_messages import OpenRelay
from dray.daemon.log import get_logger
from dray.errors import DrayError, NotLeader, Unavailable
from dray.model import (
    Assignment,
    AttemptReport,
    AttemptState,
    ClusterRecord,
    Epoch,
    Event,
    GossipKey,
    Health,
    NodeCapacity,
    NodeCondition,
    NodeInfo,
    NodeRecord,
    Platform,
    ProjectSpec,
    ServiceSpec,
    StoreRevision,
    TaskAssignment,
)
from dray.names import NodeId, RandomIds, SchedulerId, TaskId
from dray.scheduler.access.callers import Authenticator
from dray.scheduler.access.certificates import CertificateIssuer, encrypt_ca
from dray.scheduler.api.service import add_cluster_service
from dray.scheduler.application.feature import Application
from dray.scheduler.features.alerts.feature import AlertService
from dray.scheduler.features.sync.handlers import SyncHandlers
from dray.scheduler.features.volumes.handlers.calls import OperationCalls
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.server import FEATURES
from dray.scheduler.state.core.interfaces import (
    LeaderInfo,
    LeaderState,
    Relay,
    RelayInput,
    RelayOutput,
)
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.state.transfers import Transfers
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import AuthorityRecord, EventBatch, KeyringRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from dray.scheduler.store.interface import Committed, Delete, Operation, Put, Store, Txn
from dray.scheduler.store.mirror import StoreCache
from dray.tls import Tls, client_channel, server
from dray.views import DataInventory, ImageInfo, Orphan, Role, User
from tests.support.builders import CLUSTER_ID, EPOCH, a_node, an_id, node_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.store import MemoryData, MemoryStore

DEADLINE_S = HANG_TIMEOUT_S
PATIENT = ClientLimits(call_s=30.0, attempt_s=10.0, unreachable_s=10.0)
"""The default: a busy machine takes seconds for a connection or a call."""
HASTY = ClientLimits(call_s=8.0, attempt_s=3.0, unreachable_s=1.0)
"""Only for a client whose connection is expected to fail."""


class FakeRelay:
    """A relay whose node answers from a script, and whose input is kept.

    A script that is nothing but an error is a node that takes no input. Any other one is answered
    once an archive is whole, if that is what the relay is for; a connection answers what was sent.
    """

    def __init__(self, script: Iterable[RelayOutput | DrayError], request: OpenRelay) -> None:
        self._script = list(script)
        is_project_load = request.project_images and request.project_images.load
        self._takes_archive = bool(request.copy_to or request.load_image or is_project_load)
        self._is_connection = request.connect is not None
        self.inputs: list[RelayInput] = []
        self.is_input_ended = asyncio.Event()

    async def output(self) -> AsyncIterator[RelayOutput]:
        """Yield the script; an error in it is raised, and an event is waited for."""
        if self._takes_archive and not self._is_refusal:
            await self.is_input_ended.wait()
        for each in self._script:
            if isinstance(each, DrayError):
                raise each
            if isinstance(each, asyncio.Event):
                await each.wait()
                continue
            yield each
            if self._is_connection:  # the first piece says that it is open
                await self.is_input_ended.wait()

    async def send(self, message: RelayInput) -> None:
        """Keep the message."""
        if self._is_refusal:
            raise Unavailable("the relay has ended")
        self.inputs.append(message)

    async def end_input(self) -> None:
        """Note the end."""
        self.is_input_ended.set()

    @property
    def _is_refusal(self) -> bool:
        return len(self._script) == 1 and isinstance(self._script[0], DrayError)

    @property
    def copied_bytes(self) -> int:
        """Bytes of the archive."""
        return sum(len(each) for each in self.inputs if isinstance(each, bytes))


class FakeRelays:
    """A broker that gives scripted relays by node, and remembers what it was asked."""

    def __init__(self) -> None:
        self.scripts: dict[NodeId, list[RelayOutput | DrayError]] = {}
        self.opened: list[tuple[NodeId, OpenRelay]] = []
        self.relays: list[FakeRelay] = []
        self.inventories: dict[NodeId, list[RelayOutput | DrayError]] = {}  # absent: no data

    @asynccontextmanager
    async def open(self, node_id: NodeId, request: OpenRelay) -> AsyncIterator[Relay]:
        """Give a relay to a node that has a script."""
        if request.inspect_data is not None:
            yield FakeRelay(self.inventories.get(node_id, [DataInventory()]), request)
            return
        # Every apply asks the nodes for their tags; a script for something else is no response.
        query, script = request.inspect_images, self.scripts.get(node_id, ())
        is_for_apply = query and any(lookup.with_identity for lookup in query.images)
        query = query or (request.project_images and request.project_images.query)
        is_for_apply = is_for_apply or (query and query.in_registry and node_id not in self.scripts)
        if is_for_apply and not any(isinstance(message, ImageInfo) for message in script):
            raise Unavailable("the node has no stream")
        self.opened.append((node_id, request))
        if node_id not in self.scripts:
            raise Unavailable("the node has no stream")
        relay = FakeRelay(self.scripts[node_id], request)
        self.relays.append(relay)
        yield relay


@dataclass
class FakeLeadership:
    """Who leads, as a test says.

    Attributes:
        info: Who leads.
        held: What this scheduler holds as the leader; None: it does not lead.
    """

    info: LeaderInfo | None = None
    held: LeaderState | None = None
    ended: list[tuple[NodeId, tuple[TaskId, ...]]] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def leader(self) -> LeaderInfo | None:
        """Return who leads."""
        return self.info

    def leader_state(self) -> LeaderState | None:
        """Return what is held."""
        return self.held

    async def wait_for_state_change(self, after: LeaderState | None) -> LeaderState | None:
        """Wait for another memory."""
        while self.held is after:
            await self.changed.wait()
        return self.held

    async def remove_orphans(self, node_id: NodeId, task_ids: tuple[TaskId, ...]) -> None:
        """Remember what was ended."""
        if self.held is None:
            raise NotLeader("another scheduler leads")
        self.ended.append((node_id, task_ids))

    def become(self, info: LeaderInfo | None, held: LeaderState | None) -> None:
        """Change who leads and what is held."""
        self.info, self.held = info, held
        event, self.changed = self.changed, asyncio.Event()
        event.set()


class AheadClock(SystemClock):
    """A wall clock that a test sets forward."""

    ahead_s = 0.0

    def unix_s(self) -> float:
        """Return the time that a test has made it."""
        return super().unix_s() + self.ahead_s


class SkippingClock(SystemClock):
    """A clock whose sleeps take no real time."""

    skipped_s = 0.0

    def monotonic_s(self) -> float:
        """Return the time, including all sleeps."""
        return super().monotonic_s() + self.skipped_s

    async def sleep(self, duration_s: float) -> None:
        """Advance the clock."""
        self.skipped_s += duration_s


class ApiScheduler:
    """One scheduler's API: its store, its mirror, its address."""

    directory: Path | None = None  # for bundles

    def __init__(self, number: int, store: Store, clock: AheadClock) -> None:
        self.clock = clock
        self.scheduler_id = SchedulerId(an_id(900 + number))
        self.store = store
        self.leadership = FakeLeadership()
        self.relays = FakeRelays()
        self.mirror = StoreCache(
            store, clock=SystemClock(), rng=random.Random(number), log=get_logger("mirror")
        )
        self.address = HostPort("127.0.0.1", 0)
        self.sealer = Sealer(b"s" * KEY_BYTES, secrets.token_bytes)
        self.full_etcd_disk = ""
        self.certificates: CertificateIssuer | None = None  # with them it serves TLS
        self.shown_to_store = b""

    @property
    def info(self) -> LeaderInfo:
        """What the leader key says when this one leads."""
        return LeaderInfo(self.scheduler_id, Epoch(1, 7), self.address, since_unix_s=5.0)

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Run the mirror and the server."""
        environment = SchedulerEnvironment(
            self.scheduler_id,
            "0.1.0",
            self.store,
            self.mirror,
            self.leadership,
            self.relays,
            self.clock,
            get_logger("api"),
            RandomIds(secrets.randbits),
            secrets.token_bytes,
            Transfers(self.relays, lambda _: None, secrets.token_bytes, self.clock),
            self.sealer,
            host_if_etcd_disk_full=lambda: self.full_etcd_disk,
            authenticator=Authenticator(
                lambda: self.mirror.snapshot,
                has_authority=bool(self.certificates),
                clock=self.clock,
            ),
            certificates=self.certificates,
            store_urls=("https://192.0.2.1:7404",),
            etcd_client_chain=lambda: self.shown_to_store,
            scratch_directory=self.directory,
        )
        issued = self.certificates
        bound = server(self.address, issued.server_tls if issued else None)
        self.address, self.server = bound.address, bound.server
        app = Application(
            environment,
            lambda address: client_channel(address, issued.client_tls() if issued else None),
            FEATURES,
        )
        self.environment, self.syncs = environment, app.get(SyncHandlers)
        self.volumes, self.alerts = app.get(OperationCalls), app.get(AlertService)
        self.app = app
        add_cluster_service(bound.server, app)
        loops = [self.mirror.run()]
        if issued is not None:
            loops.append(issued.run(self.mirror, SystemClock()))
        running = [asyncio.create_task(each) for each in loops]
        try:
            async with asyncio.timeout(DEADLINE_S):
                await self.mirror.wait_changed(StoreRevision(0))
            await bound.server.start()
            yield
        finally:
            await bound.server.stop(0.1)
            await app.peers.close()
            for task in running:
                task.cancel()
            await asyncio.wait(running)


def memory_stores() -> Callable[[], Store]:
    """Return what makes clients of one new store in memory."""
    data = MemoryData(SystemClock().monotonic_s)
    return lambda: MemoryStore(data)


class Cluster:
    """Schedulers over one store, and what nodes report to their leader."""

    def __init__(self, schedulers: int, new_store: Callable[[], Store]) -> None:
        self.clock = AheadClock()
        self.limits = PATIENT
        self.stores = [new_store() for _ in range(schedulers)]
        self.writer = new_store()
        self.schedulers = [
            ApiScheduler(number, store, self.clock)
            for number, store in enumerate(self.stores, start=1)
        ]
        self.observed = ObservedState()

    @property
    def first(self) -> ApiScheduler:
        """The first scheduler, which leads when one does."""
        return self.schedulers[0]

    async def write(self, *operations: Operation) -> StoreRevision:
        """Commit, and wait until every mirror has it."""
        outcome = await self.writer.commit(Txn((), operations))
        assert isinstance(outcome, Committed)
        async with asyncio.timeout(DEADLINE_S):
            for scheduler in self.schedulers:
                await scheduler.mirror.wait_revision(outcome.revision)
        return outcome.revision

    def client(
        self, *schedulers: ApiScheduler, tls: Tls | None = None, for_task: TaskId | None = None
    ) -> Client:
        """Return a client of some schedulers, by default of all."""
        hosts = [each.address for each in schedulers or self.schedulers]
        return Client(hosts, tls=tls, limits=self.limits, for_task=for_task)

    def client_without_backoff(self) -> Client:
        """Return a client that uses up its retries at once, though no attempt is cut short."""
        return Client([self.first.address], limits=self.limits, clock=SkippingClock())

    def lead(self, **changes: object) -> None:
        """Let the first scheduler lead, with what the nodes report."""
        memory = replace(LeaderState(self.observed), **changes)  # type: ignore[arg-type]
        for scheduler in self.schedulers:
            is_first = scheduler is self.first
            scheduler.leadership.become(self.first.info, memory if is_first else None)

    def lead_nobody(self) -> None:
        """Let there be no leader."""
        for scheduler in self.schedulers:
            scheduler.leadership.become(None, None)

    async def register(self, *records: NodeRecord) -> None:
        """Register nodes, and let the leader hold them to be ready."""
        operations: list[Operation] = []
        for record in records:
            operations.append(Put(keys.node_key(record.node_id), encode(record)))
            operations.append(Put(keys.node_name_key(record.name), record.node_id.encode()))
        await self.write(*operations)
        nodes = {record.node_id: ready(record) for record in records}
        self.observed = replace(self.observed, nodes={**self.observed.nodes, **nodes})

    async def assign(self, shares: Mapping[int, Iterable[TaskAssignment]]) -> None:
        """Write what nodes should run."""
        await self.write(
            *(
                Put(
                    keys.assignment_key(node_id(number)),
                    encode(
                        Assignment(
                            CLUSTER_ID, node_id(number), EPOCH, StoreRevision(0), tuple(tasks)
                        )
                    ),
                )
                for number, tasks in shares.items()
            )
        )

    def report(self, *reports: AttemptReport) -> None:
        """Let nodes report attempts."""
        attempts = {**self.observed.attempts, **{each.task_id: each for each in reports}}
        self.observed = replace(self.observed, attempts=attempts)


def ready(record: NodeRecord) -> NodeObservation:
    """Return what the leader holds of a node that is well."""
    info = NodeInfo(
        record.node_id,
        record.name,
        1,
        "boot",
        "0.1.0",
        "10.0.0.1",
        7401,
        Platform(),
        "20.10",
        NodeCapacity(4_000, 8 * 1024**3),
    )
    return NodeObservation(NodeCondition.READY, 5.0, info)


def running(task: TaskAssignment, *, health: Health = Health.NONE) -> AttemptReport:
    """Return the report of a task that runs."""
    return AttemptReport(task.task_id, 1, AttemptState.RUNNING, health, address="10.192.2.2")


@asynccontextmanager
async def cluster(
    schedulers: int = 1,
    *,
    leads: bool = True,
    new_store: Callable[[], Store] | None = None,
    authority: CertificateAuthority | None = None,
) -> AsyncIterator[Cluster]:
    """Serve a cluster of some schedulers; the first leads unless a test says otherwise.

    A store that is not new is emptied first. With an authority the cluster issues certificates, and
    has the user "root".
    """
    made = Cluster(schedulers, new_store or memory_stores())
    for item in (await made.writer.list(keys.KEY_ROOT)).items:
        await made.writer.commit(Txn((), (Delete(item.key),)))
    keyring = KeyringRecord((GossipKey(0, b"k" * 32, primary=True),))
    await made.writer.commit(
        Txn(
            (),
            (
                Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),
                Put(keys.GOSSIP_KEYRING_KEY, encode(keyring)),
            ),
        )
    )
    if authority is not None:
        await _found(made, authority)
    try:
        async with _serving(made.schedulers):
            if leads:
                made.lead()
            yield made
    finally:
        for store in (*made.stores, made.writer):
            await store.close()


async def _found(made: Cluster, authority: CertificateAuthority) -> None:
    """Make an authority the cluster's own."""
    now_unix_s = SystemClock().unix_s()
    sealer = made.first.sealer
    own = (encrypt_ca(authority, sealer, now_unix_s),)
    record = AuthorityRecord(own, own)
    root = User("root", Role.ADMIN)
    writes = (Put(keys.CA_KEY, encode(record)), Put(keys.user_key("root"), encode(root)))
    await made.writer.commit(Txn((), writes))
    for each in made.schedulers:
        each.certificates = CertificateIssuer(each.scheduler_id, sealer, made.clock.unix_s, record)


@asynccontextmanager
async def _serving(schedulers: list[ApiScheduler]) -> AsyncIterator[None]:
    if not schedulers:
        yield
        return
    async with schedulers[0].serving(), _serving(schedulers[1:]):
        yield


async def with_nodes(made: Cluster, count: int) -> None:
    """Register nodes n1 to n<count>, all ready."""
    await made.register(*(a_node(number) for number in range(1, count + 1)))
    made.lead()


def events(*told: Event) -> Put:
    """Return the write of events into the first slot of the ring."""
    return Put(keys.event_key(0), encode(EventBatch(told)))


def project_of(*services: ServiceSpec, name: str = "shop") -> ProjectSpec:
    """Return a project of services."""
    return ProjectSpec(name, services)


def orphan(number: int) -> Orphan:
    """Return a container that no assignment explains."""
    return Orphan(TaskId(an_id(number)))
