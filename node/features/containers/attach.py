"""Relays the standard streams of a run's container, from before its start until its exit."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from typing import Final

from dray.convert import from_proto
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.model import AttemptState, ContainerSpec
from dray.node.agent.core.stop_gate import StopCause, decide_stop
from dray.node.agent.core.task import TaskState
from dray.node.agent.tasks.lifecycle import stop_container
from dray.node.daemon.node import Node
from dray.node.runtime.interface import Attachment, LogStream
from dray.node.session.relays import Relay
from dray.node.system.signals import cancel_and_discard
from dray.utils.polling import poll
from dray.utils.processes import Worker
from dray.views import ExecInput, ExecOutput, ExecStart

BUFFER_BYTES_MAX: Final = 262_144
# The engine drops output that is unread 2 s after the exit. It holds about 1 MB of each stream.
FINAL_BUFFER_BYTES_MAX: Final = 16_777_216
EXIT_TIMEOUT_S: Final = 30.0  # from the end of the output until the engine reports the exit
EXIT_SKEW_MAX_S: Final = 1.0  # an exit that is later than the output's end by more has lost some
KILL_RETRY_INTERVAL_S: Final = 2.0
KILL_TIMEOUT_S: Final = 3_600.0
STOPPED_EXIT_CODE: Final = 143  # as the scheduler records a run that was stopped


async def serve_attach(node: Node, relay: Relay, start: ExecStart) -> None:
    """Connect a user to a container that waits for that, and let it start.

    If the user goes away in the middle of the input, the container is killed while its input is
    still open: it must not take half a dump for a whole one. Otherwise it keeps running.
    """
    state = node.agent.tasks.find_running(start.target)
    entry = node.agent.get_attempt_spec(state).spec_entry
    if not entry.is_attached or state.state is not AttemptState.STARTING:
        raise FailedPrecondition(f"{state.slot.service} does not wait for a client to attach")
    spec = entry.template.container
    client = node.agent.steps.attach_gate.claim(state.task_id)
    async with node.runtime.attach(state.container_id, tty=spec.tty) as streams:
        client.connected.set()
        attached = _AttachedRun(node, relay, streams, state, needs_input=spec.stdin_open)
        try:
            await attached.wait_for_start()
            if start.size is not None:
                await streams.resize(start.size.columns, start.size.rows)
            await relay.run_until_closed(attached.send_output(), attached.forward_input(spec.tty))
        finally:
            async with attached.input_holder:
                if attached.needs_input:
                    client.is_lost = True
                    if not await _kill(node, state.container_id, spec):
                        node.agent.run_in_background(_retry_kill(node, state.container_id, spec))


async def _kill(node: Node, container_id: str, spec: ContainerSpec) -> bool:
    """Kill a container whose input was cut off; return False if the engine is unreachable."""
    with contextlib.suppress(DrayError):  # the result tells the caller
        decision = decide_stop(StopCause.DETACHED)
        await stop_container(node.runtime, node.clock, container_id, spec, decision)
        return True
    return False


async def _retry_kill(node: Node, container_id: str, spec: ContainerSpec) -> None:
    async for _ in poll(node.clock, KILL_RETRY_INTERVAL_S, KILL_TIMEOUT_S):
        if await _kill(node, container_id, spec):
            return


class _AttachedRun:
    """Both directions of one attachment.

    Attributes:
        needs_input: The container is starting, or has got a part of its input.
        input_holder: Ends the process that kills the container if this daemon dies meanwhile.
    """

    def __init__(
        self,
        node: Node,
        relay: Relay,
        streams: Attachment,
        state: TaskState,
        *,
        needs_input: bool,
    ) -> None:
        self.needs_input = needs_input
        self.input_holder = contextlib.AsyncExitStack()
        self._has_input = self._is_disconnected = False
        self._has_exited = False
        self._node = node
        self._relay = relay
        self._streams = streams
        self._state = state
        self._buffer: asyncio.Queue[tuple[LogStream, bytes] | None] = asyncio.Queue()
        self._free_bytes = BUFFER_BYTES_MAX
        self._freed = asyncio.Event()

    async def wait_for_start(self) -> None:
        """Wait until the agent has started the container; raise if it does not."""
        tasks = self._node.agent.tasks
        while (state := tasks.states.get(self._state.task_id)) and (
            state.state is AttemptState.STARTING
        ):
            await tasks.changed.wait(tasks.changed.version)
        self.needs_input = False
        if state is None or not state.started_unix_s:
            raise FailedPrecondition((state and state.reason) or "it was stopped before its start")

    async def forward_input(self, is_tty: bool) -> None:
        """Pass on the user's input until the user ends the call."""
        while (message := await self._relay.read()) is not None:
            received = from_proto(message.exec_input, ExecInput, name="exec_input")
            if received.stdin is not None:
                if not self._has_input:
                    await self._start_input_holder()
                self.needs_input, self._has_input = not self._has_exited, True
                with contextlib.suppress(Unavailable):  # it exited without reading all input
                    await self._streams.write(received.stdin)
            elif received.stdin_end and not is_tty:  # a terminal's input has no end
                self.needs_input &= self._is_disconnected  # the end no longer reaches it
                await self.input_holder.aclose()
                await self._streams.close_input()
            elif received.resize is not None:
                await self._streams.resize(received.resize.columns, received.resize.rows)
            elif received.signal is not None:
                await self._streams.send_signal(received.signal)

    async def _start_input_holder(self) -> None:
        if (descriptor := self._streams.share_input()) is None:
            return
        argv = (
            sys.executable,
            "-P",
            "-m",
            "dray.node.guard.input_holder",
            self._state.container_id,
        )
        try:
            worker = await Worker.start(argv, pass_fds=[descriptor], start_new_session=True)
        except OSError as error:
            self.needs_input = True
            raise Unavailable(f"cannot guard the input of the run: {error.strerror}") from error
        await self.input_holder.enter_async_context(worker)

    async def send_output(self) -> None:
        """Send all output and the exit code, then wait for the user to end the call."""
        reading = asyncio.create_task(self._read_until_exit(), name="output of a run")
        try:
            await self._relay.send(ExecOutput(started=True))
            while (piece := await self._buffer.get()) is not None:
                stream, data = piece
                is_out = stream is LogStream.STDOUT
                await self._relay.send(
                    ExecOutput(stdout=data) if is_out else ExecOutput(stderr=data)
                )
                self._free(len(data))
            await self._relay.send(ExecOutput(exit_code=await reading))
        finally:
            await cancel_and_discard(reading)
        await asyncio.Event().wait()  # closing the connection would drop what is still in transit

    async def _read_until_exit(self) -> int:
        exiting = asyncio.create_task(self._wait_for_exit(), name="exit of a run")
        try:
            async for stream, data in self._streams.output():
                self._buffer.put_nowait((stream, data))
                self._free_bytes -= len(data)
                while self._free_bytes <= 0:
                    self._freed.clear()
                    await self._freed.wait()
            self._is_disconnected = True
            closed_unix_s = self._node.clock.unix_s()
            with contextlib.suppress(TimeoutError):
                exit_code, exited_unix_s = await asyncio.wait_for(exiting, EXIT_TIMEOUT_S)
                if exited_unix_s <= closed_unix_s + EXIT_SKEW_MAX_S:
                    return exit_code
            raise Unavailable("the Docker Engine closed the container's output before its exit")
        finally:
            self._buffer.put_nowait(None)
            await cancel_and_discard(exiting)

    async def _wait_for_exit(self) -> tuple[int, float]:
        """Return the exit code and its time; a container that was stopped has not succeeded."""
        container = await self._node.runtime.wait(
            self._state.container_id, lambda: self._free(FINAL_BUFFER_BYTES_MAX)
        )
        self.needs_input, self._has_exited = False, True
        if container is None or container.exit_code is None:
            raise FailedPrecondition("the container was removed before its exit code was read")
        state = self._node.agent.tasks.states.get(self._state.task_id)
        is_own = state is not None and state.state in (AttemptState.RUNNING, AttemptState.COMPLETED)
        exit_code = container.exit_code or (0 if is_own else STOPPED_EXIT_CODE)
        return exit_code, container.finished_unix_s

    def _free(self, size_bytes: int) -> None:
        self._free_bytes += size_bytes
        self._freed.set()
