"""Serves user requests that the leader relays to this node: logs, exec, copies and port forwards.

The leader requests a relay on the node's stream. The node opens a separate gRPC call to the leader
and responds there: log lines, command output, archives, forwarded ports, images, or gossip and DNS
state. gRPC provides backpressure: if the user stops reading, so does the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Final

import grpc

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, node_pb2_grpc, stream_pb2
from dray.clock import Clock
from dray.cluster.backup_jobs import BackupJob, RepositoryDirectory
from dray.cluster.node_messages import MembersQuery, MetricsQuery, OpenRelay
from dray.cluster.port_reports import PortQuery
from dray.cluster.replication import ReplicaSession
from dray.convert import CHUNK_BYTES_MAX, error_to_proto, from_proto, to_proto
from dray.daemon.log import Logger
from dray.errors import (
    DrayError,
    FailedPrecondition,
    NotFound,
    PeerMisbehaved,
    Unavailable,
    Unimplemented,
)
from dray.model import AttemptState, Member
from dray.names import id_bytes
from dray.node.agent.agent import Agent
from dray.node.agent.core.task import TaskState
from dray.node.agent.disk.disk_format import Identity
from dray.node.agent.logs.reader import LogReader
from dray.node.certificate.files import CertificateStore
from dray.node.dns.service import NodeDns
from dray.node.features.volumes.backups.jobs import BackupJobs
from dray.node.features.volumes.backups.tunnel import serve_repository
from dray.node.fence import Fence
from dray.node.interfaces import Discovery
from dray.node.resources.core.usage_history import UsageRecorder
from dray.node.runtime.interface import (
    HELPER_VOLUME_PATH,
    ExecRequest,
    ExecSession,
    LogStream,
    Runtime,
)
from dray.node.runtime.project_images import ImageStore, ProjectImages
from dray.node.session.backup_relay import BackupRelay
from dray.node.session.image_fetch import prefetch_image
from dray.node.session.image_queries import export_image, inspect_images
from dray.node.session.image_upload import receive_image
from dray.node.session.port_forward import connect_to_container_port
from dray.node.session.replica_relay import ReplicaRelay
from dray.node.session.reports import to_pull_progress_message
from dray.node.session.storage import remove_storage, split_storage_listing
from dray.node.session.stream import LeaderConnection
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.store import ReplicaStore
from dray.node.volumes.spool import spool_chunks
from dray.node.volumes.transfers import VolumeTransfers
from dray.tls import client_channel
from dray.views import (
    CopyOptions,
    DnsQuery,
    ExecInput,
    ExecOutput,
    ExecStart,
    GossipMember,
    ImageFetch,
    ImageIdentity,
    ImageLookup,
    ImageQuery,
    LogLine,
    LogLines,
    LogNotice,
    LogQuery,
    MembersAnswer,
    PortTarget,
    StorageQuery,
    StorageRemoval,
    TaskTarget,
    UsageQuery,
    VolumeTarget,
)

__all__ = ["CONCURRENT_RELAYS_MAX", "RelayDependencies", "RelayServer"]

CONCURRENT_RELAYS_MAX: Final = 64  # relays of one node at once
MEMBERS_PER_MESSAGE_MAX: Final = 1_000  # members in one message
CONTROL_CHAR_BY_SIGNAL: Final = {"SIGINT": b"\x03", "SIGQUIT": b"\x1c", "SIGTSTP": b"\x1a"}
LINE_OVERHEAD_BYTES: Final = 100  # size of a line's message without the line
CLOSE_TIMEOUT_S: Final = 5.0  # for the user's side to read the final message
QUEUE_LINES_MAX: Final = 256  # lines that wait to be sent


class RelayDependencies:
    """The parts of the node that relays use."""

    def __init__(
        self,
        agent: Agent,
        runtime: Runtime,
        discovery: Discovery,
        dns: NodeDns,
        usage: UsageRecorder,
        identity: Identity,
        clock: Clock,
        log: Logger,
        pool: Pool | None = None,
        fence: Fence | None = None,
        render_metrics: Callable[[], bytes] | None = None,
        require_free_ports: Callable[[PortQuery], Awaitable[None]] | None = None,
    ) -> None:
        """Hold the parts; without a pool and a fence, the node replicates no volumes."""
        self.agent = agent
        self.runtime = runtime
        self.discovery = discovery
        self.dns = dns
        self.usage_history = usage
        self.identity = identity
        self.clock = clock
        self.log = log
        self.volume_transfers = VolumeTransfers(runtime, log)
        self.backup_jobs = BackupJobs(agent, runtime, self.volume_transfers, clock, log)
        self.fence = fence
        self.render_metrics = render_metrics  # blocks
        self.require_free_ports = require_free_ports
        self.replicas = (
            None
            if pool is None
            else ReplicaStore(
                pool,
                runtime,
                self.volume_transfers,
                agent.pauses,
                clock,
                log,
                agent.volumes_changed.notify,
            )
        )


class RelayServer:
    """The open relays of the node."""

    def __init__(
        self, parts: RelayDependencies, certificate: CertificateStore | None, *, insecure: bool
    ) -> None:
        """Start without relays; without a certificate they are plain text."""
        self._parts = parts
        self._certificate = certificate
        self._insecure = insecure
        self._pending_relays: asyncio.Queue[tuple[node_pb2.OpenRelay, HostPort]] = asyncio.Queue(
            CONCURRENT_RELAYS_MAX
        )
        self._active_count = 0

    def open(self, message: node_pb2.OpenRelay, connection: LeaderConnection) -> None:
        """Queue a relay to be opened; beyond the limit it is dropped, and its user times out."""
        with contextlib.suppress(asyncio.QueueFull):
            self._pending_relays.put_nowait((message, connection.address))

    async def run(self) -> None:
        """Serve relays until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._parts.backup_jobs.run(), name="backup clean-up")
            while True:
                message, address = await self._pending_relays.get()
                if self._active_count >= CONCURRENT_RELAYS_MAX:
                    self._parts.log.warning("too many relays", count=self._active_count)
                    continue
                self._active_count += 1
                group.create_task(self._serve_relay(message, address), name="relay")

    async def _serve_relay(self, message: node_pb2.OpenRelay, address: HostPort) -> None:
        """Serve one relay to its end; a failure is reported to its user only."""
        tls = None if self._certificate is None else await self._certificate.read_async()
        channel = client_channel(address, tls, insecure=self._insecure, has_own_connection=True)
        try:
            call = node_pb2_grpc.NodeServiceStub(channel).Relay()
            await _Relay(self._parts, call).run(message)
        except (
            grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError, TimeoutError
        ) as error:  # fmt: skip
            self._parts.log.debug(
                "relay lost", error=str(error) or "timed out waiting for the close"
            )
        finally:
            self._active_count -= 1
            await channel.close(0.0)


class _Relay:
    """One relayed request, on its own gRPC call."""

    def __init__(self, parts: RelayDependencies, call: Any) -> None:
        self._parts = parts
        self._call = call
        self._copied_bytes = 0
        self._opened_boottime_s = parts.clock.boottime_s()
        self._read_task: asyncio.Task[None] | None = None  # cancelling a read would end the call
        self._archive_read: asyncio.Task[Any] | None = None  # outlives a consumer that gives up

    async def run(self, message: node_pb2.OpenRelay) -> None:
        """Open the relay, answer the request, and send the result."""
        identity = self._parts.identity
        cluster_id = self._parts.agent.cluster_id
        assert cluster_id is not None
        hello = node_pb2.RelayHello(
            cluster_id=id_bytes(cluster_id),
            node_id=id_bytes(identity.node_id),
            life=identity.life,
            relay_id=message.relay_id,
        )
        await self._call.write(node_pb2.RelayRequest(hello=hello))
        try:
            await self._respond(message)
        finally:
            reads = [task for task in (self._read_task, self._archive_read) if task is not None]
            for task in reads:
                task.cancel()
            await asyncio.gather(*reads, return_exceptions=True)

    async def _respond(self, message: node_pb2.OpenRelay) -> None:
        end = node_pb2.RelayEnd()
        try:
            await self._dispatch(message)
        except DrayError as error:
            end.error.CopyFrom(error_to_proto(error))
            end.code = error.code.value
        end.copied_bytes = self._copied_bytes
        await self._call.write(node_pb2.RelayRequest(end=end))
        await self._call.done_writing()
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            if self._read_task is None:
                await self._discard_input()
            else:
                await asyncio.wait({self._read_task})

    async def _dispatch(self, message: node_pb2.OpenRelay) -> None:
        request, store = self._select_image_store(from_proto(message, OpenRelay, name="relay"))
        match request:
            case OpenRelay(logs=LogQuery() as query):
                await self._serve_logs(query)
            case OpenRelay(exec=ExecStart() as start):
                await self._serve_exec(start)
            case OpenRelay(copy_from=CopyOptions() as options):
                await self._serve_copy_from(options)
            case OpenRelay(copy_to=CopyOptions() as options):
                await self._serve_copy_to(options)
            case OpenRelay(members=MembersQuery()):
                await self._serve_gossip_members()
            case OpenRelay(dns=DnsQuery() as question):
                answer = await self._parts.dns.explain(question)
                await self._send(dns=to_proto(answer, node_pb2.DnsAnswer))
            case OpenRelay(load_image=ImageIdentity() as image):
                await receive_image(store, image, self._receive_archive())
            case OpenRelay(fetch_image=ImageFetch() as wanted):
                await self._run_until_closed(
                    self._serve_image_prefetch(store, wanted), self._discard_input()
                )
            case OpenRelay(inspect_images=ImageQuery() as images):
                await self._run_until_closed(
                    self._serve_image_inspection(store, images), self._discard_input()
                )
            case OpenRelay(save_image=ImageLookup() as lookup):
                await self._run_until_closed(
                    self._serve_image_export(lookup), self._discard_input()
                )
            case OpenRelay(connect=PortTarget() as wanted):
                await self._serve_port_forward(wanted)
            case OpenRelay(storage=StorageQuery() as asked):
                listing = await self._parts.runtime.list_storage(with_sizes=asked.with_sizes)
                for part in split_storage_listing(listing):
                    await self._send(storage=to_proto(part, node_pb2.StorageAnswer))
            case OpenRelay(remove_storage=StorageRemoval() as removal):
                on_change = self._parts.agent.volumes_changed.notify
                async for result in remove_storage(self._parts.runtime, removal, on_change):
                    await self._send(removed=to_proto(result, node_pb2.StorageRemoved))
            case OpenRelay(usage=UsageQuery() as asked_usage):
                history = self._parts.usage_history.query_history(asked_usage)
                await self._send(usage=to_proto(history, node_pb2.UsageHistory))
            case OpenRelay(backup=BackupJob() as job):
                parts = self._parts
                relay = BackupRelay(self._call, parts.backup_jobs, parts.agent.data_directory)
                await self._run_until_closed(relay.run_job(job), relay.read_input())
            case OpenRelay(serve_repository=RepositoryDirectory() as repository):
                async with serve_repository(repository.path) as (reader, writer):
                    await self._run_until_closed(
                        self._forward_socket_output(reader), self._forward_socket_input(writer)
                    )
            case OpenRelay(replicas=ReplicaSession()) if self._parts.replicas and self._parts.fence:
                await self._serve_replica_commands(self._parts.replicas, self._parts.fence)
            case OpenRelay(metrics=MetricsQuery()) if self._parts.render_metrics:
                await self._send_in_chunks(await asyncio.to_thread(self._parts.render_metrics))
            case OpenRelay(check_ports=PortQuery() as ports) if self._parts.require_free_ports:
                await self._parts.require_free_ports(ports)
            case _:
                raise Unimplemented(
                    "this node's version of dray does not support this request",
                    hint="upgrade the node",
                )

    async def _serve_replica_commands(self, store: ReplicaStore, fence: Fence) -> None:
        cluster_id = self._parts.agent.cluster_id
        assert cluster_id is not None
        relay = ReplicaRelay(self._call, store, fence, cluster_id, self._opened_boottime_s)
        await self._run_until_closed(relay.run_commands(), relay.read_input())

    async def _send(self, **message: Any) -> None:
        await self._call.write(node_pb2.RelayRequest(**message))

    async def _send_in_chunks(self, data: bytes) -> None:
        for start in range(0, len(data), CHUNK_BYTES_MAX):
            await self._send(archive=data[start : start + CHUNK_BYTES_MAX])

    def _find_running_task(self, target: TaskTarget) -> TaskState:
        """Return the running task that a target names.

        Raises:
            NotFound: None runs here.
        """
        states = [
            state
            for state in self._parts.agent.tasks.states.values()
            if state.state in (AttemptState.RUNNING, AttemptState.STARTING, AttemptState.STOPPING)
            and state.container_id
        ]
        if target.task_id:
            matches = [state for state in states if state.task_id == target.task_id]
            name = f"task {target.task_id}"
        else:
            name = f"{target.project}/{target.service}"
            name += f".{target.slot}" if target.slot else ""
            matches = [
                state
                for state in states
                if (state.slot.project, state.slot.service) == (target.project, target.service)
                and target.slot in (0, state.slot.slot)
            ]
        if not matches:
            raise NotFound(f"no container of {name} runs on this node", hint="see `dray ps`")
        return min(matches, key=lambda state: state.slot)

    # ---- logs ------------------------------------------------------------------------------------

    async def _serve_logs(self, query: LogQuery) -> None:
        """Send log lines until there are no more, or the user's side ends the call."""
        reader = self._parts.agent.create_log_reader(query)
        await self._run_until_closed(self._send_log_lines(reader), self._discard_input())

    async def _send_log_lines(self, reader: LogReader) -> None:
        """Send lines at once, all that are available in one message."""
        queue: asyncio.Queue[LogLine | LogNotice | None] = asyncio.Queue(QUEUE_LINES_MAX)
        reading = asyncio.create_task(_enqueue_log_lines(queue, reader))
        try:
            is_done = False
            while not is_done:
                items = [await _get_item_or_raise(queue, reading)]
                size_bytes = 0
                while not queue.empty() and size_bytes < CHUNK_BYTES_MAX // 2:
                    last = items[-1]
                    size_bytes += (
                        len(last.line) + LINE_OVERHEAD_BYTES if isinstance(last, LogLine) else 0
                    )
                    items.append(queue.get_nowait())
                is_done = items[-1] is None
                await self._send_log_batch([item for item in items if isinstance(item, LogLine)])
                for item in items:
                    if isinstance(item, LogNotice):
                        await self._send(log_notice=to_proto(item, stream_pb2.LogNotice))
            await reading
        finally:
            reading.cancel()
            await asyncio.wait({reading})

    async def _send_log_batch(self, batch: list[LogLine]) -> None:
        if batch:
            await self._send(log_lines=to_proto(LogLines(tuple(batch)), node_pb2.LogLines))

    async def _run_until_closed(
        self, work: Coroutine[None, None, None], reading: Coroutine[None, None, None]
    ) -> None:
        """Run `work` until it is done, or the user's side ends the call; raise its failure."""
        working = asyncio.create_task(work)
        self._read_task = asyncio.create_task(reading)
        try:
            await asyncio.wait({working, self._read_task}, return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                self._read_task.result()
                return
            working.result()
        finally:
            working.cancel()
            await asyncio.wait({working})

    async def _discard_input(self) -> None:
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            if self._archive_read is not None:
                await self._archive_read
            while await self._call.read() is not grpc.aio.EOF:
                continue

    # ---- commands --------------------------------------------------------------------------------

    async def _serve_exec(self, start: ExecStart) -> None:
        state = self._find_running_task(start.target)
        size = start.size
        request = ExecRequest(
            start.command,
            user=start.user,
            working_dir=start.working_dir,
            environment=tuple(_parse_env_variable(text) for text in start.environment),
            tty=start.tty,
            stdin=start.stdin,
            privileged=start.privileged,
            terminal_size=None if size is None else (size.columns, size.rows),
        )
        async with self._parts.runtime.exec(state.container_id, request) as session:
            await self._send_exec_message(ExecOutput(started=True))
            await self._run_until_closed(
                self._stream_exec_output(session), self._forward_exec_input(session, request)
            )

    async def _stream_exec_output(self, session: ExecSession) -> None:
        async for stream, data in session.output():
            is_out = stream is LogStream.STDOUT
            await self._send_exec_message(
                ExecOutput(stdout=data) if is_out else ExecOutput(stderr=data)
            )
        await self._send_exec_message(ExecOutput(exit_code=await session.exit_code()))

    async def _send_exec_message(self, output: ExecOutput) -> None:
        await self._send(exec_output=to_proto(output, stream_pb2.ExecOutput))

    async def _forward_exec_input(self, session: ExecSession, request: ExecRequest) -> None:
        """Pass the user's input to the command until the user ends the call."""
        while (response := await self._call.read()) is not grpc.aio.EOF:
            if response.WhichOneof("message") != "exec_input":
                raise PeerMisbehaved("this connection already runs a command")
            exec_input = from_proto(response.exec_input, ExecInput, name="exec_input")
            if exec_input.stdin is not None:
                with contextlib.suppress(
                    Unavailable
                ):  # the command ended without reading all input
                    await session.write(exec_input.stdin)
            elif exec_input.stdin_end:
                await session.close_input()
            elif exec_input.resize is not None:
                await session.resize(exec_input.resize.columns, exec_input.resize.rows)
            elif exec_input.signal is not None:
                await self._deliver_signal(session, request, exec_input.signal)

    async def _deliver_signal(self, session: ExecSession, request: ExecRequest, name: str) -> None:
        """Send a signal: as a key of the terminal if there is one, otherwise to the process."""
        if request.tty and name in CONTROL_CHAR_BY_SIGNAL:
            await session.write(CONTROL_CHAR_BY_SIGNAL[name])
        else:
            await session.send_signal(name)

    # ---- ports ----------------------------------------------------------------------------------

    async def _serve_port_forward(self, port_target: PortTarget) -> None:
        state = self._find_running_task(port_target.target)
        container = await self._parts.runtime.inspect(state.container_id)
        if container is None:
            raise NotFound("the container has exited", hint="see `dray ps`")
        async with connect_to_container_port(container, port_target.port) as (reader, writer):
            await self._send(archive=b"")
            await self._run_until_closed(
                self._forward_socket_output(reader), self._forward_socket_input(writer)
            )

    async def _forward_socket_output(self, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(ConnectionError):  # a reset also ends the stream
            while data := await reader.read(CHUNK_BYTES_MAX):
                await self._send(archive=data)

    async def _forward_socket_input(self, writer: asyncio.StreamWriter) -> None:
        """Write what the user sends to a connection until the user ends the call."""
        while (response := await self._call.read()) is not grpc.aio.EOF:
            with contextlib.suppress(ConnectionError):  # the other direction reports the close
                if response.archive_end:
                    writer.write_eof()
                else:
                    writer.write(response.archive)
                    await writer.drain()

    # ---- copies ----------------------------------------------------------------------------------

    async def _serve_copy_from(self, options: CopyOptions) -> None:
        volume, volumes = options.volume, self._parts.volume_transfers
        if volume is not None and (
            options.is_manifest or (options.is_exact and await volumes.is_directly_readable(volume))
        ):
            sending = self._send_volume(volume, is_manifest=options.is_manifest)
            await self._run_until_closed(sending, self._discard_input())
            return
        async with (
            self._open_copy_target(options) as (container_id, path),
            self._parts.runtime.read_archive(
                container_id, path, follow_link=options.follow_links
            ) as chunks,
        ):
            async for chunk in chunks:
                await self._send(archive=chunk)
                self._copied_bytes += len(chunk)

    async def _send_volume(self, volume: VolumeTarget, *, is_manifest: bool) -> None:
        pieces = self._parts.volume_transfers.read(volume, is_manifest=is_manifest)
        async with contextlib.aclosing(pieces):
            async for piece in pieces:
                await self._send(archive=piece)
                self._copied_bytes += len(piece)

    async def _serve_copy_to(self, options: CopyOptions) -> None:
        if options.volume is not None and options.volume.is_emptied:
            cluster_id = self._parts.agent.cluster_id
            assert cluster_id is not None
            await self._parts.volume_transfers.replace(
                options.volume, cluster_id, self._receive_archive()
            )
            self._parts.agent.volumes_changed.notify()
            return
        async with (
            self._open_copy_target(options) as (container_id, path),
            spool_chunks(self._receive_archive(), self._parts.agent.data_directory) as archive,
        ):
            await self._parts.runtime.write_archive(container_id, path, archive)

    @contextlib.asynccontextmanager
    async def _open_copy_target(self, options: CopyOptions) -> AsyncIterator[tuple[str, str]]:
        """Yield the container and the path in it that a copy refers to.

        Raises:
            NotFound: There is none, or the project has no such volume.
        """
        if options.volume is None:
            yield self._find_running_task(options.target).container_id, options.path
            return
        await self._parts.volume_transfers.check_project_owns_volume(options.volume)
        with self._parts.volume_transfers.lock(options.volume.name):
            async with self._parts.runtime.open_volume(options.volume.name) as container_id:
                yield container_id, posixpath.join(HELPER_VOLUME_PATH, options.path.lstrip("/"))

    async def _receive_archive(self) -> AsyncIterator[bytes]:
        """Yield the archive that the user sends.

        Raises:
            FailedPrecondition: It ended before it was complete.
        """
        while True:
            self._archive_read = asyncio.create_task(self._call.read())
            if (response := await asyncio.shield(self._archive_read)) is grpc.aio.EOF:
                break
            match response.WhichOneof("message"):
                case "archive":
                    self._copied_bytes += len(response.archive)
                    yield response.archive
                case "archive_end":
                    return
        raise FailedPrecondition("the copy was cancelled before it was complete")

    # ---- images ----------------------------------------------------------------------------------

    def _select_image_store(self, request: OpenRelay) -> tuple[OpenRelay, ImageStore]:
        """Unwrap a tenant's request; return it with the images that it may use."""
        if (inner := request.project_images) is None:
            return request, self._parts.runtime
        plain = OpenRelay(
            load_image=inner.load, fetch_image=inner.fetch, inspect_images=inner.query
        )
        return plain, ProjectImages(self._parts.runtime, inner.project)

    async def _serve_image_prefetch(self, store: ImageStore, image: ImageFetch) -> None:
        async with contextlib.aclosing(prefetch_image(store, image)) as pull:
            async for progress in pull:
                message = to_proto(
                    to_pull_progress_message(image.reference, progress), node_pb2.PullProgress
                )
                await self._send(pull=message)

    async def _serve_image_inspection(self, store: ImageStore, query: ImageQuery) -> None:
        async with contextlib.aclosing(inspect_images(store, query)) as images:
            async for image in images:
                await self._send(image=to_proto(image, stream_pb2.ImageInfo))

    async def _serve_image_export(self, lookup: ImageLookup) -> None:
        async with contextlib.aclosing(export_image(self._parts.runtime, lookup)) as pieces:
            async for piece in pieces:
                await (self._send_in_chunks(piece) if piece else self._send(archive=b""))

    # ---- members ---------------------------------------------------------------------------------

    async def _serve_gossip_members(self) -> None:
        now_s = self._parts.clock.monotonic_s()
        view = self._parts.discovery.view()
        members = [_to_gossip_member(member, now_s) for member in view.members()]
        for first in range(0, max(len(members), 1), MEMBERS_PER_MESSAGE_MAX):
            answer = MembersAnswer(tuple(members[first : first + MEMBERS_PER_MESSAGE_MAX]))
            await self._send(members=to_proto(answer, node_pb2.MembersAnswer))


async def _enqueue_log_lines(
    queue: asyncio.Queue[LogLine | LogNotice | None], reader: LogReader
) -> None:
    """Put what a reader yields into a queue, and None at its end."""
    async with contextlib.aclosing(reader.stream_lines()) as items:
        async for item in items:
            await queue.put(item)
    await queue.put(None)


async def _get_item_or_raise(
    queue: asyncio.Queue[LogLine | LogNotice | None], producer: asyncio.Task[None]
) -> LogLine | LogNotice | None:
    """Return the next item; once the queue is drained, raise the producer's exception."""
    getting = asyncio.create_task(queue.get())
    both: set[asyncio.Task[Any]] = {getting, producer}
    try:
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        if getting.done() or not queue.empty():
            return await getting
        producer.result()
        return None
    finally:
        getting.cancel()


def _parse_env_variable(text: str) -> tuple[str, str]:
    """Return the name and value of a variable."""
    name, _, value = text.partition("=")
    return name, value


def _to_gossip_member(member: Member, now_s: float) -> GossipMember:
    """Return a member for users, with ages instead of times."""
    contact = member.last_contact_at_s
    return GossipMember(
        member.node_id,
        member.name,
        HostPort(member.address, member.gossip_port) if member.address else None,
        member.life,
        member.incarnation,
        member.state,
        member.seen,
        None if contact is None else max(0.0, now_s - contact),
        member.heard_state,
        member.heard_from,
        member.rtt_s,
        member.flaps,
        max(0.0, now_s - member.state_since_s),
    )
