"""Runs the dashboard's HTTP server beside a watch of the cluster."""

from __future__ import annotations

import asyncio
import socket
from typing import Final

import uvicorn

from dray.cli.connection import open_client
from dray.cli.context import Context
from dray.cli.ui.core.cluster import ClusterState
from dray.cli.ui.following import follow_cluster
from dray.cli.ui.sources import PageDataSources
from dray.cli.web.app import create_app
from dray.cli.web.guard import Tokens
from dray.clock import SystemClock

__all__ = ["serve"]

SHUTDOWN_TIMEOUT_S: Final = 3  # for requests in progress


async def serve(listener: socket.socket, context: Context) -> None:
    """Serve the dashboard until a signal arrives.

    Raises:
        DrayError: The cluster cannot be reached at the start, or stops accepting the user.
    """
    address = f"http://127.0.0.1:{listener.getsockname()[1]}"

    def print_link(code: str) -> None:
        print(f"{address}/#login={code}", file=context.out, flush=True)

    saved, cluster = context.settings.context, ClusterState()
    async with open_client(context) as client:
        await client.get_cluster_info()
        context.warn("open this link; it works once, and then the next is printed. Ctrl-C stops")
        app = create_app(
            PageDataSources(client, cluster, SystemClock()),
            Tokens(print_link),
            f"{saved.user} at {saved.name}" if saved else str(client.channels.host),
        )
        server = uvicorn.Server(
            uvicorn.Config(
                app,
                lifespan="off",
                ws="none",
                log_config=None,
                log_level="error",
                proxy_headers=False,
                server_header=False,
                timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
            )
        )
        # If the watch is refused, the cached state must not be served any longer.
        watch = asyncio.create_task(follow_cluster(cluster, client), name="watch")
        watch.add_done_callback(lambda _: setattr(server, "should_exit", True))
        try:
            await server.serve([listener])
        finally:
            watch.cancel()
            await asyncio.wait([watch])
        if not watch.cancelled():
            watch.result()
