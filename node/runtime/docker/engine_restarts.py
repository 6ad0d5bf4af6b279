"""Tells the containers that a restart of the Docker Engine has ended from those that exited."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from dray.clock import SystemClock
from dray.node.runtime.core.exits import is_ended_by_engine
from dray.node.runtime.docker.client import EngineClient
from dray.node.runtime.interface import Container

# The API does not say when the engine started. It writes this file then, beside its socket.
_PID_FILE_NAME: Final = "docker.pid"


class EngineRestarts:
    """The start of one engine. Without its pid file, every exit is the container's own."""

    def __init__(self, client: EngineClient, socket_path: Path) -> None:
        self._client = client
        self._pid_path = socket_path.with_name(_PID_FILE_NAME)
        self._live_restore = (0.0, False)  # of the engine that started at that time

    async def has_ended(self, container: Container) -> bool:
        """Return whether an exited container was ended by the engine's last restart."""
        started_unix_s = await asyncio.to_thread(self._read_start_unix_s)
        if not 0 < container.started_unix_s < started_unix_s:
            return False
        if self._live_restore[0] != started_unix_s:
            info = await self._client.call("GET", "/info")
            self._live_restore = (started_unix_s, bool(info.get("LiveRestoreEnabled")))
        return is_ended_by_engine(
            container.exit_code,
            is_during_outage=container.finished_unix_s <= started_unix_s,
            has_live_restore=self._live_restore[1],
        )

    def _read_start_unix_s(self) -> float:
        """Return when the engine started; 0: unknown, also if the clock was set back since."""
        try:
            started_unix_s = self._pid_path.stat().st_mtime
        except OSError:  # the engine keeps it elsewhere
            return 0.0
        return started_unix_s if started_unix_s <= SystemClock().unix_s() else 0.0
