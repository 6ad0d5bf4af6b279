"""Passes the webhooks that the node's proxy receives to a scheduler, byte for byte.

The node knows no webhook's secret and parses nothing: the scheduler's server responds.
"""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any, Final

import grpc

from dray.api.v1 import node_pb2
from dray.cluster.ingress import FOLDER
from dray.cluster.node_messages import IngressConfig
from dray.cluster.webhooks import (
    CONNECTIONS_MAX,
    REQUEST_TIMEOUT_S,
    WEBHOOK_SERVICE,
    WEBHOOK_SOCKET,
)
from dray.convert import CHUNK_BYTES_MAX
from dray.errors import DrayError
from dray.names import id_bytes
from dray.node.session.stream import Session
from dray.utils.timeouts import cancel_and_wait

_ACCEPT_TIMEOUT_S: Final = 1.5  # per scheduler; Gitea gives up on a webhook after 5 s
_CALL_ERRORS: Final = (grpc.aio.AioRpcError, asyncio.InvalidStateError, OSError, DrayError)


class WebhookForwarder:
    """Listens on a socket in the proxy's directory, once a route leads there."""

    def __init__(self, run_dir: Path, session: Session) -> None:
        """Prepare a forwarder; nothing is opened yet."""
        self._socket_path = run_dir / Path(FOLDER).name / WEBHOOK_SOCKET
        self._session = session
        self._has_route = asyncio.Event()
        self._connections: set[asyncio.Task[None]] = set()

    def set_config(self, config: IngressConfig) -> None:
        """Accept the leader's configuration."""
        if any(target.service == WEBHOOK_SERVICE for target in config.targets):
            self._has_route.set()

    async def run(self) -> None:
        """Forward connections until cancelled."""
        await self._has_route.wait()
        directory = self._socket_path.parent
        await asyncio.to_thread(directory.mkdir, mode=0o700, parents=True, exist_ok=True)
        server = await asyncio.start_unix_server(self._accept, self._socket_path)
        try:
            await asyncio.Event().wait()
        finally:
            server.close()
            await cancel_and_wait(*self._connections)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            writer.close()
            return
        task = asyncio.create_task(self._forward(reader, writer), name="webhook")
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Use the first scheduler that accepts: the leader may just have failed."""
        session, is_accepted = self._session, False
        leader = (session.connection.address,) if session.connection else ()
        opening = node_pb2.ForwardWebhookRequest(node_id=id_bytes(session.identity.node_id))
        for address in dict.fromkeys((*leader, *session.list_scheduler_addresses())):
            with contextlib.suppress(*_CALL_ERRORS):  # the sender gets the proxy's 502
                async with session.settings.open_stub(address) as stub:
                    call: Any = stub.ForwardWebhook(timeout=_ACCEPT_TIMEOUT_S + REQUEST_TIMEOUT_S)
                    async with asyncio.timeout(_ACCEPT_TIMEOUT_S):
                        await call.write(opening)
                        is_accepted = await call.read() is not grpc.aio.EOF
                    await _exchange(call, reader, writer)
            if is_accepted:
                return


async def _exchange(call: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def send() -> None:
        with contextlib.suppress(*_CALL_ERRORS):  # a refusal may come before the body's end
            while data := await reader.read(CHUNK_BYTES_MAX):
                await call.write(node_pb2.ForwardWebhookRequest(data=data))
            await call.done_writing()

    sending = asyncio.create_task(send(), name="webhook request")
    try:
        while (response := await call.read()) is not grpc.aio.EOF:
            writer.write(response.data)
    finally:
        await cancel_and_wait(sending)
