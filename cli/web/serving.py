"""Assembles the dashboard's server, and runs that of `dray web` beside a watch of the cluster."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from typing import Final

import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.routing import BaseRoute

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.dashboard.cluster_watch import follow_cluster
from dray.cli.dashboard.core.cluster_state import ClusterState
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.web.current_user import Caller
from dray.cli.web.local_login import LocalGate
from dray.cli.web.permissions import PermissionCache
from dray.cli.web.request_guard import Gate, Guard, Tokens
from dray.cli.web.routes import ROUTES, report_error
from dray.clock import SystemClock
from dray.errors import DrayError

SHUTDOWN_TIMEOUT_S: Final = 3  # for requests in progress
WEBSOCKET_MESSAGE_BYTES_MAX: Final = 1 << 20


async def serve(listener: socket.socket, context: Context) -> None:
    """Serve the dashboard until a signal arrives.

    Raises:
        DrayError: The cluster cannot be reached at the start.
    """
    address = f"http://127.0.0.1:{listener.getsockname()[1]}"

    def print_link(code: str) -> None:
        print(f"{address}/#login={code}", file=context.out, flush=True)

    saved, cluster = context.settings.context, ClusterState()
    async with open_client(context) as client:
        await client.get_cluster_info()
        context.warn("open this link; it works once, and then the next is printed. Ctrl-C stops")
        sources = PageDataSources(client, cluster, SystemClock())
        identity = f"{saved.user} at {saved.name}" if saved else str(client.channels.host)
        gate = LocalGate(Tokens(print_link), Caller(sources, identity, PermissionCache()))
        server = create_server(create_guarded_app(gate, gate.routes))

        async def watch_cluster() -> None:
            try:
                await follow_until_refused(sources, gate)
                context.warn(f"error: {gate.refusal}")
            except Exception:  # the cached state must not be served any longer
                server.should_exit = True
                raise

        watch = asyncio.create_task(watch_cluster(), name="watch")
        try:
            await server.serve([listener])
        finally:
            watch.cancel()
            await asyncio.wait([watch])
        if not watch.cancelled():
            watch.result()


async def follow_until_refused(sources: PageDataSources, gate: LocalGate) -> None:
    """Keep the state current, then close the gate. The server stays, to tell open pages why."""
    try:
        await follow_cluster(sources.cluster, sources.client)
    except DrayError as error:
        gate.refusal = f"The cluster refuses you: {error}. Restart `dray web` once you have access."


def create_guarded_app(gate: Gate, login_routes: Sequence[BaseRoute]) -> Starlette:
    """Return the ASGI application, with the guard in front of every route."""
    app = Starlette(
        routes=[*login_routes, *ROUTES],
        middleware=[Middleware(Guard, gate)],
        exception_handlers={DrayError: report_error},
    )
    app.router.redirect_slashes = False  # behind the proxy, it would redirect to plain HTTP
    return app


def create_server(app: Starlette) -> uvicorn.Server:
    """Return an HTTP server that logs only errors."""
    return uvicorn.Server(
        uvicorn.Config(
            app,
            lifespan="off",
            ws="wsproto",
            ws_max_size=WEBSOCKET_MESSAGE_BYTES_MAX,
            log_config=None,
            log_level="error",
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
        )
    )
