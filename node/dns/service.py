"""Supervises the DNS server process for the node's agent, and feeds it service updates.

The server is a separate process (`child`), so that neither the agent nor gossip delays it. The
sockets are bound here and stay bound across its restarts, so queries queue in them. Updates go over
a socket pair, one service at a time; counters and `explain` results come back. `NodeDns.run` is one
of the daemon's loops. Cancelling it stops the server, unless the server is configured to outlive
the daemon (`handover`).

A server that outlived the previous daemon keeps serving until the new one has caught up, so no name
is missing while a restarted daemon's gossip and agent are still loading.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Final

from dray.addresses import HostPort
from dray.clock import Clock, sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, InvalidRequest, Unavailable
from dray.model import FactView, Fault, FaultKind, Member, ServiceKey
from dray.node.dns.core.config import ServerConfig, ServerCounts
from dray.node.dns.core.feed import DeltaEncoder, extract_zone_members
from dray.node.dns.core.known_members import KnownMembers
from dray.node.dns.core.zone import DnsClient
from dray.node.dns.frames import Kind, encode_frame, read_frame
from dray.node.dns.handover import HandoverPaths, PreviousServer, find_previous_server
from dray.node.dns.sockets import BoundSockets, bind_sockets
from dray.node.interfaces import ViewSource
from dray.node.system.files import read_file
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.node.system.systemd import wrap_in_systemd_scope
from dray.utils.atomic_files import write_file
from dray.utils.backoff import Backoff
from dray.utils.polling import poll
from dray.utils.processes import start_process, stop_process
from dray.utils.timeouts import cancel_and_wait
from dray.views import DnsAnswer, DnsQuery

RESOLV_CONF: Final = Path("/etc/resolv.conf")
MEMBER_SYNC_INTERVAL_S: Final = 1.0  # how old the names of nodes may be
# Share of time spent sending updates while gossip keeps changing.
UPDATE_TIME_FRACTION_MAX: Final = 0.05
UPDATE_DELAY_MAX_S: Final = 0.25  # the longest delay that this adds to an update
SERVICES_PER_MESSAGE_MAX: Final = 16  # in one message: about 2 ms of the server's time
STORE_INTERVAL_MIN_S: Final = 1.0  # between two writes of the members of sets
CLIENTS_MAX: Final = 4_096  # addresses of the node's containers
PENDING_EXPLAINS_MAX: Final = 64  # explanations that are waited for
CONTROL_READ_BUFFER_BYTES: Final = 2**20
BACKOFF_RESET_AFTER_S: Final = 10.0  # after this much uptime the restart backoff is reset
# To catch up with a predecessor; data still missing is then dropped.
CATCH_UP_TIMEOUT_S: Final = 10.0
HANDOVER_TIMEOUT_S: Final = 20.0  # a server that cannot start holds up no task for longer
CATCH_UP_POLL_INTERVAL_S: Final = 0.05
RESTART_BACKOFF: Final = Backoff(first_s=0.1, max_s=5.0)

SYSTEMD_SCOPE_DESCRIPTION: Final = "dray DNS server; keeps running while the node daemon restarts"


class NodeDns:
    """The node's DNS server. Its methods are called on the agent's event loop."""

    def __init__(
        self,
        config: ServerConfig,
        source: ViewSource,
        *,
        clock: Clock,
        log: Logger,
        resolv_conf: Path = RESOLV_CONF,
        staying: HandoverPaths | None = None,
        is_loaded: Callable[[], bool] = lambda: False,
        members_file: Path | None = None,
    ) -> None:
        """Create the supervisor; `run` starts the server.

        Args:
            config: Where to listen, and for whom.
            source: Gossip.
            log: Gets a line when something about the upstream servers changes.
            resolv_conf: The host's resolv.conf; polled every few seconds.
            staying: Lets the server outlive `run` and the daemon; None: it exits with them.
            is_loaded: Whether gossip and the agent have loaded their state after a start.
            members_file: Keeps the members of sets across restarts.
        """
        self._config = config
        self._view_source = source
        self._clock = clock
        self._log = log
        self._resolv_conf_path = resolv_conf
        self._handover_paths = staying
        self._is_loaded = is_loaded
        self._members_file = members_file
        self._known_members = KnownMembers()
        self._member_services_changed = ChangeSignal()
        self._services_sent = ChangeSignal()
        self._previous_server: PreviousServer | None = None
        self._handover_done = asyncio.Event()
        self._tasks: Mapping[str, DnsClient] = {}
        self._guests: Mapping[str, DnsClient] = {}
        self._clients: dict[str, DnsClient] = {}
        self._faults: dict[str, Fault] = {}
        self._counts = ServerCounts()
        self._upstreams: list[str] | None = None
        self._bound_sockets: BoundSockets | None = None
        self._server_writer: asyncio.StreamWriter | None = None
        self._is_ready = False
        self._request_ids = itertools.count(1)
        self._pending_explains: dict[int, asyncio.Future[DnsAnswer]] = {}
        self.process_id: int | None = None

    # ---- what the agent calls

    def set_clients(self, clients: Mapping[str, DnsClient]) -> None:
        """Set which task has which address, before its container starts.

        Other addresses are known from what the node publishes: without links, and only once that
        is published.

        Args:
            clients: By IPv4 and IPv6 address; all that there are.
        """
        self._tasks = clients
        self._send_clients()

    def set_guests(self, clients: Mapping[str, DnsClient]) -> None:
        """Set which plain container has which address, before it starts."""
        if clients != self._guests:
            self._guests = clients
            self._send_clients()

    def _send_clients(self) -> None:
        self._clients = {**self._guests, **self._tasks}
        assert len(self._clients) <= CLIENTS_MAX, f"more than {CLIENTS_MAX} clients"
        if self._server_writer is not None:
            self._server_writer.write(encode_frame(Kind.CLIENTS, self._clients))

    def set_member_services(self, replicas: Mapping[ServiceKey, int]) -> None:
        """Set the services whose members are remembered, with their numbers of replicas."""
        if self._known_members.set_replicas(replicas):
            self._member_services_changed.notify()

    async def wait_for_handover(self) -> None:
        """Wait until a previous daemon's server is replaced: it fails queries of new containers."""
        await wait_at_most(self._handover_done.wait(), HANDOVER_TIMEOUT_S)

    async def explain(self, query: DnsQuery) -> DnsAnswer:
        """Return the server's response to a query, and the reasons for it.

        Raises:
            FailedPrecondition: It does not run.
            InvalidRequest: The query cannot be asked.
            Unavailable: It ended meanwhile, or too many ask.
        """
        if self._server_writer is None or not self._is_ready:
            raise FailedPrecondition(
                "the node's DNS server is not running", hint="run `dray node doctor` on the node"
            )
        if len(self._pending_explains) >= PENDING_EXPLAINS_MAX:
            raise Unavailable(f"{PENDING_EXPLAINS_MAX} other queries are pending: retry later")
        request_id = next(self._request_ids)
        result: asyncio.Future[DnsAnswer] = asyncio.get_running_loop().create_future()
        self._pending_explains[request_id] = result
        self._server_writer.write(encode_frame(Kind.EXPLAIN, request_id, query))
        try:
            return await result
        finally:
            self._pending_explains.pop(request_id, None)

    def problems(self) -> tuple[Fault, ...]:
        """Return the faults that the server reported, such as unusable upstream servers."""
        return tuple(self._faults.values())

    def counts(self) -> ServerCounts:
        """Return the server's counters since its last start; at most a second old."""
        return self._counts

    def addresses(self) -> tuple[HostPort, ...]:
        """Return where it listens; empty while it does not."""
        return (
            self._bound_sockets.addresses()
            if self._bound_sockets is not None and self._is_ready
            else ()
        )

    async def run(self) -> None:
        """Run the server until cancelled, restarting it when it exits.

        Raises:
            Unavailable: A listen address is in use, or the process cannot be started.
        """
        if self._members_file is not None:
            with contextlib.suppress(DrayError):  # only a cache of what gossip brings
                data = await asyncio.to_thread(read_file, self._members_file)
                self._known_members.load(data or b"")
        bound = await self._inherit_or_bind_sockets()
        self._bound_sockets = bound
        backoff_s = RESTART_BACKOFF.first_s
        try:
            while True:
                started_s = self._clock.monotonic_s()
                status = await self._run_server_process(bound)
                was_stable = self._clock.monotonic_s() - started_s >= BACKOFF_RESET_AFTER_S
                backoff_s = RESTART_BACKOFF.step_after_s(0.0 if was_stable else backoff_s)
                self._log.warning("DNS server exited", status=status)
                await self._clock.sleep(backoff_s)
        finally:
            self._release_previous_server()
            bound.close()
            self._bound_sockets = None

    async def _inherit_or_bind_sockets(self) -> BoundSockets:
        """Return the sockets of the previous daemon's server if it still runs, else new ones."""
        listen = self._config.listen
        if self._handover_paths is not None:
            previous = await asyncio.to_thread(
                find_previous_server, self._handover_paths.socket_path
            )
            if previous is not None and {*listen} == {*previous.sockets.addresses()}:
                self._log.info("the previous daemon's DNS server serves until the new one is ready")
                self._previous_server = previous
                self._handover_done.clear()
                return previous.sockets
            if previous is not None:
                previous.sockets.close()
                previous.close()
        self._handover_done.set()
        return bind_sockets(listen, self._config.sockets_per_address)

    def _release_previous_server(self) -> None:
        if self._previous_server is not None:
            self._previous_server.close()
            self._previous_server = None
        self._handover_done.set()

    # ---- one process

    async def _run_server_process(self, bound: BoundSockets) -> int | None:
        """Run one server process until it exits; return its exit status if known."""
        async with spawn_server_process(bound, self._handover_paths) as (process, control_socket):
            reader, writer = await asyncio.open_unix_connection(
                sock=control_socket, limit=CONTROL_READ_BUFFER_BYTES
            )
            tasks = [
                asyncio.create_task(self._stream_state_to_server(writer), name="dns views"),
                asyncio.create_task(self._read_server_messages(reader), name="dns server"),
            ]
            exit_waiters = [] if process is None else [asyncio.create_task(process.wait())]
            try:
                await asyncio.wait({*exit_waiters, *tasks}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                self._reset_server_state()
                writer.close()  # it then exits, or continues as an orphan
                await cancel_and_wait(*exit_waiters, *tasks)
        for task in tasks:
            _reraise_unexpected_error(task)
        return None if process is None else process.returncode

    def _reset_server_state(self) -> None:
        self._server_writer = self.process_id = None
        self._is_ready = False
        for pending in self._pending_explains.values():
            if not pending.done():
                pending.set_exception(Unavailable("the node's DNS server exited: retry the query"))

    # ---- to the server

    async def _stream_state_to_server(self, writer: asyncio.StreamWriter) -> None:
        """Send the full state to a new server, then the changes."""
        writer.write(encode_frame(Kind.CONFIG, self._config, self._resolv_conf_path))
        if self._previous_server is not None:
            await self._wait_until_caught_up(self._previous_server)
        view = self._view_source.view()
        members = extract_zone_members(view)
        writer.write(encode_frame(Kind.MEMBERS, members))
        sent = DeltaEncoder(self._known_members)
        services = self._known_members.list_services().union(view.services())
        await self._send_services(writer, view, sorted(services), sent)
        writer.write(encode_frame(Kind.CLIENTS, self._clients))
        writer.write(encode_frame(Kind.START))
        self._server_writer = writer
        async with asyncio.TaskGroup() as group:
            group.create_task(self._stream_service_updates(writer, view, sent))
            group.create_task(self._stream_member_updates(writer, members))
            group.create_task(self._resend_member_services(writer, sent))
            group.create_task(self._store_known_members())

    async def _resend_member_services(
        self, writer: asyncio.StreamWriter, sent: DeltaEncoder
    ) -> None:
        number = 0
        while True:
            number = await self._member_services_changed.wait(number)
            for service in sorted(self._known_members.list_services()):
                # Always the newest view: an older one would undo an update sent meanwhile.
                await self._send_services(writer, self._view_source.view(), [service], sent)

    async def _store_known_members(self) -> None:
        number = stored_version = 0
        while self._members_file is not None:
            number = await self._services_sent.wait(number)
            if (version := self._known_members.version) != stored_version:
                with contextlib.suppress(DrayError):  # retried with the next update
                    data = self._known_members.serialize()
                    await asyncio.to_thread(write_file, self._members_file, data)
                    stored_version = version
                await self._clock.sleep(STORE_INTERVAL_MIN_S)

    async def _wait_until_caught_up(self, previous: PreviousServer) -> None:
        """Wait until gossip and the agent know as much as the old server, or until a timeout.

        Once they are loaded, what is still missing has stopped, and the old server's data is stale.
        """
        services = set(previous.services)
        async for _ in poll(self._clock, CATCH_UP_POLL_INTERVAL_S, CATCH_UP_TIMEOUT_S):
            if self._is_loaded():
                return
            view = self._view_source.view()
            services = {service for service in services if not view.endpoints(service)}
            if not services and previous.client_addresses <= self._clients.keys():
                return

    async def _stream_service_updates(
        self, writer: asyncio.StreamWriter, view: FactView, sent: DeltaEncoder
    ) -> None:
        while True:
            newer = await self._view_source.wait_view(view.sequence)
            services = sent.list_changed_services(newer, view.sequence)
            view, begin_s = newer, self._clock.monotonic_s()
            await self._send_services(writer, view, services, sent)
            elapsed_s = self._clock.monotonic_s() - begin_s
            await self._clock.sleep(min(elapsed_s / UPDATE_TIME_FRACTION_MAX, UPDATE_DELAY_MAX_S))

    async def _send_services(
        self,
        writer: asyncio.StreamWriter,
        view: FactView,
        services: list[ServiceKey],
        sent: DeltaEncoder,
    ) -> None:
        """Send some services as they are now."""
        for at in range(0, len(services), SERVICES_PER_MESSAGE_MAX):
            updates = [
                sent.encode_update(view, service)
                for service in services[at : at + SERVICES_PER_MESSAGE_MAX]
            ]
            writer.write(encode_frame(Kind.SERVICES, updates))
            self._services_sent.notify()
            await writer.drain()
            await asyncio.sleep(0)

    async def _stream_member_updates(
        self, writer: asyncio.StreamWriter, sent: tuple[Member, ...]
    ) -> None:
        sequence = -1
        while True:
            await sleep_in_step(self._clock, MEMBER_SYNC_INTERVAL_S)
            view = self._view_source.view()
            if view.members_sequence == sequence:
                continue
            sequence, members = view.members_sequence, extract_zone_members(view)
            if members != sent:
                writer.write(encode_frame(Kind.MEMBERS, members))
                await writer.drain()
                sent = members

    # ---- from the server

    async def _read_server_messages(self, reader: asyncio.StreamReader) -> None:
        while (message := await read_frame(reader)) is not None:
            kind, *arguments = message
            if kind == Kind.READY:
                self._is_ready = True
                (self.process_id,) = arguments
                self._log.info("DNS server ready", process=self.process_id)
                self._release_previous_server()
            elif kind == Kind.STATUS:
                self._on_status(*arguments)
            elif kind == Kind.EXPLAINED:
                self._on_explanation(*arguments)

    def _on_status(self, counts: ServerCounts, faults: dict[str, str], servers: list[str]) -> None:
        self._counts = counts
        if servers != self._upstreams:
            self._upstreams = servers
            self._log.info("upstream DNS servers changed", servers=servers)
        previous = self._faults
        now_s = self._clock.unix_s()
        self._faults = {
            subject: previous.get(subject) or Fault(FaultKind.NETWORK_BROKEN, now_s, message)
            for subject, message in faults.items()
        }
        for subject in faults.keys() - previous.keys():
            self._log.warning("DNS server fault", fault=faults[subject])

    def _on_explanation(
        self, request_id: int, explanation: DnsAnswer | None, message: str = "", hint: str = ""
    ) -> None:
        result = self._pending_explains.get(request_id)
        if result is None or result.done():
            return
        if explanation is None:
            result.set_exception(InvalidRequest(message, hint=hint))
        else:
            result.set_result(explanation)


def _reraise_unexpected_error(task: asyncio.Task[None]) -> None:
    """Re-raise a task's exception, unless it is a connection error from the server's exit."""
    error = None if task.cancelled() else task.exception()
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if error is not None and not isinstance(error, ConnectionError):
        raise error


# ---- process -------------------------------------------------------------------------------------
# Spawns the DNS server process and passes it its sockets. By default it is a child of the daemon,
# which kills it on stop. A server that must outlive the daemon (`handover`) daemonizes itself.
# Under systemd it also gets its own scope, because stopping a unit kills everything in its control
# group.


@contextlib.asynccontextmanager
async def spawn_server_process(
    bound: BoundSockets, staying: HandoverPaths | None
) -> AsyncIterator[tuple[asyncio.subprocess.Process | None, socket.socket]]:
    """Yield the server process (None if it daemonizes) and our end of the control socket.

    Raises:
        Unavailable: It cannot be started.
    """
    daemon_end, server_end = socket.socketpair()
    with daemon_end, server_end:
        daemon_end.setblocking(False)
        arguments = {
            "parent": os.getpid(),
            "control": server_end.fileno(),
            "udp": [sock.fileno() for sock in bound.udp],
            "tcp": [sock.fileno() for sock in bound.tcp],
            "staying": None
            if staying is None
            else [str(staying.socket_path), str(staying.clients_dir)],
        }
        command = (sys.executable, "-P", "-m", "dray.node.dns.child", json.dumps(arguments))
        inherited_fds = (server_end.fileno(), *arguments["udp"], *arguments["tcp"])  # type: ignore[misc]
        if staying is not None:
            await _start_detached(command, inherited_fds)
            server_end.close()
            yield None, daemon_end
            return
        process = await _start_process(command, inherited_fds)
        server_end.close()
        try:
            yield process, daemon_end
        finally:
            await stop_process(process)


async def _start_detached(command: tuple[str, ...], inherited_fds: tuple[int, ...]) -> None:
    """Start a server that goes into the background, and wait until it has."""
    scoped_command = await asyncio.to_thread(
        wrap_in_systemd_scope, command, "dray-names", SYSTEMD_SCOPE_DESCRIPTION
    )
    for candidate in dict.fromkeys((scoped_command, command)):  # unscoped if systemd refuses
        process = await _start_process(candidate, inherited_fds)
        if await process.wait() == 0:
            return
    raise Unavailable(f"the DNS server failed to start: exit status {process.returncode}")


async def _start_process(
    command: tuple[str, ...], inherited_fds: tuple[int, ...]
) -> asyncio.subprocess.Process:
    try:
        return await start_process(command, pass_fds=inherited_fds)
    except OSError as error:
        raise Unavailable(f"the DNS server failed to start: {error.strerror}") from error
