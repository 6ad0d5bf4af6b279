"""Receives push webhooks of GitHub, GitLab and Gitea, on any scheduler.

They come from a node's proxy, or on the port of `sync_webhook_listen`.

A webhook only makes the leader poll now. Its payload is never parsed, so a replayed or forged one
cannot choose what is deployed.
"""

from __future__ import annotations

import asyncio
import hmac
from http import HTTPStatus
from typing import Final

from dray.addresses import HostPort
from dray.cluster.webhooks import CONNECTIONS_MAX, INGRESS_PATH_PREFIX, REQUEST_TIMEOUT_S
from dray.errors import DrayError, Unavailable
from dray.scheduler.application.feature import Application
from dray.scheduler.features.sync.core.changes import request_run
from dray.scheduler.features.sync.storage import read_credentials, update_sync
from dray.scheduler.store.core.records import SyncRecord
from dray.utils.http_client import Transport
from dray.utils.http_server import Request, Response, serve_request

_PATH_PREFIX: Final = b"/sync/"
_BODY_BYTES_MAX: Final = 26_214_400  # hashed as it arrives, never kept
_WRITE_INTERVAL_S: Final = 1.0  # a flood of webhooks costs one write per sync in this time


class WebhookServer:
    """Serves `POST /sync/PROJECT`."""

    def __init__(self, app: Application) -> None:
        """Prepare a server; nothing is opened yet."""
        self._environment = app.environment
        self._request_count = 0
        self._connections: set[asyncio.Task[None]] = set()
        self._triggered: dict[str, SyncRecord] = {}
        self._has_triggers = asyncio.Event()

    async def serve(self, transport: Transport) -> None:
        """Serve one request, unless there are too many."""
        if self._request_count >= CONNECTIONS_MAX:
            return
        self._request_count += 1
        try:
            await serve_request(transport, self._respond, timeout_s=REQUEST_TIMEOUT_S)
        finally:
            self._request_count -= 1

    async def store_triggers(self) -> None:
        """Request a run for each accepted webhook, until cancelled."""
        while True:
            await self._has_triggers.wait()
            await self._store_triggered()
            await self._environment.clock.sleep(_WRITE_INTERVAL_S)

    async def listen(self, address: HostPort) -> None:
        """Serve a TCP port until cancelled.

        Raises:
            Unavailable: The address cannot be used; the scheduler retries, and keeps running.
        """
        try:
            server = await asyncio.start_server(self._accept, address.host, address.port)
        except OSError as error:
            raise Unavailable(
                f"cannot listen on {address} for webhooks: {error.strerror}"
            ) from error
        try:
            await asyncio.Event().wait()
        finally:
            server.close()
            for task in self._connections:
                task.cancel()
            await asyncio.gather(*self._connections, return_exceptions=True)

    async def _store_triggered(self) -> None:
        self._has_triggers.clear()
        triggered, self._triggered = self._triggered, {}
        for project, sync in triggered.items():
            try:
                await update_sync(self._environment, sync, request_run)
            except DrayError as error:
                self._environment.log.warning(
                    "webhook not stored", project=project, error=str(error)
                )
                if error.retryable:
                    self._triggered.setdefault(project, sync)
                    self._has_triggers.set()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving = self.serve(Transport.from_streams(reader, writer))
        task = asyncio.create_task(serving, name="webhook")
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _respond(self, request: Request) -> Response:
        try:
            return Response(await self._handle_request(request))
        except DrayError:  # the sender sees the status, and polling catches up
            return Response(HTTPStatus.SERVICE_UNAVAILABLE)

    async def _handle_request(self, request: Request) -> HTTPStatus:
        path = request.target.removeprefix(INGRESS_PATH_PREFIX.encode())
        if not path.startswith(_PATH_PREFIX):
            return HTTPStatus.NOT_FOUND
        if request.method != b"POST":
            return HTTPStatus.METHOD_NOT_ALLOWED
        environment = self._environment
        project = path.removeprefix(_PATH_PREFIX).decode(errors="replace")
        sync = environment.mirror.snapshot.syncs.get(project)
        secret = read_credentials(environment.sealer, sync).webhook_secret.encode() if sync else b""
        signature = hmac.new(secret, digestmod="sha256")
        async for chunk in request.chunks(_BODY_BYTES_MAX):
            signature.update(chunk)
        expected = {
            b"x-hub-signature-256": f"sha256={signature.hexdigest()}".encode(),
            b"x-gitea-signature": signature.hexdigest().encode(),
            b"x-gitlab-token": secret,
        }
        is_authentic = any(
            name in expected and hmac.compare_digest(value, expected[name])
            for name, value in request.headers
        )
        if sync is None or not secret or not is_authentic:
            return HTTPStatus.FORBIDDEN  # the same for all three, which hides the projects' names
        if not sync.is_paused:
            self._triggered[project] = sync
            self._has_triggers.set()
        return HTTPStatus.ACCEPTED
