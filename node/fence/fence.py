"""Starts and supervises the fence process, and passes the node's write leases to it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Collection, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from dray import __version__
from dray.clock import Clock
from dray.cluster.ports import LEASE_PORT
from dray.cluster.replication import LeaseAssignment, LeaseState
from dray.errors import DrayError, ErrorCode, Unavailable
from dray.node.fence.core import DurableState, LeaseKeeper, LeaseTiming, check_order, has_leases
from dray.node.fence.files import (
    MESSAGE_BYTES_MAX,
    RunFiles,
    encode_message,
    kill_process,
    read_state,
)
from dray.node.system.systemd import start_detached

if TYPE_CHECKING:  # the fence process imports this package, and does not log
    from dray.daemon.log import Logger


SYSTEMD_SCOPE_DESCRIPTION: Final = (
    "dray: stops the writers of a volume whose lease expires, even if the node daemon is down"
)
SUPERVISION_INTERVAL_S: Final = 0.5
STATUS_TIMEOUT_S: Final = 1.5  # a process that misses this twice in a row is replaced
ASSIGN_TIMEOUT_S: Final = 10.0
START_TIMEOUT_S: Final = 7.0  # from daemonizing to the first response
START_POLL_INTERVAL_S: Final = 0.02


def stop_fence(run_dir: Path) -> None:
    """Kill the fence process of a node that has no daemon and no containers any more. Blocks.

    Raises:
        Unavailable: It does not exit.
    """
    kill_process(RunFiles(run_dir))


class Fence:
    """The daemon's handle on the fence process."""

    def __init__(
        self,
        data_dir: Path,
        run_dir: Path,
        node_id: str,
        address: str,
        clock: Clock,
        log: Logger,
        *,
        port: int = LEASE_PORT,
        timing: LeaseTiming | None = None,
    ) -> None:
        """Make the handle, without any I/O.

        Args:
            run_dir: Its run directory, on tmpfs.
            log: Gets starts and failures of the process.
            port: The UDP port of all nodes.
            timing: None: the protocol's defaults.
        """
        self._data_dir = data_dir.absolute()
        self._files = RunFiles(run_dir.absolute())
        self._clock = clock
        self._log = log
        self._settings = {  # a process with other settings is replaced
            "version": __version__,
            "data_dir": str(self._data_dir),
            "run_dir": str(self._files.run_dir),
            "node_id": node_id,
            "address": address,
            "port": port,
            "timing": asdict(timing or LeaseTiming()),
        }
        self._version: tuple[int, int] | None = None  # None: the stored state was not read yet
        self._may_have_leases = asyncio.Event()
        self._assign_lock = asyncio.Lock()
        self._start_lock = asyncio.Lock()
        self._is_stopped = False
        self._stop_signals: dict[str, int] | None = None  # None: the process keeps its own

    async def assign(self, assignment: LeaseAssignment) -> tuple[LeaseState, ...]:
        """Replace the node's leases, and return their states once the change is durable.

        Raises:
            DrayError: The assignment is outdated, and was ignored. Or the process, its disk or its
                port failed; the assignment may then be in force all the same.
        """
        async with self._assign_lock:
            check_order(assignment, await self._load())
            if not has_leases(assignment) and not self._may_have_leases.is_set():
                self._version = (assignment.epoch, assignment.revision)
                return ()
            self._may_have_leases.set()
            await self._ensure_process()
            response = await self._request({"assignment": asdict(assignment)}, ASSIGN_TIMEOUT_S)
            if response is None:
                raise Unavailable("the volume fence did not confirm the write leases")
            if "error" in response:
                retryable = response["retryable"]
                code = ErrorCode.UNAVAILABLE if retryable else ErrorCode.FAILED_PRECONDITION
                raise DrayError(
                    response["error"], code=code, retryable=retryable, hint=response["hint"]
                )
            self._version = (assignment.epoch, assignment.revision)
            if not has_leases(assignment):
                self._may_have_leases.clear()
            return tuple(LeaseState(**fields) for fields in response["leases"])

    async def run(self) -> None:
        """Keep the process running while the node has leases; runs forever."""
        last_error = ""
        while True:
            try:
                await self._load()
                await self._may_have_leases.wait()
                await self._ensure_process()
                last_error = ""
            except DrayError as error:
                if str(error) != last_error:
                    self._log.warning("cannot run the volume fence", error=str(error))
                last_error = str(error)
            await self._clock.sleep(SUPERVISION_INTERVAL_S)

    async def stop(self) -> None:
        """Give up all leases until the next daemon starts. No container may be running."""
        async with self._start_lock:
            self._is_stopped = True
            with contextlib.suppress(DrayError):  # it then ends with the host
                await asyncio.to_thread(kill_process, self._files)

    async def find_expiring(self, volumes: Collection[str]) -> str:
        """Return the first of these volumes on which no container may start; empty: none.

        Without a process that responds, that is every volume whose enforced lease can expire. If
        the stored leases cannot be read either, it is every volume.
        """
        expiring = volumes
        with contextlib.suppress(DrayError):  # `run` logs it
            await self._load()
            if not volumes or not self._may_have_leases.is_set():
                return ""
            if (status := await self._request({}, STATUS_TIMEOUT_S)) is not None:
                expiring = status["expiring"]
            else:
                stored = await asyncio.to_thread(read_state, self._data_dir)
                expiring = LeaseKeeper("", stored or DurableState(), 0.0).list_expiries()
        return next((volume for volume in volumes if volume in expiring), "")

    def has_stopped(self, container_id: str) -> bool:
        """Return whether the fence has signalled a container's latest run, during this boot."""
        return bool(container_id) and os.access(self._files.stopped / container_id, os.F_OK)

    def forget_stop(self, container_id: str) -> None:
        """Forget that the fence has signalled a container, which is about to run again."""
        (self._files.stopped / container_id).unlink(missing_ok=True)

    def set_stop_signals(self, signals: Mapping[str, int]) -> None:
        """Replace the stop signals, by container id; the process gets them within a second."""
        self._stop_signals = dict(signals)

    async def _load(self) -> tuple[int, int]:
        """Read the stored state once; return the latest known (epoch, revision)."""
        if self._version is None:
            stored = await asyncio.to_thread(read_state, self._data_dir)
            if self._version is None:  # unless a concurrent call was faster
                assignment = (stored or DurableState()).assignment
                self._version = (assignment.epoch, assignment.revision)
                if stored is None:
                    self._log.warning("the stored write leases are corrupt, and are ignored")
                if stored is None or has_leases(assignment):
                    self._may_have_leases.set()
        return self._version

    async def _request(self, request: dict[str, Any], timeout_s: float) -> dict[str, Any] | None:
        """Return the process's response; None: it is not running, or does not respond."""
        with contextlib.suppress(OSError, ValueError):  # any failure counts as no response
            async with asyncio.timeout(timeout_s):
                reader, writer = await asyncio.open_unix_connection(
                    self._files.socket, limit=MESSAGE_BYTES_MAX
                )
                try:
                    writer.write(encode_message({**request, "stop_signals": self._stop_signals}))
                    response: dict[str, Any] = json.loads(await reader.readline())
                    return response
                finally:
                    writer.transport.abort()
        return None

    async def _is_process_current(self) -> bool:
        status = await self._request({}, STATUS_TIMEOUT_S)
        return status is not None and status.get("settings") == self._settings

    async def _ensure_process(self) -> None:
        """Start a process unless a current one responds; it replaces any other.

        Raises:
            Unavailable: It does not start.
        """
        async with self._start_lock:
            if self._is_stopped:
                return
            # Twice: a timeout may also mean that this daemon was stalled.
            if await self._is_process_current() or await self._is_process_current():
                return
            if not self._may_have_leases.is_set():  # it has exited after its last lease
                return
            settings = json.dumps(self._settings)
            command = (sys.executable, "-P", "-m", "dray.node.fence.process", settings)
            if await asyncio.to_thread(
                start_detached, command, "dray-fence", SYSTEMD_SCOPE_DESCRIPTION
            ):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(START_TIMEOUT_S):
                        while True:
                            if await self._is_process_current():
                                self._log.info("volume fence started")
                                return
                            await asyncio.sleep(START_POLL_INTERVAL_S)
            raise Unavailable("cannot start the volume fence", hint=f"see {self._files.errors}")
