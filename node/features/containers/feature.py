"""Names containers, and serves the logs, commands and forwarded ports that users request."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Collection
from dataclasses import replace
from functools import partial
from typing import Any, Final

from dray.convert import CHUNK_BYTES_MAX, from_proto
from dray.errors import DrayError, FailedPrecondition, NotFound, PeerMisbehaved, Unavailable
from dray.node.agent.logs.reader import LogReader
from dray.node.agent.logs.sources import query_matches_slot
from dray.node.daemon.container_names import name_containers
from dray.node.daemon.node import Feature, Node
from dray.node.runtime.interface import Container, ExecRequest, ExecSession, LogStream
from dray.node.runtime.processes import create_socket_in_netns
from dray.node.session.relays import Relay
from dray.utils.secret_text import hide_known_values
from dray.utils.timeouts import cancel_and_wait
from dray.views import (
    ExecInput,
    ExecOutput,
    ExecStart,
    LogLine,
    LogLines,
    LogNotice,
    LogQuery,
    PortTarget,
)

CONTROL_CHAR_BY_SIGNAL: Final = {"SIGINT": b"\x03", "SIGQUIT": b"\x1c", "SIGTSTP": b"\x1a"}
LINE_OVERHEAD_BYTES: Final = 100  # size of a line's message without the line
QUEUE_LINES_MAX: Final = 256  # lines that wait to be sent

HANGUP_TIMEOUT_S: Final = 5.0
CONNECT_TIMEOUT_S: Final = 5.0
_LOOPBACK_ADDRESSES: Final = ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1"))


def declare_containers(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    return Feature(
        loops={"container names": partial(name_containers, node)},
        relays={"logs": _serve_logs, "exec": _serve_exec, "connect": _serve_port_forward},
    )


async def _serve_logs(node: Node, relay: Relay, query: LogQuery) -> None:
    """Send log lines until there are no more, or the user's side ends the call."""
    reader = node.agent.create_log_reader(query)
    hidden: set[str] = set()
    for state in node.agent.tasks.states.values() if query.hides_secrets else ():
        if query_matches_slot(query, state.slot):
            hidden.update(node.agent.steps.secrets.get_values(state.task_id))
    await relay.run_until_closed(_send_log_lines(relay, reader, hidden))


async def _send_log_lines(relay: Relay, reader: LogReader, hidden: Collection[str] = ()) -> None:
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
            if lines := tuple(item for item in items if isinstance(item, LogLine)):
                if hidden:
                    lines = tuple(replace(i, line=hide_known_values(i.line, hidden)) for i in lines)
                await relay.send(LogLines(lines))
            for item in items:
                if isinstance(item, LogNotice):
                    await relay.send(item)
        await reading
    finally:
        await cancel_and_wait(reading)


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


async def _serve_exec(node: Node, relay: Relay, start: ExecStart) -> None:
    if start.attach:
        from dray.node.features.containers.attach import serve_attach

        await serve_attach(node, relay, start)
        return
    state = node.agent.tasks.find_running(start.target)
    if start.signal or start.lists_processes or start.pauses or start.unpauses:
        from dray.node.features.containers.main_process import serve_main_process

        await serve_main_process(node, relay, state.container_id, start)
        return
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
    async with node.runtime.exec(state.container_id, request) as session:
        try:
            await relay.send(ExecOutput(started=True))
            await relay.run_until_closed(
                _stream_exec_output(relay, session), _forward_exec_input(relay, session, request)
            )
        finally:
            if start.hang_up:
                with contextlib.suppress(DrayError, TimeoutError):  # the container may be gone
                    await asyncio.wait_for(session.send_signal("SIGHUP"), HANGUP_TIMEOUT_S)


def _parse_env_variable(text: str) -> tuple[str, str]:
    """Return the name and value of a variable."""
    name, _, value = text.partition("=")
    return name, value


async def _stream_exec_output(relay: Relay, session: ExecSession) -> None:
    async for stream, data in session.output():
        is_out = stream is LogStream.STDOUT
        await relay.send(ExecOutput(stdout=data) if is_out else ExecOutput(stderr=data))
    await relay.send(ExecOutput(exit_code=await session.exit_code()))


async def _forward_exec_input(relay: Relay, session: ExecSession, request: ExecRequest) -> None:
    """Pass the user's input to the command until the user ends the call."""
    while (response := await relay.read()) is not None:
        if response.WhichOneof("message") != "exec_input":
            raise PeerMisbehaved("this connection already runs a command")
        exec_input = from_proto(response.exec_input, ExecInput, name="exec_input")
        if exec_input.stdin is not None:
            with contextlib.suppress(Unavailable):  # the command ended without reading all input
                await session.write(exec_input.stdin)
        elif exec_input.stdin_end:
            await session.close_input()
        elif exec_input.resize is not None:
            await session.resize(exec_input.resize.columns, exec_input.resize.rows)
        elif exec_input.signal is not None:
            await _deliver_signal(session, request, exec_input.signal)


async def _deliver_signal(session: ExecSession, request: ExecRequest, name: str) -> None:
    """Send a signal: as a key of the terminal if there is one, otherwise to the process."""
    if request.tty and name in CONTROL_CHAR_BY_SIGNAL:
        await session.write(CONTROL_CHAR_BY_SIGNAL[name])
    else:
        await session.send_signal(name)


async def _serve_port_forward(node: Node, relay: Relay, port_target: PortTarget) -> None:
    state = node.agent.tasks.find_running(port_target.target)
    container = await node.runtime.inspect(state.container_id)
    if container is None:
        raise NotFound("the container has exited", hint="see `dray ps`")
    async with connect_to_container_port(container, port_target.port) as (reader, writer):
        await relay.send_bytes(b"")
        await relay.forward_socket(reader, writer)


# ---- port forward --------------------------------------------------------------------------------
# Connects to a container's TCP port from inside its network namespace, for port forwarding. This
# also reaches a program that listens only on 127.0.0.1. Network isolation does not apply, because a
# user who may forward a port may also run commands in the container.


@contextlib.asynccontextmanager
async def connect_to_container_port(
    container: Container, port: int
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect to a port of a running container, and close the connection at the end.

    Raises:
        FailedPrecondition: Nothing listens there.
    """
    reader, writer = await asyncio.open_connection(sock=await _connect_socket(container, port))
    try:
        yield reader, writer
    finally:
        writer.close()
        with contextlib.suppress(OSError):  # the peer has already closed the connection
            await writer.wait_closed()


async def _connect_socket(container: Container, port: int) -> socket.socket:
    candidates = list(_LOOPBACK_ADDRESSES)
    if container.ipv4_address:
        candidates.append((socket.AF_INET, container.ipv4_address))
    problem = "cannot enter its network namespace"
    for family, address in candidates:
        sock = await create_socket_in_netns(container, family)
        if sock is None:
            if address != container.ipv4_address:
                continue
            sock = socket.socket(family, socket.SOCK_STREAM)  # reachable from the node as well
        sock.setblocking(False)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, (address, port))
        except (OSError, TimeoutError) as error:
            sock.close()
            problem = os.strerror(error.errno) if error.errno else "the connection timed out"
        else:
            return sock
    raise FailedPrecondition(
        f"cannot connect to port {port} of the container: {problem}",
        hint="check which port its program listens on",
    )
