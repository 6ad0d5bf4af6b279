"""A caller whose identity or rights cannot be checked gains nothing."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.docker_api.engine import EngineProxy
from dray.docker_api.gate import AccessGate, AccessStore
from dray.docker_api.node_sockets import PeerResolver
from dray.errors import DrayError, PermissionDenied, Unavailable
from dray.views import EngineAccess, GetClusterInfoResponse
from tests.support.builders import task_id
from tests.support.fakes.recording_engine import EngineDouble


class FixedCluster:
    """A cluster that always gives the same response."""

    def __init__(self, response: EngineAccess | DrayError) -> None:
        self.response = response

    @asynccontextmanager
    async def client(self) -> AsyncIterator[FixedCluster]:
        """Yield the client."""
        yield self

    async def get_cluster_info(self) -> GetClusterInfoResponse:
        """Return or raise the response."""
        if isinstance(self.response, DrayError):
            raise self.response
        return GetClusterInfoResponse(engine_access=self.response)


async def test_an_unknown_caller_waits_for_a_slow_scheduler(monkeypatch) -> None:
    """Only a caller whose rights are known goes on after the timeout."""
    monkeypatch.setattr("dray.docker_api.gate._REFRESH_WAIT_S", 0.0)

    class SlowCluster(FixedCluster):
        async def get_cluster_info(self) -> GetClusterInfoResponse:
            for _ in range(100):
                await asyncio.sleep(0)
            return await super().get_cluster_info()

    gate = AccessGate(SlowCluster(PermissionDenied("removed")), SystemClock())
    with pytest.raises(PermissionDenied):
        async with gate.admit(lambda: None):
            pass


async def test_the_last_access_decision_is_reused_after_a_restart_without_schedulers(
    tmp_path: Path,
) -> None:
    """A proxy keeps its routes without managers, and a refused task stays refused."""
    store, outage = AccessStore(tmp_path / "access", task_id(1)), Unavailable("no scheduler")

    async def restart(response: EngineAccess | DrayError) -> EngineAccess | None:
        initial = await asyncio.to_thread(store.read)
        gate = AccessGate(FixedCluster(response), SystemClock(), initial, store)
        async with gate.admit(lambda: None):
            return gate.access

    assert await restart(EngineAccess.READ) is EngineAccess.READ
    assert await restart(outage) is EngineAccess.READ
    with pytest.raises(PermissionDenied):
        await restart(PermissionDenied("removed"))
    with pytest.raises(Unavailable, match="cannot check the caller's rights"):
        await restart(outage)


def test_a_connection_from_a_process_that_has_exited_is_denied(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """With cgroup v1 it appears outside its container, while its children keep the connection."""

    async def resolve(connection: socket.socket) -> None:
        async with engine.serving():
            await PeerResolver(EngineProxy(str(engine.path))).resolve_task(connection)

    code = f"import socket; socket.socket(socket.AF_UNIX).connect({listener.getsockname()!r})"
    with subprocess.Popen([sys.executable, "-c", code]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        with listener.accept()[0] as connection, pytest.raises(PermissionDenied):
            asyncio.run(resolve(connection))
