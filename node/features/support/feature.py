"""Sends the logs of this host's daemons to the leader, without secrets."""

from __future__ import annotations

import asyncio

from dray.cluster.relay_messages import DaemonLogsQuery
from dray.node.daemon.node import Feature, Node
from dray.node.session.relays import Relay


def declare_support() -> Feature:
    """Return what the feature contributes to the daemon."""
    return Feature(relays={"daemon_logs": _serve_daemon_logs})


async def _serve_daemon_logs(node: Node, relay: Relay, query: DaemonLogsQuery) -> None:
    def pack() -> bytes:
        from dray.daemon.own_logs import pack_daemon_logs

        return pack_daemon_logs(node.settings.data_dir.parent / "log", query.bytes_max)

    await relay.send_in_chunks(await asyncio.to_thread(pack))
