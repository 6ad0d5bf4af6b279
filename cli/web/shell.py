"""Relays a shell in a container over a WebSocket.

Binary messages are the terminal's input and output. The browser's text messages are a new size
("80x24"), and "ack" for each output that it has shown: browsers read a WebSocket without
backpressure. The server's only text message is its last, and says how the shell has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState

from dray.cli.web.current_user import WEBSOCKET_PROTOCOL, get_caller
from dray.cli.web.parameters import parse_shell, parse_terminal_size
from dray.client import ExecSession
from dray.errors import DrayError, InvalidRequest, PermissionDenied, ResourceExhausted
from dray.utils.timeouts import cancel_and_wait
from dray.views import ExecInput

INPUT_BYTES_MAX: Final = 4_096  # of one message
QUEUED_INPUTS_MAX: Final = 1_024
UNACKNOWLEDGED_OUTPUTS_MAX: Final = 32  # of up to 64 KiB each


async def relay_shell(websocket: WebSocket) -> None:
    """Run a shell with the caller's rights, until it exits or the browser leaves.

    The node hangs the shell up when the session closes (`ExecStart.hang_up`).
    """
    await websocket.accept(WEBSOCKET_PROTOCOL)
    with contextlib.suppress(WebSocketDisconnect):
        try:
            start = parse_shell(websocket.query_params)
            async with get_caller(websocket).sources.client.exec(start) as session:
                exit_code = await _Relay(websocket, session).run()
            ending = f"The shell has exited with code {exit_code}."
        except DrayError as error:
            ending = f"{'Refused' if isinstance(error, PermissionDenied) else 'Failed'}: {error}"
        if websocket.application_state is WebSocketState.CONNECTED:
            await websocket.send_text(ending)
            await websocket.close()


class _Relay:
    """One shell. Its input has a queue, so that unread input cannot hold up acknowledgements."""

    def __init__(self, websocket: WebSocket, session: ExecSession) -> None:
        self._websocket, self._session = websocket, session
        self._inputs: asyncio.Queue[ExecInput] = asyncio.Queue(QUEUED_INPUTS_MAX)
        self._unacknowledged: asyncio.Queue[None] = asyncio.Queue(UNACKNOWLEDGED_OUTPUTS_MAX)
        self._is_discarding = False

    async def run(self) -> int:
        """Return the shell's exit code.

        Raises:
            DrayError: It could not be run, its connection was lost, or a message is invalid.
            WebSocketDisconnect: The browser has left.
        """
        output = asyncio.create_task(self._send_output(), name="shell output")
        receiving = asyncio.create_task(self._receive(), name="shell browser")
        sending = asyncio.create_task(self._send_input(), name="shell input")
        try:
            await asyncio.wait((output, receiving), return_when=asyncio.FIRST_COMPLETED)
            if receiving.done():
                receiving.result()
            return output.result()
        finally:
            await cancel_and_wait(output, receiving, sending)
            await asyncio.gather(output, receiving, return_exceptions=True)

    async def _send_output(self) -> int:
        exit_code = None
        async for output in self._session.output():
            exit_code = output.exit_code
            if exit_code is None and not self._is_discarding:
                await self._unacknowledged.put(None)
                try:  # an empty message says that the shell has started
                    await self._websocket.send_bytes(output.stdout or output.stderr or b"")
                except WebSocketDisconnect:
                    self._is_discarding = True
        assert exit_code is not None  # it comes last, or an error
        return exit_code

    async def _receive(self) -> None:
        """Handle the browser's messages; it ends only with an error."""
        while (message := await self._websocket.receive())["type"] == "websocket.receive":
            data, text = message.get("bytes") or b"", message.get("text")
            if text == "ack":
                with contextlib.suppress(asyncio.QueueEmpty):
                    self._unacknowledged.get_nowait()
            elif len(data) > INPUT_BYTES_MAX:
                raise InvalidRequest(f"a message has at most {INPUT_BYTES_MAX} bytes")
            elif self._inputs.full():
                raise ResourceExhausted("too much input at once", hint="`dray cp` copies files")
            elif text is not None:
                self._inputs.put_nowait(ExecInput(resize=parse_terminal_size(text)))
            elif data:
                self._inputs.put_nowait(ExecInput(stdin=data))
        raise WebSocketDisconnect

    async def _send_input(self) -> None:
        with contextlib.suppress(DrayError):  # the output reports the error
            while True:
                await self._session.send(await self._inputs.get())
