"""Runs the DNS server process, `python -m dray.node.dns.child`, which only `service` starts.

It is a separate process so that the agent and gossip never delay a lookup. It inherits the
listening sockets and one end of a socket pair, over which it receives its data (`core.feed`). EOF
on that pair means that the daemon has exited.

The server then exits too (the kernel kills it if it is too busy to notice). If it was given a
handover socket (`handover`), it instead keeps serving its last data until the next daemon's server
takes over or no container is left.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import json
import os
import random
import signal
import socket
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.addresses import HostPort
from dray.clock import Clock, SystemClock, sleep_in_step
from dray.errors import InvalidRequest
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.core.feed import ServiceUpdate
from dray.node.dns.core.resolv_conf import parse_resolv_conf, select_upstreams
from dray.node.dns.frames import Kind, encode_frame, read_frame
from dray.node.dns.handover import HandoverPaths, HandoverSocket, send_handover
from dray.node.dns.host_file import read_resolv_conf
from dray.node.dns.nameserver import DnsServer, yield_to_queries
from dray.node.dns.sockets import BoundSockets
from dray.node.system.signals import wait_at_most

if TYPE_CHECKING:
    from dray.views import DnsQuery


ORPHAN_POLL_INTERVAL_S: Final = 1.0  # between checks for a successor and for remaining clients
RESOLV_CONF_POLL_INTERVAL_S: Final = 2  # how soon a changed list of name servers is noticed
CONTROL_READ_BUFFER_BYTES: Final = 2**20  # of messages read ahead
# Garbage collection thresholds. Full collections are rare because one delays all responses, by
# about 30 ms with 10,000 endpoints.
GC_THRESHOLDS: Final = (50_000, 20, 1_000)
_PR_SET_PDEATHSIG: Final = 1  # <linux/prctl.h>


class _ServerProcess:
    """The server, and its messages from and to the daemon."""

    def __init__(
        self,
        config: ServerConfig,
        resolv_conf: Path,
        staying: HandoverPaths | None,
        writer: asyncio.StreamWriter,
        clock: Clock,
    ) -> None:
        system = random.SystemRandom()
        rng = random.Random(system.getrandbits(64))
        self._config = config
        self._resolv_conf_path = resolv_conf
        self._daemon_writer = writer
        self._clock = clock
        self._server = DnsServer(config, clock=clock, rng=rng, id_rng=system)
        self._upstreams: tuple[HostPort, ...] | None = None
        self._handover_paths = staying
        self._handover_socket = HandoverSocket(staying.socket_path) if staying is not None else None
        self._handover_fault = ""
        self._client_addresses: tuple[str, ...] = ()
        self._serving_event = asyncio.Event()
        self._is_orphaned = False
        # A connected daemon has exited, or has started its own server.
        self._handover_ended = asyncio.Event()

    async def run(self, reader: asyncio.StreamReader, bound: BoundSockets) -> None:
        """Serve until the daemon exits, or beyond that if a handover socket is configured."""
        async with asyncio.TaskGroup() as group:
            background_tasks: list[asyncio.Task[None]] = []
            while (message := await read_frame(reader)) is not None:
                kind, *arguments = message
                if kind == Kind.START:
                    _freeze_gc()
                    background_tasks.append(
                        group.create_task(self._server.run(self._on_ready, bound))
                    )
                    background_tasks.append(
                        group.create_task(self._watch_upstreams_and_report_status())
                    )
                    background_tasks.append(group.create_task(self._adjust_priority()))
                    if self._handover_socket is not None:
                        background_tasks.append(
                            group.create_task(self._accept_handovers(self._handover_socket, bound))
                        )
                elif kind == Kind.EXPLAIN:
                    group.create_task(self._explain_query(*arguments))
                elif kind == Kind.SERVICES:
                    await self._apply_service_updates(*arguments)
                elif kind == Kind.MEMBERS:
                    self._server.zone.set_members(*arguments)
                else:
                    assert kind == Kind.CLIENTS, kind
                    self._client_addresses = tuple(arguments[0])
                    self._server.set_clients(arguments[0])
                await yield_to_queries()
            if (
                background_tasks
                and self._handover_paths is not None
                and self._handover_socket is not None
            ):
                await self._serve_orphaned(self._handover_paths, self._handover_socket)
            for task in background_tasks:
                task.cancel()

    # ---- without the parent

    async def _serve_orphaned(
        self, handover_paths: HandoverPaths, handover_socket: HandoverSocket
    ) -> None:
        """Keep serving without the daemon while there are clients and no successor."""
        self._is_orphaned = True
        _detach_output()
        while not handover_socket.has_successor():
            if not _has_entries(handover_paths.clients_dir):
                handover_socket.release()
                return
            await wait_at_most(self._handover_ended.wait(), ORPHAN_POLL_INTERVAL_S)
            self._handover_ended.clear()
        await self._server.stop_gracefully()

    async def _accept_handovers(self, handover_socket: HandoverSocket, bound: BoundSockets) -> None:
        """Claim the handover socket once serving; then serve each daemon that connects to it."""
        await self._serving_event.wait()
        try:
            handover_socket.claim()
        except OSError as error:
            self._handover_fault = f"DNS will stop with the daemon: {error}"
        self._send_to_daemon(encode_frame(Kind.READY, os.getpid()))
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while handover_socket.listener is not None:
                connection, _ = await loop.sock_accept(handover_socket.listener)
                group.create_task(self._hand_over_sockets(connection, bound))

    async def _hand_over_sockets(self, connection: socket.socket, bound: BoundSockets) -> None:
        """Pass the sockets to a new daemon if this server is orphaned; wait until it is done."""
        # The new daemon has died; this server keeps serving.
        with contextlib.closing(connection), contextlib.suppress(OSError):
            if self._is_orphaned:
                service_keys = self._server.zone.list_running_services()
                send_handover(connection, bound, service_keys, self._client_addresses)
                connection.setblocking(False)
                await asyncio.get_running_loop().sock_recv(connection, 1)
                self._handover_ended.set()

    # ---- with the parent

    async def _apply_service_updates(self, updates: list[ServiceUpdate]) -> None:
        """Apply service updates one at a time, answering queries in between."""
        for update in updates:
            await yield_to_queries()
            self._server.apply_update(update)

    def _on_ready(self) -> None:
        self._serving_event.set()
        if self._handover_socket is None:
            self._send_to_daemon(encode_frame(Kind.READY, os.getpid()))

    def _send_to_daemon(self, message: bytes) -> None:
        if not self._is_orphaned:
            self._daemon_writer.write(message)

    async def _explain_query(self, number: int, query: DnsQuery) -> None:
        from dray.node.dns.explain import explain_query  # imported late: large and rarely used

        try:
            explanation = await explain_query(query, self._server)
        except InvalidRequest as error:
            self._send_to_daemon(
                encode_frame(Kind.EXPLAINED, number, None, error.message, error.hint)
            )
        else:
            self._send_to_daemon(encode_frame(Kind.EXPLAINED, number, explanation))

    async def _watch_upstreams_and_report_status(self) -> None:
        """Keep the upstream servers up to date, and report status changes to the daemon."""
        tick = 0
        text: str | None = None
        fingerprint: tuple[int, ...] | None = None
        last_status = b""
        while True:
            new_fingerprint = (
                _fingerprint_file(self._resolv_conf_path)
                if tick % RESOLV_CONF_POLL_INTERVAL_S == 0
                else fingerprint
            )
            if new_fingerprint != fingerprint or text is None:
                fingerprint = new_fingerprint
                new_text = await asyncio.to_thread(read_resolv_conf, self._resolv_conf_path)
                if new_text != text and self._server.forwarder is not None:
                    text = new_text
                    own_addresses = (*self._config.listen, *self._server.listen_addresses())
                    self._upstreams = select_upstreams(parse_resolv_conf(text), own_addresses)
                    self._server.set_upstreams(self._upstreams)
            servers = [str(server) for server in self._upstreams or ()]
            status = encode_frame(Kind.STATUS, self._server.counts, self._collect_faults(), servers)
            if status != last_status:
                self._send_to_daemon(status)
                last_status = status
            await sleep_in_step(self._clock, 1.0)
            tick += 1

    async def _adjust_priority(self) -> None:
        """Adjust the scheduling priority to the CPU usage.

        While usage is low, a profiling timer triggers the next check instead of polling.
        """
        policy = PriorityPolicy()
        set_scheduling_priority(is_urgent=policy.is_realtime)
        is_busy = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGPROF, is_busy.set)
        used_s, at_s = time.process_time(), self._clock.monotonic_s()
        try:
            while True:
                if policy.is_realtime:
                    is_busy.clear()
                    signal.setitimer(
                        signal.ITIMER_PROF, CPU_CHECK_INTERVAL_S * REALTIME_CPU_SHARE_MAX
                    )
                    await is_busy.wait()
                else:
                    await self._clock.sleep(CPU_CHECK_INTERVAL_S)
                now_used_s, now_s = time.process_time(), self._clock.monotonic_s()
                if policy.record_cpu_usage(now_used_s - used_s, now_s - at_s):
                    set_scheduling_priority(is_urgent=policy.is_realtime)
                used_s, at_s = now_used_s, now_s
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0.0)  # without a handler it ends the process

    def _collect_faults(self) -> dict[str, str]:
        forwarder = self._server.forwarder
        faults = {"place": self._handover_fault} if self._handover_fault else {}
        if forwarder is None or self._upstreams is None:
            return faults
        if not forwarder.usable_servers():
            faults["none"] = (
                f"{self._resolv_conf_path} has no usable name server, so containers can only "
                "resolve names in the cluster: add a `nameserver` line"
            )
        for address in forwarder.looping_servers():
            faults[f"loop {address}"] = (
                f"the name server {address} in {self._resolv_conf_path} forwards to this node, "
                "so it is not used: configure a different one"
            )
        return faults


CPU_CHECK_INTERVAL_S: Final = 0.2  # between checks of the CPU usage
REALTIME_CPU_SHARE_MAX: Final = 0.3  # of one CPU, or about 20,000 queries per second
REALTIME_COOLDOWN_S: Final = 3.0  # time below that share before returning to real-time
FALLBACK_NICENESS: Final = -10


def _fingerprint_file(path: Path) -> tuple[int, ...]:
    """Return a fingerprint that changes with the file; empty if the file is missing."""
    try:
        status = path.stat()
    except OSError:  # the file is optional
        return ()
    return status.st_dev, status.st_ino, status.st_mtime_ns, status.st_size


def _has_entries(directory: Path) -> bool:
    """Return whether a directory has any entries."""
    try:
        with os.scandir(directory) as entries:
            return any(entries)
    except OSError:  # the directory is missing
        return False


def _detach_output() -> None:
    """Redirect inherited output to /dev/null, because a reader may be waiting for EOF."""
    devnull_fd = os.open(os.devnull, os.O_WRONLY)
    for number in (sys.stdout.fileno(), sys.stderr.fileno()):
        os.dup2(devnull_fd, number)
    os.close(devnull_fd)


def _freeze_gc() -> None:
    """Exclude all objects that exist now from garbage collection."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


async def _serve(
    control_fd: int, bound: BoundSockets, handover_paths: HandoverPaths | None
) -> None:
    with socket.socket(fileno=control_fd) as control_socket:
        reader, writer = await asyncio.open_unix_connection(
            sock=control_socket, limit=CONTROL_READ_BUFFER_BYTES
        )
        first = await read_frame(reader)
        if first is None:
            return
        kind, config, resolv_conf = first
        assert kind == Kind.CONFIG, kind
        child = _ServerProcess(config, resolv_conf, handover_paths, writer, SystemClock())
        try:
            await child.run(reader, bound)
        finally:
            writer.close()


def _exit_with_parent(parent_pid: int) -> None:
    """Have the kernel kill this process when its parent exits; exit now if it already has."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent_pid:
        sys.exit(0)


def _daemonize() -> None:
    """Daemonize, so that this process survives its parent and the parent's terminal."""
    if os.fork():
        os._exit(0)
    os.setsid()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the host stops it this way at shutdown


def main() -> None:
    """Run the process. Its argument is JSON that lists the inherited file descriptors."""
    arguments = json.loads(sys.argv[1])
    handover_paths = (
        HandoverPaths(*map(Path, arguments["staying"])) if arguments["staying"] else None
    )
    # The daemon decides when to exit, even if a signal is sent to the whole process group.
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, signal.SIG_IGN)
    if handover_paths is None:
        _exit_with_parent(arguments["parent"])
    else:
        _daemonize()
    set_scheduling_priority(is_urgent=False)  # until the initial data is loaded
    bound = BoundSockets(
        [socket.socket(fileno=number) for number in arguments["udp"]],
        [socket.socket(fileno=number) for number in arguments["tcp"]],
    )
    for listening in (*bound.udp, *bound.tcp):
        listening.setblocking(False)
    asyncio.run(_serve(arguments["control"], bound, handover_paths))


# ---- priority ------------------------------------------------------------------------------------
# Runs the DNS server process with real-time priority as long as its CPU usage is low. A query takes
# microseconds, so on a busy host it should not wait for other processes. Under high usage (a query
# flood) the process drops to normal scheduling with a negative nice value, until usage has been low
# for a while, so that a flood cannot starve the host. `PriorityPolicy` decides (pure), and
# `set_scheduling_priority` sets the scheduling class.


class PriorityPolicy:
    """Decides from the processor time used lately whether the process runs in real time."""

    def __init__(self) -> None:
        """Start in the real-time class."""
        self.is_realtime = True
        self._low_usage_duration_s = 0.0

    def record_cpu_usage(self, used_s: float, passed_s: float) -> bool:
        """Note the processor time used; return whether `is_realtime` has changed.

        Args:
            used_s: Processor time since the last call.
            passed_s: Time since then, > 0.
        """
        was_realtime = self.is_realtime
        if used_s > REALTIME_CPU_SHARE_MAX * passed_s:
            self._low_usage_duration_s = 0.0
            self.is_realtime = False
        else:
            self._low_usage_duration_s += passed_s
            self.is_realtime = was_realtime or self._low_usage_duration_s >= REALTIME_COOLDOWN_S
        return self.is_realtime is not was_realtime


def set_scheduling_priority(*, is_urgent: bool) -> None:
    """Set the scheduling class of this process, where that is permitted."""
    with contextlib.suppress(OSError):  # not permitted everywhere; it works without
        if is_urgent:
            flags = os.SCHED_RR | os.SCHED_RESET_ON_FORK
            os.sched_setscheduler(0, flags, os.sched_param(1))
        else:
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
            os.setpriority(os.PRIO_PROCESS, 0, FALLBACK_NICENESS)


if __name__ == "__main__":
    sys.modules["ssl"] = None  # type: ignore[assignment]  # asyncio does without, and it takes 2 MB


if __name__ == "__main__":
    main()
