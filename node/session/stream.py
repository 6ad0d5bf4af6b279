"""Finds the leader and maintains the node's gRPC stream to it.

The node tries the schedulers in turn; a follower redirects it to the leader. It exchanges Hello and
Welcome with the leader, then sends reports and receives assignments until the stream closes. That
changes nothing on the node: containers keep running, and the node looks for the leader again.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import grpc

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, node_pb2_grpc, state_pb2
from dray.clock import Clock
from dray.cluster import node_messages
from dray.cluster.mesh import is_mesh_address
from dray.cluster.node_messages import (
    AssignmentPush,
    AssignmentResult,
    AssignmentUnchanged,
    Down,
    Goodbye,
    GoodbyeKind,
    GrantReply,
    Hello,
    IngressConfig,
    NotLeader,
    Ping,
    Pong,
    Refused,
    RefusedReason,
    ReleaseVolumes,
    RemoveOrphans,
    RemoveVolumes,
    Resync,
    SpecPush,
    Up,
    Welcome,
)
from dray.convert import WIRE_MINOR, from_proto, to_proto
from dray.convert.node_messages import LEADER_TO_NODE_CONVERTER, NODE_TO_LEADER_CONVERTER
from dray.daemon.log import Logger
from dray.errors import DeadlineExceeded, DrayError, InvalidRequest, PeerMisbehaved, Unavailable
from dray.machine.superseded import read_stale_etcd_marker
from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    ClusterRecord,
    ContentRef,
    Epoch,
    FaultKind,
    NodeInfo,
    StoreRevision,
    WitnessEvidence,
)
from dray.names import ClusterId, NodeId, RandomIds, id_bytes, id_text
from dray.node.agent.agent import Agent
from dray.node.agent.core.assignment import RejectedAssignment, RejectionKind
from dray.node.agent.core.identity import Identity, NodeConfig
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.tasks.contents import Content
from dray.node.certificate.files import CertificateStore
from dray.node.interfaces import Discovery
from dray.node.resources.core.clock_skew import ClockSkewEstimator
from dray.node.session.channels import open_stub
from dray.node.session.held_assignment import HeldAssignment
from dray.node.session.inbox import Inbox
from dray.node.session.leader_failover import is_host_unresponsive, wait_for_next_leader
from dray.node.session.reports import StatusReporter
from dray.node.system.faults import FaultRegistry
from dray.node.system.signals import cancel_and_discard
from dray.tls import Tls, client_channel
from dray.utils.backoff import Backoff
from dray.utils.grpc_text import describe_grpc_failure
from dray.views import EntryConfig
from dray.wire_versions import find_version_gap

CONNECT_TIMEOUT_S: Final = 5.0  # for the response to a Hello
UNRESPONSIVE_HOST_TIMEOUT_S: Final = 2.0  # the same if gossip cannot reach the scheduler's host
WRITE_TIMEOUT_S: Final = 30.0  # a leader that does not read for this long is disconnected
CONTENT_FETCH_TIMEOUT_S: Final = 10.0
SAVE_RETRY_INTERVAL_S: Final = 2.0  # before retrying an assignment that could not be saved
# How long a host reboot waits for a leader to announce itself to.
LEADER_WAIT_TIMEOUT_S: Final = 10.0
LEADER_POLL_INTERVAL_S: Final = 0.1
GOODBYE_TIMEOUT_S: Final = 2.0  # for the leader to close the stream after a goodbye
SCHEDULER_ADDRESSES_MAX: Final = 32
PORT_MAX: Final = 65_535
REDIRECTS_MAX: Final = 2  # consecutive redirects that are followed without a delay
REMOVED_RETRY_DELAY_S: Final = 2.0  # before a node that was refused as removed retries
REFUSED_RETRY_DELAY_S: Final = 15.0
RECONNECT_BACKOFF: Final = Backoff(first_s=0.25, max_s=5.0)


async def _ignore(_: object) -> None:
    """Ignore a message from the leader, as a node does that is only joining."""


@dataclass(frozen=True, slots=True)
class SessionSettings:
    """How to reach the schedulers.

    Attributes:
        schedulers: Their addresses; a leader may name more.
        certificate: The node's client certificate, or None for plain text.
        insecure: Allow plain text beyond this host.
        etcd_data_dir: Data directory of a managed etcd on this host. If that is superseded, it
            names a scheduler that this node may not know.
    """

    schedulers: tuple[HostPort, ...]
    certificate: CertificateStore | None = None
    insecure: bool = False
    etcd_data_dir: Path | None = None

    async def read_tls(self) -> Tls | None:
        """Return the certificate for a new connection."""
        return None if self.certificate is None else await self.certificate.read_async()

    @contextlib.asynccontextmanager
    async def open_stub(
        self, address: HostPort
    ) -> AsyncIterator[node_pb2_grpc.NodeServiceAsyncStub]:
        """Yield a scheduler's stub on a connection of its own."""
        async with open_stub(address, await self.read_tls(), insecure=self.insecure) as stub:
            yield stub


@dataclass(frozen=True, slots=True)
class SessionDependencies:
    """The parts of the node that the session connects with the leader."""

    disk: DataDirectory
    agent: Agent
    discovery: Discovery
    reporter: StatusReporter
    faults: FaultRegistry
    clock: Clock
    rng: random.Random
    log: Logger
    build_node_info: Callable[[int], NodeInfo]
    """Returns the node's description for a Hello, given its boot number."""
    on_config: Callable[[NodeConfig], Awaitable[None]] = _ignore
    """Called with each new configuration, before any assignment is accepted."""
    open_relay: Callable[[node_pb2.OpenRelay, HostPort], None] = lambda message, leader: None
    on_message: Callable[[Down], Awaitable[None]] = _ignore
    """Called with each message that is meant for a feature."""


@dataclass(frozen=True, slots=True)
class LeaderConnection:
    """The leader that the node is connected to."""

    address: HostPort
    channel: grpc.aio.Channel
    epoch: Epoch


@dataclass(frozen=True, slots=True)
class _Disconnect:
    """How a connection ended. Fields that are None default to the address list and the backoff."""

    next_address: HostPort | None = None
    retry_delay_s: float | None = None
    reason: str = ""


class Session:
    """The node's side of the stream, which is also its `ContentSource`."""

    def __init__(
        self,
        settings: SessionSettings,
        parts: SessionDependencies,
        identity: Identity,
        config: NodeConfig | None,
    ) -> None:
        """Make a session that is not connected.

        Args:
            config: The configuration saved in an earlier run of the daemon; None: it never joined.
        """
        self.settings = settings
        self._parts = parts
        self._agent = parts.agent
        self.identity = identity
        self.config = config
        self.connection: LeaderConnection | None = None
        self.trusted_ca_ids: tuple[str, ...] = ()
        """Ids of the cluster's trusted CAs, the signing one first."""
        self.login: node_messages.NodeLogin | None = None
        """This node's login; None: no leader has said whether it has one."""
        self.clock_skew = ClockSkewEstimator()
        self.is_node_id_in_use = False
        """Whether the leader's last response was that another daemon has this node's id."""
        self._call: Any = None
        self._inbox: Inbox | None = None
        self._write_task: asyncio.Task[None] | None = None
        self._send_lock = asyncio.Lock()
        self._is_joining = False
        self._is_leaving = False
        self._was_refused_as_removed = False
        self._has_reset_node_id = False
        self._goodbye_kind = GoodbyeKind.RESTART
        self._missing_spec_version: tuple[Epoch, StoreRevision] | None = None
        self._unsaved_assignment: AssignmentPush | None = None
        self._held_assignment = HeldAssignment()
        self._last_leader: tuple[NodeId | None, HostPort, Epoch] | None = None

    # ---- finding the leader ----------------------------------------------------------------------

    async def join_cluster(self) -> None:
        """Join the cluster: return once a leader has sent the node's configuration."""
        self._is_joining = True
        await self.run()
        self._is_joining = False

    async def run(self) -> None:
        """Keep a stream to the leader until cancelled, then say goodbye."""
        hint: HostPort | None = None
        turn = redirects = failures = 0
        while True:
            addresses = self.list_scheduler_addresses()
            if failures and (successor := await self._find_successor_scheduler()) is not None:
                addresses = tuple(dict.fromkeys((*addresses, successor)))
            reachable = [
                candidate for candidate in addresses if not self._is_unresponsive(candidate)
            ] or addresses
            address = hint or reachable[turn % len(reachable)]
            turn += 1
            disconnect = await self._connect(address)
            if self._is_joining and self.config is not None:
                return
            if self._is_leaving:
                self.connection = None
                await asyncio.get_running_loop().create_future()
            failures = 0 if self.connection is not None else failures + 1
            self.connection = None
            hint = disconnect.next_address
            redirects = redirects + 1 if hint is not None else 0
            self._parts.log.info(
                "not connected to the leader", address=str(address), reason=disconnect.reason
            )
            if disconnect.retry_delay_s is not None:
                await self._parts.clock.sleep(disconnect.retry_delay_s)
            elif hint is None or redirects > REDIRECTS_MAX:
                rounds = 1 + failures // len(addresses)
                await self._parts.clock.sleep(RECONNECT_BACKOFF.delay_s(rounds, self._parts.rng))

    def get_connection(self) -> LeaderConnection:
        """Return the connection to the leader, or raise `Unavailable`."""
        if self.connection is None:
            raise Unavailable("the node is not connected to a leader")
        return self.connection

    def list_scheduler_addresses(self) -> tuple[HostPort, ...]:
        """Return the schedulers of the command line, then those that a leader named."""
        known = self.config.schedulers if self.config is not None else ()
        return tuple(dict.fromkeys((*self.settings.schedulers, *known)))[:SCHEDULER_ADDRESSES_MAX]

    async def _find_successor_scheduler(self) -> HostPort | None:
        """Return the scheduler that has superseded this host's own; None: there is none."""
        if self.settings.etcd_data_dir is None:
            return None
        marker = await asyncio.to_thread(read_stale_etcd_marker, self.settings.etcd_data_dir)
        return None if marker is None else marker.new_cluster_scheduler

    def _is_unresponsive(self, address: HostPort) -> bool:
        return is_host_unresponsive(self._parts.discovery, address.host)

    async def _connect(self, address: HostPort) -> _Disconnect:
        """Connect to one scheduler until its stream ends."""
        tls = await self.settings.read_tls()
        channel = client_channel(address, tls, insecure=self.settings.insecure)
        try:
            return await self._handshake(address, channel)
        except grpc.aio.AioRpcError as error:
            return _Disconnect(reason=f"{error.code().name}: {error.details()}")
        except TimeoutError:
            return _Disconnect(reason="the connection timed out")
        except asyncio.CancelledError:
            await self._announce_restart()
            raise
        except InvalidRequest as error:
            return _Disconnect(
                reason=f"it sent a message that this version does not understand: {error}"
            )
        except DrayError as error:
            if not error.retryable:
                raise
            return _Disconnect(reason=str(error))
        finally:
            self._call = None
            await self._cancel_pending_io()
            await channel.close(0.0)

    async def _handshake(self, address: HostPort, channel: grpc.aio.Channel) -> _Disconnect:
        stub = node_pb2_grpc.NodeServiceStub(channel)
        hello = self._build_hello()
        self._call = stub.Session()
        self.clock_skew.reset()
        requested_at_s = self._parts.clock.monotonic_s()
        async with asyncio.timeout(
            UNRESPONSIVE_HOST_TIMEOUT_S if self._is_unresponsive(address) else CONNECT_TIMEOUT_S
        ):
            await self._send(hello)
            inbox = self._inbox = Inbox(self._call.read)
            response = await inbox.take()
        if response is grpc.aio.EOF:
            return _Disconnect(reason="it closed the stream immediately")
        at_s = self._parts.clock.monotonic_s()
        self.clock_skew.add_sample(response.sent_unix_s, at_s, requested_at_s)
        message = LEADER_TO_NODE_CONVERTER.from_proto(response)
        if isinstance(message, NotLeader):
            return self._on_redirect(message)
        if isinstance(message, Refused):
            return await self._on_refused(message)
        if not isinstance(message, Welcome):
            kind = response.WhichOneof("message")
            raise PeerMisbehaved(f"its first message is {kind}", retryable=True)
        epoch = self._check_epoch(response)
        if error := find_version_gap(f"the leader at {address}", message.wire_minor):
            self._parts.log.error("the leader is refused", error=str(error))
            return _Disconnect(retry_delay_s=REFUSED_RETRY_DELAY_S, reason="it is too old")
        await self._on_welcome(address, message, ClusterId(id_text(response.cluster_id)), epoch)
        self.connection = LeaderConnection(address, channel, epoch)
        self._parts.log.info(
            "connected to the leader", address=str(address), epoch=_format_epoch(epoch)
        )
        if self._is_joining:
            return _Disconnect(reason="joined")
        return await self._run_stream(inbox, address, epoch)

    def _build_hello(self) -> Hello:
        probe_result, epoch = None, None
        if self._last_leader is not None:
            node_id, address, epoch = self._last_leader
            probe_result = self._find_leader_probe_result(node_id, address)
        return Hello(
            self._parts.build_node_info(self.identity.life),
            0 if self.config is None else self.config.cluster.generation,
            WIRE_MINOR,
            self.identity.epoch,
            probe_result,
            None if probe_result is None else epoch,
            is_new=self.identity.cluster_id is None,
            assignment_digest=self._held_assignment.compute_digest(self._agent.assigned),
        )

    def _find_leader_probe_result(
        self, node_id: NodeId | None, address: HostPort
    ) -> WitnessEvidence | None:
        """Return what this node's probes found about the leader's host, by id or address."""
        discovery = self._parts.discovery
        at_address = (
            member for member in discovery.view().members() if member.address == address.host
        )
        target = node_id or next((member.node_id for member in at_address), None)
        return next((report for report in discovery.evidence() if report.target == target), None)

    def _on_redirect(self, message: NotLeader) -> _Disconnect:
        if message.leader is None:
            wait_s = self._parts.rng.uniform(0.5, 1.0)
            return _Disconnect(retry_delay_s=wait_s, reason="no leader is elected")
        _check_addresses(message.leader)
        return _Disconnect(next_address=message.leader, reason="another scheduler is the leader")

    async def _on_refused(self, message: Refused) -> _Disconnect:
        name = message.reason.name.lower()
        self.is_node_id_in_use = message.reason is RefusedReason.CLONE
        clone = {FaultKind.CLONE: message.message} if self.is_node_id_in_use else {}
        self._parts.faults.set_fault_messages("session", clone)
        self._parts.log.error("the leader refused this node", reason=name, error=message.message)
        wait_s = min(max(message.retry_after_s or REFUSED_RETRY_DELAY_S, 1.0), 300.0)
        if message.reason is RefusedReason.REMOVED:
            if self._was_refused_as_removed:
                await self.stop_all_tasks()
                await self._reset_node_id()
            else:  # the first time the scheduler may not have the newest entries yet
                self._was_refused_as_removed, wait_s = True, REMOVED_RETRY_DELAY_S
        return _Disconnect(retry_delay_s=wait_s, reason=name)

    async def stop_all_tasks(self) -> None:
        """Stop all tasks: this node was removed or is a clone, and they run elsewhere.

        The proxy's certificates and keys are dropped too.
        """
        await self._parts.on_message(EntryConfig())
        await self._parts.on_message(IngressConfig())
        assigned = self._agent.assigned
        if assigned is not None and assigned.assignment.tasks:
            await self._agent.apply_assignment(replace(assigned.assignment, tasks=(), specs=()), ())

    async def _reset_node_id(self) -> None:
        """Give this host a new node id for the next start of its daemon; only once.

        Gossip never readmits the id of a removed node. If nodes join with a token, nothing else is
        needed: `dray join` requests a certificate for the new id. Otherwise an operator must empty
        the data directory, since the node would rejoin by itself.
        """
        certificate = self.settings.certificate
        if self._has_reset_node_id or certificate is None:
            return
        if (await certificate.read_async()).server_name:
            new = Identity(NodeId(RandomIds(secrets.randbits).new()), 0)
            await asyncio.to_thread(self._parts.disk.write_identity, new)
        self._has_reset_node_id = True

    # ---- with the leader -------------------------------------------------------------------------

    def _check_epoch(self, response: node_pb2.SessionResponse) -> Epoch:
        """Return the leader's epoch; raise if it is another cluster's or below one already seen."""
        cluster_id = ClusterId(id_text(response.cluster_id))
        if self.identity.cluster_id not in (None, cluster_id):
            raise PeerMisbehaved("it serves another cluster", retryable=True)
        epoch = from_proto(response.epoch, Epoch, name="epoch")
        if self.identity.epoch is not None and epoch < self.identity.epoch:
            raise PeerMisbehaved(
                f"its epoch {_format_epoch(epoch)} is below {_format_epoch(self.identity.epoch)}",
                retryable=True,
            )
        return epoch

    async def _on_welcome(
        self, address: HostPort, welcome: Welcome, cluster_id: ClusterId, epoch: Epoch
    ) -> None:
        """Save and apply the cluster and node configuration in the leader's Welcome."""
        config = _to_node_config(welcome.cluster, welcome.config)
        self.trusted_ca_ids, self.login = welcome.config.authorities, welcome.config.login
        config = _inherit_gossip_seeds(config, self.config)
        await self._store_config(config)
        identity = replace(self.identity, cluster_id=cluster_id, epoch=epoch)
        if identity != self.identity:
            is_new = self.identity.cluster_id is None
            await self._write_to_disk(is_new, self._parts.disk.write_identity, identity)
            self.identity = identity
        self._last_leader = (welcome.leader_node_id, address, epoch)
        self._was_refused_as_removed = self.is_node_id_in_use = False
        self._parts.faults.set_fault_messages("session", {})
        await self._parts.on_config(config)
        self._unsaved_assignment = None  # this stream will bring the newest one
        self._agent.clear_cached_specs()
        self._agent.set_cluster_id(cluster_id)

    async def _run_stream(self, inbox: Inbox, address: HostPort, epoch: Epoch) -> _Disconnect:
        """Report and listen until the stream ends, or its leader is dead and there is another."""
        reporting = asyncio.create_task(self._parts.reporter.run(self._send), name="reports")
        discovery, clock = self._parts.discovery, self._parts.clock
        failover = asyncio.create_task(
            wait_for_next_leader(
                address, self.list_scheduler_addresses, self._query_current_leader, discovery, clock
            )
        )
        reading = asyncio.create_task(inbox.wait())
        try:
            while True:
                if reading.done():
                    reading = asyncio.create_task(inbox.wait())
                await asyncio.wait(
                    {reading, reporting, failover},
                    timeout=None if self._unsaved_assignment is None else SAVE_RETRY_INTERVAL_S,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if failover.done() and not reading.done():
                    return _Disconnect(
                        next_address=failover.result(), reason="its host is unreachable"
                    )
                if reporting.done() and not reading.done():
                    return _Disconnect(reason=_describe_reporter_failure(reporting))
                if self._unsaved_assignment is not None and not reading.done():
                    await self._on_assignment(self._unsaved_assignment)
                    continue
                response = await inbox.take()
                if response is grpc.aio.EOF:
                    return _Disconnect(reason="it closed the stream")
                self.clock_skew.add_sample(response.sent_unix_s, self._parts.clock.monotonic_s())
                # The relay handler decodes the purpose, so that its user learns if it is malformed.
                is_relay = response.HasField("open_relay")
                message = None if is_relay else LEADER_TO_NODE_CONVERTER.from_proto(response)
                if isinstance(message, NotLeader):
                    return self._on_redirect(message)
                if isinstance(message, Refused):
                    return await self._on_refused(message)
                if isinstance(message, Resync):
                    await cancel_and_discard(reporting)
                    reporting = asyncio.create_task(self._parts.reporter.run(self._send))
                    continue
                if self._check_epoch(response) != epoch:
                    raise PeerMisbehaved("its epoch changed within a stream", retryable=True)
                if is_relay:
                    self._parts.open_relay(response.open_relay, address)
                await self._dispatch(message)
        finally:
            # Together: this task may itself be cancelled while it waits for them.
            await cancel_and_discard(reading, failover, reporting)

    async def _query_current_leader(self, address: HostPort) -> HostPort | None:
        """Report this node's probes of the leader to a scheduler; return the leader it names."""
        tls = await self.settings.read_tls()
        channel = client_channel(address, tls, insecure=self.settings.insecure)
        try:
            call: Any = node_pb2_grpc.NodeServiceStub(channel).Session()
            cluster_id = self.identity.cluster_id
            assert cluster_id is not None, "it has a stream"
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await _write(
                    call,
                    NODE_TO_LEADER_CONVERTER.to_proto(
                        self._build_hello(), cluster_id=id_bytes(cluster_id)
                    ),
                )
                response = await call.read()
            message = (
                None if response is grpc.aio.EOF else LEADER_TO_NODE_CONVERTER.from_proto(response)
            )
        except grpc.aio.AioRpcError, TimeoutError, DrayError:  # any failure counts as no response
            return None
        finally:
            await channel.close(0.0)
        if isinstance(message, NotLeader):
            return message.leader
        return address if isinstance(message, Welcome) else None

    async def _cancel_pending_io(self) -> None:
        """Cancel the pending read and write of an ended stream."""
        inbox, writing = self._inbox, self._write_task
        self._inbox = self._write_task = None
        await cancel_and_discard(inbox.read_task if inbox else None, writing)

    async def _dispatch(self, message: Down | None) -> None:
        match message:
            case Ping(sequence):
                await self._send(Pong(sequence))
            case AssignmentPush():
                await self._on_assignment(message)
            case AssignmentUnchanged():
                push = self._held_assignment.expand(message, self._agent.assigned)
                await self._on_assignment(push)
            case SpecPush(specs):
                self._agent.cache_specs(specs)
            case node_messages.NodeConfig():
                await self._on_config(message)
            case RemoveOrphans(task_ids):
                await self._agent.remove_orphans(task_ids)
            case RemoveVolumes(project, names):
                self._agent.volume_remover.enqueue_removal(project, names)
            case ReleaseVolumes(names):
                self._agent.volume_keeping.release(names)
            case GrantReply():
                self._agent.singletons.apply_lease_reply(message)
            case None:
                pass  # a relay, or a newer leader sent it
            case _:
                await self._parts.on_message(message)

    async def _on_assignment(self, message: AssignmentPush) -> None:
        assignment = message.assignment
        self._unsaved_assignment = None
        try:
            refused = await self._agent.apply_assignment(assignment, message.projects)
        except DrayError as error:
            if not error.retryable:
                raise
            self._unsaved_assignment = message  # tried again until a newer one comes
            refused = RejectedAssignment(RejectionKind.NOT_SAVED, str(error))
        reason = "" if refused is None else refused.reason
        if refused is not None:
            self._parts.log.warning("assignment refused", reason=refused.reason)
        else:
            self._agent.volume_keeping.note_assignment(message.projects)
        await self._send(AssignmentResult(*assignment.version, refused is None, reason))
        was_retried = assignment.version == self._missing_spec_version
        if refused is not None and refused.kind is RejectionKind.SPEC_MISSING and not was_retried:
            # Once: a new stream sends every revision again.
            self._missing_spec_version = assignment.version
            raise Unavailable("a revision is missing that an earlier message may have contained")

    async def _on_config(self, message: node_messages.NodeConfig) -> None:
        assert self.config is not None
        config = _inherit_gossip_seeds(_to_node_config(self.config.cluster, message), self.config)
        self.trusted_ca_ids, self.login = message.authorities, message.login
        await self._store_config(config)
        await self._parts.on_config(config)

    async def _store_config(self, config: NodeConfig) -> None:
        """Keep a configuration, and save it if it is new."""
        if config != self.config:
            await self._write_to_disk(self.config is None, self._parts.disk.write_config, config)
            self.config = config

    async def _write_to_disk[Value](
        self, is_needed: bool, write: Callable[[Value], None], value: Value
    ) -> None:
        """Write a value to disk; a failure is an error only if it `is_needed`, for joining.

        Otherwise the value is lost when the daemon exits, and the next leader sends it again.
        """
        try:
            await asyncio.to_thread(write, value)
        except DrayError as error:
            if is_needed:
                raise
            self._parts.log.warning("configuration not saved", error=str(error))

    async def _send(self, message: Up) -> None:
        cluster_id = self.identity.cluster_id
        request = NODE_TO_LEADER_CONVERTER.to_proto(
            message, cluster_id=id_bytes(cluster_id) if cluster_id else b""
        )
        async with self._send_lock:
            if self._write_task is not None:  # its sender was cancelled, but the write was not
                await asyncio.wait({self._write_task}, timeout=WRITE_TIMEOUT_S)
                _retrieve_exception(self._write_task)
            if self._call is None:
                raise Unavailable("the stream is closed")
            self._write_task = asyncio.create_task(_write(self._call, request))
            done, _ = await asyncio.wait({self._write_task}, timeout=WRITE_TIMEOUT_S)
            if not done:
                raise DeadlineExceeded(f"the leader has not read for {WRITE_TIMEOUT_S:g} s")
            writing, self._write_task = self._write_task, None
            writing.result()

    async def reconnect(self) -> None:
        """Close the stream gracefully, so that a new one opens with the current certificate."""
        if self._call is not None:
            # The call has already ended.
            with contextlib.suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
                await self._call.done_writing()

    async def drain_and_leave(self, drain_timeout_s: float) -> None:
        """Announce that this node leaves for good, and wait until its tasks have moved.

        Called while `run` is running, which still follows the leader and does not reconnect
        afterwards. Returns after `drain_timeout_s` in any case, and at once without a leader.
        """
        if self.connection is None:
            return
        self._is_leaving = True
        tasks = self._agent.tasks
        # The daemon stops even if the leader is unreachable.
        with contextlib.suppress(TimeoutError, DrayError, grpc.aio.AioRpcError):
            async with asyncio.timeout(drain_timeout_s):
                await self._send(Goodbye(GoodbyeKind.SHUTDOWN, drain_timeout_s))
                while self.connection is not None:
                    number = tasks.reports_changed.version
                    states = {report.state for report in tasks.reports.values()}
                    if states <= TERMINAL_ATTEMPT_STATES:
                        return
                    await tasks.reports_changed.wait(number)

    def announce_reboot(self) -> None:
        """Make the goodbye announce a host reboot."""
        self._goodbye_kind = GoodbyeKind.REBOOT

    async def wait_for_leader(self) -> None:
        """Wait up to `LEADER_WAIT_TIMEOUT_S` for a leader; the last one may have run here."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEADER_WAIT_TIMEOUT_S):
                while self.connection is None and not self._is_leaving:
                    await self._parts.clock.sleep(LEADER_POLL_INTERVAL_S)

    async def _announce_restart(self) -> None:
        """Announce that the daemon restarts, and wait for the leader to end the stream."""
        if self.connection is None or self._call is None or self._is_leaving:
            return
        # The daemon stops even if the leader is unreachable.
        with contextlib.suppress(TimeoutError, DrayError, grpc.aio.AioRpcError):
            async with asyncio.timeout(GOODBYE_TIMEOUT_S):
                await self._send(Goodbye(self._goodbye_kind))
                await self._read_until_eof()

    async def _read_until_eof(self) -> None:
        """Read and ignore messages until the leader ends the stream."""
        while self._inbox is not None and await self._inbox.take() is not grpc.aio.EOF:
            continue

    # ---- contents --------------------------------------------------------------------------------

    async def fetch(self, project: str, ref: ContentRef) -> Content:
        """Return a piece of content from the leader."""
        stub = node_pb2_grpc.NodeServiceStub(self.get_connection().channel)
        cluster_id = self.identity.cluster_id
        assert cluster_id is not None, "it has a stream"
        request = node_pb2.GetContentRequest(
            cluster_id=id_bytes(cluster_id),
            node_id=id_bytes(self.identity.node_id),
            life=self.identity.life,
            project=project,
            content=to_proto(ref, state_pb2.ContentRef),
        )
        try:
            response = await stub.GetContent(request, timeout=CONTENT_FETCH_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            is_final = error.code() in (
                grpc.StatusCode.NOT_FOUND,
                grpc.StatusCode.INVALID_ARGUMENT,
            )
            raise Unavailable(
                describe_grpc_failure(error.details()), retryable=not is_final
            ) from error
        return Content(response.content, response.salt)


def _to_node_config(cluster: ClusterRecord, message: node_messages.NodeConfig) -> NodeConfig:
    """Convert a configuration message to the configuration that the node stores.

    Raises:
        PeerMisbehaved: An address in it is malformed.
    """
    _check_addresses(*message.gossip_seeds, *message.schedulers)
    schedulers, entry = message.schedulers, message.record.mesh
    if schedulers and entry is not None and is_mesh_address(entry.address):
        hosts = (host for peer in message.mesh_peers for host in peer.hosts)
        schedulers = (*(HostPort(host, schedulers[0].port) for host in hosts), *schedulers)
    if message.range6_cidr is not None:
        cluster = replace(cluster, range6_cidr=message.range6_cidr)
    return NodeConfig(
        replace(cluster, encryption=message.encryption),
        message.record,
        message.keyring,
        message.gossip_seeds,
        schedulers,
        message.removed_nodes,
        message.mesh_peers,
        message.networks,
    )


def _inherit_gossip_seeds(new: NodeConfig, old: NodeConfig | None) -> NodeConfig:
    """Return a configuration with the old one's gossip seeds, which only `Welcome` names."""
    return new if old is None else replace(new, gossip_seeds=new.gossip_seeds or old.gossip_seeds)


def _check_addresses(*addresses: HostPort) -> None:
    for address in addresses:
        if not address.host or not 1 <= address.port <= PORT_MAX:
            raise PeerMisbehaved(f"{address} is not an address", retryable=True)


def _format_epoch(epoch: Epoch) -> str:
    return f"{epoch.generation}/{epoch.create_revision}"


def _describe_reporter_failure(task: asyncio.Task[None]) -> str:
    """Return why the reports ended; a bug is raised, for the supervisor."""
    error = task.exception()
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    if isinstance(error, DrayError):
        return str(error)
    assert error is not None
    raise error


async def _write(call: Any, request: node_pb2.SessionRequest) -> None:
    """Write one message.

    Raises:
        Unavailable: The stream has ended.
    """
    try:
        await call.write(request)
    except asyncio.InvalidStateError as error:
        raise Unavailable("the stream is closed") from error


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Retrieve a task's exception, which would be logged otherwise."""
    if task.done() and not task.cancelled():
        task.exception()
