"""Tails the ingress proxy's access log, which is on tmpfs and rotates at 1 MB, for metrics."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from dray.clock import Clock, sleep_in_step
from dray.cluster.ingress import FOLDER, REQUESTS
from dray.model import FactView, RouteRequests, ServiceKey
from dray.names import TaskId
from dray.node.ingress.core.requests import RequestCounter

__all__ = ["ProxyRequests"]

READ_INTERVAL_S: Final = 1.0
READ_CHUNK_BYTES: Final = 262_144


class ProxyRequests:
    """The requests that the node's proxy has answered."""

    def __init__(self, run_dir: Path, view: Callable[[], FactView], clock: Clock) -> None:
        """Count from now on.

        Args:
            run_dir: The daemon's folder in memory.
            view: Returns what is known of services: which task has an address.
            clock: Its pauses.
        """
        self._path = run_dir / Path(FOLDER).name / REQUESTS
        self._view = view
        self._clock = clock
        self._counter = RequestCounter()
        self._file: IO[bytes] | None = None
        self._addresses: dict[ServiceKey, dict[str, TaskId]] = {}

    def entries(self) -> tuple[RouteRequests, ...]:
        """Return all counts; may be called from any thread."""
        return self._counter.entries()

    async def run(self) -> None:
        """Read what is written from now on, until cancelled."""
        await asyncio.to_thread(self.skip)
        try:
            while True:
                await sleep_in_step(self._clock, READ_INTERVAL_S)
                await asyncio.to_thread(self.read)
        finally:
            self.close()

    def skip(self) -> None:
        """Skip the existing log content, which the previous daemon has counted."""
        self._open()
        if self._file is not None:
            self._file.seek(0, os.SEEK_END)

    def read(self) -> None:
        """Read to the end; then go on with the next file, if there is one."""
        self._addresses = {}
        self._read_rest()
        if self._is_current():
            return
        self._read_rest()  # what was written just before the other one was made
        self._open()
        self._read_rest()

    def _read_rest(self) -> None:
        while self._file is not None and (data := self._file.read(READ_CHUNK_BYTES)):
            self._counter.take(data, self._task_of)

    def _is_current(self) -> bool:
        try:
            status = self._path.stat()
        except OSError:
            return True  # there is no other one yet
        return self._file is not None and os.path.samestat(status, os.fstat(self._file.fileno()))

    def close(self) -> None:
        """Close the log file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _open(self) -> None:
        self.close()
        try:
            self._file = self._path.open("rb", buffering=0)
        except OSError:
            self._file = None

    def _task_of(self, service: ServiceKey, address: str) -> TaskId | None:
        if service not in self._addresses:
            self._addresses[service] = {
                address: known.endpoint.task_id
                for known in self._view().endpoints(service)
                for address in (known.endpoint.address, known.endpoint.address6)
            }
        return self._addresses[service].get(address)
