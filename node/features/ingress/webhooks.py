"""Passes the webhooks that the node's proxy receives to a scheduler, byte for byte.

The node knows no webhook's secret and parses nothing: the scheduler's server responds.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from dray.cluster.ingress import FOLDER
from dray.cluster.node_messages import IngressConfig
from dray.cluster.webhooks import (
    CONNECTIONS_MAX,
    WEBHOOK_SERVICE,
    WEBHOOK_SOCKET,
)
from dray.node.session.calls import forward_webhook
from dray.node.session.stream import Session
from dray.utils.timeouts import cancel_and_wait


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
        task = asyncio.create_task(forward_webhook(self._session, reader, writer), name="webhook")
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.close())
