"""Implements the gRPC service for nodes (`NodeService` in node.proto).

While this scheduler leads, it holds the term's `NodeStreams`; otherwise it redirects nodes to the
leader. A message that violates the protocol is refused with a reason, never just by closing the
stream.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, TypeAlias

import grpc

from dray.addresses import HostPort, parse_host_port
from dray.api.v1 import node_pb2, node_pb2_grpc, state_pb2
from dray.clock import Clock, sleep_in_step
from dray.cluster import node_messages as m
from dray.cluster.mesh import is_mesh_address
from dray.cluster.metrics import MetricsDocument
from dray.cluster.relay_messages import OpenRelay, TaskImageTarget
from dray.convert import CHUNK_BYTES_MAX, WIRE_MINOR, from_proto, to_proto
from dray.convert.node_messages import NODE_TO_LEADER_CONVERTER
from dray.daemon.log import Logger
from dray.errors import (
    AmbiguousWrite,
    DrayError,
    InvalidRequest,
    NotFound,
    NotLeader,
    PermissionDenied,
    Unavailable,
)
from dray.images import HELD_CHAINS_MAX, is_digest
from dray.model import (
    ContentRef,
    Epoch,
    NodeRecord,
    ReachKind,
    StoreRevision,
    WitnessEvidence,
)
from dray.names import NodeId, SchedulerId, TaskId, id_bytes, id_text
from dray.scheduler.access.callers import Authenticator, guard_stream, read_peer_host
from dray.scheduler.access.core.ca_rotation import active_cas, ca_id_of
from dray.scheduler.nodes.copies import NodeCopier
from dray.scheduler.nodes.core.admission import (
    Registration,
    check_cluster_id,
    check_hello,
    find_or_register,
)
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.nodes.core.image_sources import find_task_record, image_sources
from dray.scheduler.nodes.core.mesh import MeshDirectory, find_public_address
from dray.scheduler.nodes.core.project_networks import list_project_networks
from dray.scheduler.nodes.gossip_key_retirement import retire_gossip_keys
from dray.scheduler.nodes.images import copy_service_image
from dray.scheduler.nodes.lease_granter import renew_as_deputy
from dray.scheduler.nodes.loop_throttle import LoopThrottle
from dray.scheduler.nodes.message_encoder import MessageEncoder
from dray.scheduler.nodes.migration_notice import announce_migration
from dray.scheduler.nodes.relays import RELAY_OPEN_TIMEOUT_S, NodeRelayBroker
from dray.scheduler.nodes.removals import was_node_removed
from dray.scheduler.nodes.roles import sync_node_roles
from dray.scheduler.nodes.streams import NodeConnection, NodeStreams
from dray.scheduler.planning.catch import call_catching_errors
from dray.scheduler.planning.wall_clock import UNSET_CLOCK, WallClock
from dray.scheduler.state.core.interfaces import Leadership
from dray.scheduler.state.transfers import Transfers
from dray.scheduler.store.core.records import ContentRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Conflict, Store, Txn
from dray.utils.http_client import Transport

HELLO_TIMEOUT_S: Final = 5.0
WRITE_TIMEOUT_S: Final = 30.0  # a node that does not read for this long is disconnected
ELECTION_WAIT_TIMEOUT_S: Final = 2.0  # a node waits here this long for the next leader
ELECTION_POLL_INTERVAL_S: Final = 0.1
CONFIG_PUSH_INTERVAL_S: Final = 0.5
NETWORKS_PUSH_INTERVAL_MIN_S: Final = 0.05
REGISTER_ATTEMPTS_MAX: Final = 5
CONCURRENT_ADMISSIONS_MAX: Final = 32  # nodes that are registered and welcomed at once
GOSSIP_SEEDS_MAX: Final = 16
REMOVED_NODES_MAX: Final = 1_000  # nodes removed in this term that others are told about

ContentReader: TypeAlias = Callable[[str, ContentRef], Awaitable[ContentRecord]]
"""Reads the content of a project, decrypted.

Raises `NotFound` when it is no longer kept.
"""
MetricsReader: TypeAlias = Callable[[NodeId, TaskId, str], Awaitable[MetricsDocument]]
"""Returns the document at a path to a task of a node, if that may read metrics."""
LeaderProbeCallback: TypeAlias = Callable[[WitnessEvidence, Epoch], None]
"""Receives a node's probe result for the host of the leader of that epoch."""


@dataclass(frozen=True, slots=True)
class SchedulerIdentity:
    """This scheduler: its id, its version of dray, and the node that it runs on, if any."""

    scheduler_id: SchedulerId
    version: str
    node_id: NodeId | None = None


class NodeService(node_pb2_grpc.NodeServiceServicer):
    """Serves nodes. `begin_term` and `end_term` mark the terms of this scheduler."""

    def __init__(
        self,
        identity: SchedulerIdentity,
        *,
        store: Store,
        snapshot: Callable[[], Snapshot],
        wait_revision: Callable[[StoreRevision], Awaitable[None]],
        leadership: Leadership,
        read_content: ContentReader,
        note_leader: LeaderProbeCallback,
        random_bits: Callable[[int], int],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Make the service of a scheduler that does not lead.

        Args:
            wait_revision: Waits until the mirror has reached a revision.
            read_content: Reads configs, secrets and credentials.
            note_leader: Called with what nodes found about the leader's host.
        """
        self._identity = identity
        self._store = store
        self._get_snapshot = snapshot
        self._wait_revision = wait_revision
        self._leadership = leadership
        self._read_content = read_content
        self._on_leader_probe = note_leader
        self._clock = clock
        self._log = log
        self._streams: NodeStreams | None = None
        # Separate queues: behind the reports of all connected nodes, a Hello would time out.
        self._admission_throttle = LoopThrottle()
        self._report_throttle = LoopThrottle()
        self._admission_semaphore = asyncio.Semaphore(CONCURRENT_ADMISSIONS_MAX)
        self._cached_node_records: Mapping[NodeId, NodeRecord] = {}
        self._cached_zones: dict[NodeId, str] = {}
        self._cached_node_ids: frozenset[NodeId] = frozenset()
        self._mesh_directory = MeshDirectory({})
        self._networks: tuple[m.ProjectNetwork, ...] = ()
        self._network_sources: tuple[object, object] = (None, None)
        self._encoder = MessageEncoder()
        self._reserved_subnets: set[int] = (
            set()
        )  # subnets, by position, of nodes that are being registered
        self._authenticator: Authenticator | None = None
        self.read_metrics: MetricsReader | None = None  # set before the server starts
        self.serve_webhook: Callable[[Transport], Awaitable[None]] | None = None  # likewise
        self.relays = NodeRelayBroker(self._current_streams, random_bits=random_bits, clock=clock)
        self.transfers = Transfers(
            self.relays,
            lambda node_id: self._current_streams().observations.node_info(node_id),
            lambda size: random_bits(size * 8).to_bytes(size),
            clock,
        )
        self._copier = NodeCopier(self.transfers, self.relays, lambda: self._cached_zones, clock)

    def add_to(self, server: grpc.aio.Server, callers: Authenticator | None = None) -> None:
        """Register all RPCs with a server that is not started yet.

        Args:
            callers: Authenticates callers; None: every caller is trusted.
        """
        self._authenticator = callers
        node_pb2_grpc.add_NodeServiceServicer_to_server(self, server)

    # ---- the term

    @property
    def streams(self) -> NodeStreams | None:
        """The streams of this scheduler's term; None: it does not lead."""
        return self._streams

    def begin_term(self, epoch: Epoch, wall_clock: WallClock = UNSET_CLOCK) -> NodeStreams:
        """Lead from now on: nodes may connect."""
        assert self._streams is None, "the last term has not ended"
        snapshot = self._get_snapshot()
        down = {
            node_id
            for node_id, verdict in snapshot.node_verdicts.items()
            if verdict.down_since_unix_s > 0
        }
        self._streams = NodeStreams(
            epoch,
            clock=self._clock,
            log=self._log,
            registered=self._registered_node_ids,
            expected=frozenset(snapshot.nodes) - down,
            node_name_of=self._node_name_of,
            zones=lambda: self._cached_zones,
            wall_clock=wall_clock,
        )
        return self._streams

    def _node_name_of(self, node_id: NodeId) -> str:
        """Return a node's name; its id if it is not registered, or the mirror is resyncing."""
        with contextlib.suppress(Unavailable):  # the mirror is resyncing
            if (record := self._get_snapshot().nodes.get(node_id)) is not None:
                return record.name
        return node_id

    def _registered_node_ids(self) -> frozenset[NodeId]:
        """Return the registered nodes; the last known ones while the mirror resyncs."""
        with contextlib.suppress(Unavailable):  # the mirror is resyncing
            nodes = self._get_snapshot().nodes
            if nodes is not self._cached_node_records:
                self._cached_node_records, self._cached_node_ids = nodes, frozenset(nodes)
                self._cached_zones = {key: node.zone for key, node in nodes.items() if node.zone}
        return self._cached_node_ids

    def end_term(self) -> None:
        """End the term: every stream ends with the new leader's address, if it is known."""
        if self._streams is not None:
            self._streams.close(self._not_leader_message())
            self._streams = None
        self.relays.close()

    async def run(self, streams: NodeStreams) -> None:
        """Judge nodes and send them their configuration until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(streams.run(), name="judge-nodes")
            group.create_task(self._push_node_configs(streams), name="configure-nodes")
            group.create_task(self._push_networks(streams), name="push-networks")
            retiring = retire_gossip_keys(
                self._store, self._get_snapshot, streams, self._clock, self._log
            )
            group.create_task(retiring, name="retire-keys")
            moving = announce_migration(
                self._store, self._get_snapshot, streams, self._clock, self._log
            )
            group.create_task(moving, name="tell-move")
            roles = sync_node_roles(
                self._store, self._get_snapshot, streams, self._clock, self._log
            )
            group.create_task(roles, name="keep-roles")

    def _current_streams(self) -> NodeStreams:
        """Return the term's streams.

        Raises:
            NotLeader: Another scheduler leads.
        """
        if self._streams is None:
            leader = self._leadership.leader()
            context = {"leader": str(leader.address)} if leader else {}
            raise NotLeader("another scheduler leads", context=context)
        return self._streams

    # ---- sessions

    async def Session(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        """Serve a node's stream; see node.proto."""
        del request_iterator  # read through the context
        try:
            self._get_snapshot()
        except Unavailable as error:  # just started: the node tries another scheduler
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        hello = await self._read_hello(context)
        if not isinstance(hello, m.Refused):
            hello = self._authenticate_hello(hello, context)
        if isinstance(hello, m.Refused):
            await self._write(context, hello, None)
            return
        streams = self._streams or await self._wait_for_election(hello)
        if streams is None:
            await self._write(context, self._build_redirect(hello, read_peer_host(context)), None)
            return
        node = hello.node
        if original := await streams.find_original_of_clone(
            node.node_id, node.boot_id, read_peer_host(context)
        ):
            text = f"this host is a copy of {node.name}, which runs at {original}"
            await self._write(context, m.Refused(m.RefusedReason.CLONE, text, 30.0), None)
            return
        async with self._admission_semaphore:
            opened = await self._admit_and_open(hello, streams)
        if not isinstance(opened, NodeConnection):
            await self._write(context, opened, None)
            return
        opened.peer_host = read_peer_host(context)
        try:
            # `NodeStreams` ends a removed node's session, with the order to stop its tasks.
            async with self._guard_certificate(context, node.node_id):
                await self._pump_messages(context, opened, streams)
        except PermissionDenied as error:  # the node reconnects, with a newer certificate if any
            self._log.warning("stream revoked", node=node.name, reason=error.message)
        finally:
            streams.handle_stream_closed(opened)

    async def CheckIdentity(self, request: Any, context: Any) -> node_pb2.CheckIdentityResponse:
        """Tell a starting host whether another one runs under its node id."""
        try:
            if request.cluster_id != id_bytes(self._get_snapshot().cluster.cluster_id):
                raise PermissionDenied("this scheduler serves another cluster")
            node_id = NodeId(id_text(request.node_id))
            self._check_caller(context, node_id)
            streams = self._current_streams()
        except DrayError as error:
            await context.abort(grpc.StatusCode(_grpc_status(error)), str(error))
            raise
        original = await streams.find_original_of_clone(
            node_id, request.boot_id, read_peer_host(context)
        )
        return node_pb2.CheckIdentityResponse(original_address=original)

    async def RenewGrants(self, request: Any, context: Any) -> node_pb2.RenewGrantsResponse:
        """Renew the singleton leases of a node that has no stream yet, or a slow one."""
        try:
            node_id = NodeId(id_text(request.node_id))
            self._check_member(context, node_id)
            if request.cluster_id != id_bytes(self._get_snapshot().cluster.cluster_id):
                raise PermissionDenied("this scheduler serves another cluster")
            claims = [from_proto(claim, m.GrantClaim, name="claims") for claim in request.claims]
            if self._streams is None and request.accepts_deputy:
                reply = await renew_as_deputy(self._store, self._get_snapshot(), node_id, claims)
            else:
                reply = await self._current_streams().lease_granter.renew_held(node_id, claims)
        except DrayError as error:
            await context.abort(grpc.StatusCode(_grpc_status(error)), str(error))
            raise
        return node_pb2.RenewGrantsResponse(
            task_ids=[id_bytes(grant.task_id) for grant in reply.grants if not grant.wait_s],
            duration_s=m.GRANT_S + reply.extension_s,
        )

    async def _wait_for_election(self, hello: m.Hello) -> NodeStreams | None:
        """Hold a node's call until an election ends; return the streams if this scheduler won.

        It waits while there is no leader, or the node finds the leader's host silent.
        """
        # The node is redirected, and calls again.
        with contextlib.suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(ELECTION_WAIT_TIMEOUT_S):
                while self._streams is None and self._has_lost_leader(hello):
                    newer = StoreRevision(self._get_snapshot().revision + 1)
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(ELECTION_POLL_INTERVAL_S):
                            await self._wait_revision(newer)
        return self._streams

    def _has_lost_leader(self, hello: m.Hello) -> bool:
        leader, probe = self._leadership.leader(), hello.last_leader
        if leader is None:
            return True
        is_silent = probe is not None and probe.reach is ReachKind.SILENT
        return is_silent and leader.epoch == hello.last_leader_epoch

    async def _admit_and_open(
        self, hello: m.Hello, streams: NodeStreams
    ) -> NodeConnection | m.Refused | m.NotLeader:
        """Return the stream of a node that may connect, or the refusal."""
        try:
            admitted = await self._admit(hello, streams)
            if not isinstance(admitted, m.Refused | m.NotLeader):
                if ignored := dict(hello.node.labels).keys() - dict(admitted.record.labels).keys():
                    self._log.warning(
                        "protected labels ignored",
                        node=admitted.record.name,
                        labels=sorted(ignored),
                    )
                async with self._admission_throttle:
                    push = self._build_push_if_needed(hello.node.node_id, streams)
                    welcome = self._build_welcome(admitted, hello, streams)
                    link = streams.open(hello, welcome, push)
                    link.confirm_if_held(hello.assignment_digest, self._encoder.digest_assignment)
                    return link
        except Unavailable:  # the term has ended, or the mirror is resyncing
            admitted = self._not_leader_message()
        self._log.info(
            "node refused",
            node=hello.node.name,
            node_id=hello.node.node_id,
            reason=admitted.reason.name if isinstance(admitted, m.Refused) else "NOT_LEADER",
        )
        return admitted

    def _build_push_if_needed(
        self, node_id: NodeId, streams: NodeStreams
    ) -> m.AssignmentPush | None:
        """Return a node's assignment, unless the dispatcher has it ready for its first stream."""
        if node_id in streams.latest_assignments and not streams.observations.node_info(node_id):
            return None
        snapshot = self._get_snapshot()
        return build_assignment_push(snapshot, node_id, streams.get_push_cache(snapshot))

    async def _read_hello(self, context: Any) -> m.Hello | m.Refused:
        try:
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                request = await context.read()
            hello = (
                None if request is grpc.aio.EOF else NODE_TO_LEADER_CONVERTER.from_proto(request)
            )
            if isinstance(hello, m.Hello):
                cluster_id = id_text(request.cluster_id) if request.cluster_id else ""
                return check_cluster_id(hello, cluster_id, self._get_snapshot().cluster) or hello
        except InvalidRequest as error:
            return m.Refused(m.RefusedReason.PROTOCOL, str(error), retry_after_s=30.0)
        except TimeoutError:
            pass
        return m.Refused(m.RefusedReason.PROTOCOL, "the first message must be a Hello")

    @property
    def _has_ca(self) -> bool:
        """Whether the cluster has a CA, so that nodes are authenticated."""
        return self._authenticator is not None and self._authenticator.has_ca

    def _authenticate_hello(self, hello: m.Hello, context: Any) -> m.Hello | m.Refused:
        """Return the Hello, or a refusal if the caller is not the node that it names."""
        try:
            self._check_caller(context, hello.node.node_id)
        except PermissionDenied as error:
            self._log.warning("node refused", node_id=hello.node.node_id, reason=error.message)
            return m.Refused(m.RefusedReason.NOT_REGISTERED, str(error), retry_after_s=30.0)
        self._record_leader_probe(hello)
        authority_id = self._authenticator.issuer_ca_id(context) if self._authenticator else ""
        node = replace(hello.node, authority_id=authority_id, wire_minor=hello.wire_minor)
        return replace(hello, node=node)

    def _check_caller(self, context: Any, node_id: NodeId) -> None:
        """Check that a call comes from the node that it names.

        Raises:
            PermissionDenied: It is not.
        """
        if self._authenticator is not None:
            self._authenticator.check_caller_is_node(context, node_id)

    def _check_member(self, context: Any, node_id: NodeId) -> None:
        """Like `_check_caller`, but also refuse a node that was removed."""
        if self._authenticator is not None:
            self._authenticator.check_caller_is_node(context, node_id)
            self._authenticator.check_node_is_registered(node_id)

    def _recheck_member(self, context: Any, node_id: NodeId) -> None:
        """Like `_check_member`; a stream outlives its CA if the node has moved to a newer one."""
        info = self._current_streams().observations.node_info(node_id)
        if info is None or info.authority_id not in self._trusted_ca_ids(self._get_snapshot()):
            self._check_caller(context, node_id)
        if self._authenticator is not None:
            self._authenticator.check_node_is_registered(node_id)

    def _guard_certificate(
        self, context: Any, node_id: NodeId
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a guard that interrupts a session when the CA of its certificate is retired."""
        checked_cas: object = None

        def check() -> None:
            nonlocal checked_cas
            cas = self._get_snapshot().authority
            if cas is not checked_cas:  # an idle leader does not verify every node every second
                self._check_caller(context, node_id)
                checked_cas = cas

        return guard_stream(check) if self._has_ca else contextlib.nullcontext()

    async def _admit(
        self, hello: m.Hello, streams: NodeStreams
    ) -> Registration | m.Refused | m.NotLeader:
        """Return a node's entry, registering it if needed, or the refusal."""
        try:
            was_removed = await self._was_removed(hello)
        except DrayError:
            return m.NotLeader()  # the store is unavailable: the node retries
        for _ in range(REGISTER_ATTEMPTS_MAX):
            snapshot = self._get_snapshot()
            refused = check_hello(hello, snapshot.cluster, streams.epoch)
            is_known = hello.node.node_id in snapshot.nodes
            if is_known and refused and refused.reason is m.RefusedReason.TOO_OLD:
                streams.observations.record_too_old(hello.node.node_id, refused.message)
            now_unix_s = self._clock.unix_s()
            result = refused or find_or_register(
                hello,
                snapshot,
                now_unix_s,
                taken=self._reserved_subnets,
                has_authority=self._has_ca,
                was_removed=was_removed,
            )
            is_gone = isinstance(result, m.Refused) and result.reason is m.RefusedReason.REMOVED
            if is_gone and snapshot.revision < streams.epoch.create_revision:
                return m.NotLeader()  # a node of the last term may not be in the mirror yet
            if isinstance(result, m.Refused) or result.txn is None:
                return result
            try:
                with self._reserve_subnet(result.subnet_number):
                    if await self._register(result.txn):
                        self._log.info(
                            "node registered", node=result.record.name, node_id=hello.node.node_id
                        )
                        return result
            except AmbiguousWrite:
                await self._clock.sleep(0.1)  # the mirror will show whether it was applied
            except DrayError:
                return m.NotLeader()  # the store is unavailable: the node retries
        return m.NotLeader()

    async def _was_removed(self, hello: m.Hello) -> bool:
        """Return whether the removal of a node from an earlier generation is on record."""
        snapshot, node_id = self._get_snapshot(), hello.node.node_id
        if node_id in snapshot.nodes or not 0 < hello.generation < snapshot.cluster.generation:
            return False
        return await was_node_removed(self._store, node_id)

    async def _register(self, txn: Txn) -> bool:
        """Write an entry, and wait for the mirror; return False after a conflict."""
        outcome = await self._store.commit(txn)
        await self._wait_for_mirror(outcome.revision)
        return not isinstance(outcome, Conflict)

    @contextlib.contextmanager
    def _reserve_subnet(self, subnet: int | None) -> Iterator[None]:
        """Reserve a subnet while its node is being registered."""
        taken = set() if subnet is None else {subnet}
        self._reserved_subnets |= taken
        try:
            yield
        finally:
            self._reserved_subnets -= taken

    async def _wait_for_mirror(self, revision: StoreRevision) -> None:
        """Wait at most 1 s until the mirror has reached a revision."""
        try:
            async with asyncio.timeout(1.0):
                await self._wait_revision(revision)
        except TimeoutError:
            return

    async def _pump_messages(
        self, context: Any, link: NodeConnection, streams: NodeStreams
    ) -> None:
        """Carry messages both ways until one side ends the stream."""
        async with asyncio.TaskGroup() as group:
            reading = group.create_task(self._read_messages(context, link, streams), name="read")
            await self._write_messages(context, link, streams.epoch)
            reading.cancel()

    async def _read_messages(
        self, context: Any, link: NodeConnection, streams: NodeStreams
    ) -> None:
        """Handle a node's messages until it ends the stream; unreadable ones are skipped."""
        while (request := await context.read()) is not grpc.aio.EOF:
            async with self._report_throttle:
                error = call_catching_errors(partial(_decode_and_dispatch, streams, link, request))
                if error is not None:
                    streams.handle_unreadable_message(link, error)
        streams.handle_stream_closed(link)

    async def _write_messages(self, context: Any, link: NodeConnection, epoch: Epoch) -> None:
        while (message := await link.next_message()) is not None:
            is_last = isinstance(message, m.Refused | m.NotLeader)
            try:
                async with asyncio.timeout(WRITE_TIMEOUT_S):
                    await self._write(context, message, None if is_last else epoch)
            except TimeoutError:
                self._log.warning("node does not read its stream", reason="disconnected")
                return
            except Unavailable:  # without a cluster: this scheduler ends
                return

    async def _write(self, context: Any, message: m.Down, epoch: Epoch | None) -> None:
        snapshot = self._get_snapshot()
        self._encoder.forget_removed(snapshot.services)
        response = self._encoder.to_proto(
            message,
            cluster_id=id_bytes(snapshot.cluster.cluster_id),
            epoch=None if epoch is None else to_proto(epoch, state_pb2.Epoch),
            sent_unix_s=self._clock.unix_s(),
        )
        await context.write(response)

    def _record_leader_probe(self, hello: m.Hello) -> None:
        """Record a node's probe result for the last leader's host, unless the node was removed."""
        if self._has_ca and hello.node.node_id not in self._get_snapshot().nodes:
            return
        if hello.last_leader is not None and hello.last_leader_epoch is not None:
            self._on_leader_probe(hello.last_leader, hello.last_leader_epoch)

    def _not_leader_message(self) -> m.NotLeader:
        leader = self._leadership.leader()
        if leader is None or leader.scheduler_id == self._identity.scheduler_id:
            return m.NotLeader()
        return m.NotLeader(leader.address, leader.epoch)

    def _build_redirect(self, hello: m.Hello, caller: str) -> m.NotLeader:
        """Name the leader; to a node with a mesh address, by its public address if it has one."""
        message = self._not_leader_message()
        if message.leader is None or not is_mesh_address(hello.node.advertise_address):
            return message
        with contextlib.suppress(Unavailable):  # the mirror is resyncing
            public = find_public_address(self._get_snapshot(), message.leader, caller)
            return m.NotLeader(public, message.epoch)
        return message

    # ---- configuration of nodes

    def _build_welcome(
        self, admitted: Registration, hello: m.Hello, streams: NodeStreams
    ) -> m.Welcome:
        snapshot = self._get_snapshot()
        seeds = _gossip_seeds(streams, hello.node.node_id)
        [config] = self._build_node_configs(snapshot, [admitted.record])
        return m.Welcome(
            snapshot.cluster,
            replace(config, gossip_seeds=seeds),
            self._identity.scheduler_id,
            self._identity.version,
            WIRE_MINOR,
            self._identity.node_id,
        )

    def _build_node_configs(
        self, snapshot: Snapshot, records: Iterable[NodeRecord], removed: tuple[NodeId, ...] = ()
    ) -> Iterator[m.NodeConfig]:
        schedulers, authorities = _scheduler_addresses(snapshot), self._trusted_ca_ids(snapshot)
        logins = _list_logins(snapshot)
        for record in records:
            yield m.NodeConfig(
                *(record, snapshot.keyring, (), schedulers, removed, authorities),
                encryption=snapshot.cluster.encryption,
                mesh_peers=self._get_mesh_directory(snapshot).list_peers(record),
                range6_cidr=snapshot.cluster.range6_cidr,
                login=logins.get(record.node_id, m.NodeLogin()),
                networks=self._get_networks(snapshot),
            )

    def _get_networks(self, snapshot: Snapshot) -> tuple[m.ProjectNetwork, ...]:
        """Return the networks of projects: the same object until they change."""
        projects, users = self._network_sources
        if projects is not snapshot.projects or users is not snapshot.users:
            self._network_sources = (snapshot.projects, snapshot.users)
            if (networks := list_project_networks(snapshot)) != self._networks:
                self._networks = networks
        return self._networks

    async def _push_networks(self, streams: NodeStreams) -> None:
        """Send changed networks at once: a script may use one right after `up`."""
        sent = self._networks
        while True:
            with contextlib.suppress(Unavailable):  # the mirror is resyncing
                snapshot = self._get_snapshot()
                if (networks := self._get_networks(snapshot)) is not sent:
                    sent = networks
                    streams.send_networks(networks)
                await self._wait_revision(StoreRevision(snapshot.revision + 1))
            await self._clock.sleep(NETWORKS_PUSH_INTERVAL_MIN_S)

    def _get_mesh_directory(self, snapshot: Snapshot) -> MeshDirectory:
        if self._mesh_directory.nodes is not snapshot.nodes:
            self._mesh_directory = MeshDirectory(snapshot.nodes)
        return self._mesh_directory

    def _trusted_ca_ids(self, snapshot: Snapshot) -> tuple[str, ...]:
        """Return the ids of the CAs that nodes should trust, the signing one first."""
        if not self._has_ca or snapshot.authority is None:
            return ()
        return tuple(map(ca_id_of, active_cas(snapshot.authority, self._clock.unix_s())))

    async def _push_node_configs(self, streams: NodeStreams) -> None:
        """Send nodes their configuration whenever something of it has changed."""
        last_sent: tuple[Snapshot, list[NodeId], tuple[str, ...]] | None = None
        last_version: tuple[object, ...] = ()
        registered: frozenset[NodeId] = frozenset()
        removed: tuple[NodeId, ...] = ()
        while True:
            await sleep_in_step(self._clock, CONFIG_PUSH_INTERVAL_S)
            try:
                snapshot = self._get_snapshot()
            except Unavailable:  # the mirror is resyncing
                continue
            authorities = self._trusted_ca_ids(snapshot)
            version = (snapshot.revision, streams.opened_stream_count, authorities)
            if version == last_version:
                continue
            last_version, connected = version, streams.connected_nodes()
            is_same = last_sent is not None and last_sent[1:] == (connected, authorities)
            if (
                last_sent is None
                or not is_same
                or not _has_same_node_config(last_sent[0], snapshot)
            ):
                last_sent = (snapshot, connected, authorities)
                gone = sorted(registered - snapshot.nodes.keys())
                removed = (*removed, *gone)[-REMOVED_NODES_MAX:]
                registered = frozenset(snapshot.nodes)
                records = filter(None, map(snapshot.nodes.get, connected))
                for config in self._build_node_configs(snapshot, records, removed):
                    streams.send_node_config(config.record.node_id, config)

    # ---- contents and relays

    async def GetContent(self, request: Any, context: Any) -> node_pb2.GetContentResponse:
        """Return the content of a config or secret that the node's assignment refers to."""
        try:
            self._check_member(context, NodeId(id_text(request.node_id)))
            return await self._read_assigned_content(request)
        except DrayError as error:
            await context.abort(grpc.StatusCode(_grpc_status(error)), str(error))
            raise

    async def _read_assigned_content(
        self, request: node_pb2.GetContentRequest
    ) -> node_pb2.GetContentResponse:
        streams = self._current_streams()
        node_id = NodeId(id_text(request.node_id))
        _check_connected(streams, node_id, request.life)
        ref = from_proto(request.content, ContentRef, name="content")
        push = streams.latest_assignments.get(node_id)
        allowed = {
            (parts.project, content)
            for parts in (push.projects if push else ())
            for content in parts.contents
        }
        if (request.project, ref) not in allowed:
            name = streams.node_name_of(node_id)
            raise PermissionDenied(f"no task of node {name} uses {ref.key} of {request.project}")
        record = await self._read_content(request.project, ref)
        return node_pb2.GetContentResponse(content=record.content, salt=record.salt)

    async def CopyImage(self, request: Any, context: Any) -> None:  # type: ignore[override]
        """Send a node the image of one of its tasks, from another node or a backup target."""
        try:
            node_id, task_id = NodeId(id_text(request.node_id)), TaskId(id_text(request.task_id))
            self._check_member(context, node_id)
            streams = self._current_streams()
            _check_connected(streams, node_id, request.life)
            observations = streams.observations
            infos = filter(None, map(observations.node_info, streams.connected_nodes()))
            platforms = {info.node_id: info.platform for info in infos}
            observed = observations.observed()
            engines_down = {
                peer
                for peer, node in observed.nodes.items()
                if node.engine_unresponsive_since_unix_s
            }
            sources = image_sources(
                self._get_snapshot(), observed.attempts, platforms, node_id, task_id, engines_down
            )
            chains = tuple(filter(is_digest, request.held_chains[:HELD_CHAINS_MAX]))
            sources = [(peer, replace(lookup, held_chains=chains)) for peer, lookup in sources]
            async with guard_stream(partial(self._recheck_member, context, node_id)):
                target = (node_id, OpenRelay(task_image=TaskImageTarget(task_id)))
                try:
                    await copy_service_image(self._copier, target, sources, is_partial=bool(chains))
                except NotFound:
                    record = find_task_record(self._get_snapshot(), node_id, task_id)
                    traffic = self.transfers.images
                    if record is None or not await traffic.load_from_backup(node_id, record):
                        raise
        except DrayError as error:
            await context.abort(grpc.StatusCode(_grpc_status(error)), error.message)

    async def ReadMetrics(self, request: Any, context: Any) -> None:  # type: ignore[override]
        """Send metrics or scrape targets to a node, for one of its tasks."""
        try:
            node_id, task_id = NodeId(id_text(request.node_id)), TaskId(id_text(request.task_id))
            self._check_member(context, node_id)
            _check_connected(self._current_streams(), node_id, request.life)
            assert self.read_metrics is not None
            document = await self.read_metrics(node_id, task_id, request.path)
        except DrayError as error:
            await context.abort(grpc.StatusCode(_grpc_status(error)), error.message)
            raise
        for start in range(0, len(document.compressed), CHUNK_BYTES_MAX):
            piece = document.compressed[start : start + CHUNK_BYTES_MAX]
            await context.write(
                node_pb2.ReadMetricsResponse(content_type=document.content_type, compressed=piece)
            )

    async def ForwardWebhook(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        """Serve a connection that a node's proxy has received."""
        del request_iterator

        async def send(data: bytes) -> None:
            await context.write(node_pb2.ForwardWebhookResponse(data=data))

        async def receive() -> bytes:
            return b"" if (request := await context.read()) is grpc.aio.EOF else request.data

        try:
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                if (first := await context.read()) is grpc.aio.EOF:
                    return
            self._check_member(context, NodeId(id_text(first.node_id)))
        except TimeoutError:
            await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "no node has named itself")
        except DrayError as error:
            await context.abort(grpc.StatusCode(_grpc_status(error)), error.message)
        else:
            assert self.serve_webhook is not None
            await send(b"")
            await self.serve_webhook(Transport(send, receive))

    async def Relay(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        """Carry one call of a user to the node; see node.proto."""
        del request_iterator
        try:
            async with asyncio.timeout(RELAY_OPEN_TIMEOUT_S):
                request = await context.read()
            if request is grpc.aio.EOF or request.WhichOneof("message") != "hello":
                raise InvalidRequest("the first message must be a RelayHello")
            node_id = NodeId(id_text(request.hello.node_id))
            self._check_member(context, node_id)
            relay = self.relays.claim(request.hello)
        except TimeoutError:
            await context.abort(
                grpc.StatusCode.DEADLINE_EXCEEDED, "timed out waiting for a RelayHello"
            )
        except DrayError as error:
            await context.abort(grpc.StatusCode(_grpc_status(error)), str(error))
        else:
            with contextlib.suppress(PermissionDenied):  # the user's call reports a lost node
                async with guard_stream(partial(self._recheck_member, context, node_id)):
                    await relay.serve(context)


def _check_connected(streams: NodeStreams, node_id: NodeId, life: int) -> None:
    """Refuse a call from an incarnation of a node that has no stream."""
    observations = streams.observations
    if not observations.is_connected(node_id) or observations.incarnation_of(node_id) != life:
        name = streams.node_name_of(node_id)
        raise PermissionDenied(f"node {name} is not connected with boot number {life}")


def _decode_and_dispatch(streams: NodeStreams, link: NodeConnection, request: Any) -> None:
    message = NODE_TO_LEADER_CONVERTER.from_proto(request)
    if message is not None:
        streams.receive(link, message)


def _has_same_node_config(one: Snapshot, other: Snapshot) -> bool:
    """Return whether nodes' configurations are the same in two snapshots."""
    return (
        one.nodes is other.nodes
        and one.schedulers is other.schedulers
        and one.leader == other.leader
        and one.keyring == other.keyring
        and one.cluster.encryption == other.cluster.encryption
        and one.cluster.range6_cidr == other.cluster.range6_cidr
        and (one.users is other.users or _list_logins(one) == _list_logins(other))
    )


def _list_logins(snapshot: Snapshot) -> dict[NodeId, m.NodeLogin]:
    return {
        user.node_id: m.NodeLogin(user.name, user.projects, user.valid_from_unix_s)
        for user in snapshot.users.values()
        if user.node_id
    }


def _grpc_status(error: DrayError) -> Any:
    return next(status.value for status in grpc.StatusCode if status.value[0] == error.code.value)


def _gossip_seeds(streams: NodeStreams, joining: NodeId) -> tuple[HostPort, ...]:
    """Return connected members for joining gossip: those after the node in the ring of ids."""
    ring = streams.connected_nodes_after(joining, GOSSIP_SEEDS_MAX)
    infos = [streams.observations.node_info(node_id) for node_id in ring]
    return tuple(HostPort(info.advertise_address, info.gossip_port) for info in infos if info)


def _scheduler_addresses(snapshot: Snapshot) -> tuple[HostPort, ...]:
    """Return the addresses of the schedulers, the leader's first."""
    addresses = []
    for address in snapshot.scheduler_addresses:
        try:
            addresses.append(parse_host_port(address))
        except InvalidRequest:
            continue  # written by a newer version in another format
    return tuple(addresses)
