"""The backup job of an older node still reaches a repository on another node."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace

from dray.cluster.backup_jobs import BackupCredentials, BackupJob, BackupReport, TunnelData
from dray.scheduler.features.volumes.backups import node_jobs
from dray.scheduler.state.transfers import Transfers
from tests.support.builders import a_node


class OlderJob:
    """Sends one connection on its own relay, and reports the response."""

    def __init__(self):
        self._input = asyncio.Queue()
        self.send = self._input.put

    async def output(self):
        """Ask, close the connection, and wait until the other side has closed it too."""
        yield TunnelData(1, b"request")
        response = await self._input.get()
        yield TunnelData(1, is_end=True)
        assert await self._input.get() == TunnelData(1, is_end=True)
        yield BackupReport(summary=f"{response.connection} {response.data.decode()}")


class Storage:
    """Responds in upper case."""

    def __init__(self):
        self._input = asyncio.Queue()
        self.send = self._input.put

    async def end_input(self):
        """End the connection."""
        await self._input.put(None)

    async def output(self):
        """Yield the responses."""
        while (piece := await self._input.get()) is not None:
            yield piece.upper()


async def test_an_older_nodes_backup_traffic_is_relayed_and_reported(monkeypatch):
    """`dray status` names the node to upgrade."""
    node, storage, reports = a_node(1), a_node(2), []
    relays = SimpleNamespace(
        open=lambda _, request: contextlib.nullcontext(OlderJob() if request.backup else Storage())
    )
    infos = {node.node_id: SimpleNamespace(name="old", sends_directly=False)}
    transfers = Transfers(relays, infos.get, bytes, SimpleNamespace(monotonic_s=lambda: 0.0))
    environment = SimpleNamespace(
        relays=relays, transfers=transfers, mirror=SimpleNamespace(snapshot=None)
    )
    monkeypatch.setattr(node_jobs, "find_node", lambda *_: storage)
    job = BackupJob("node://n2/srv/backups", BackupCredentials())
    await node_jobs.run_node_job(environment, node, job, reports.append)
    assert reports == [BackupReport(summary="1 REQUEST")]
    assert [detour.reason for detour in transfers.list_detours()] == [
        "old runs an earlier release of dray"
    ]
