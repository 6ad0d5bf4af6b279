"""Runs the fence process, which renews and witnesses write leases, and stops writers at expiry.

Only `fence` starts it, as `python -m dray.node.fence.process SETTINGS`. It replaces a running one,
needs neither Docker nor the daemon, and exits when the node has no leases. It imports everything
at its start, so an upgrade does not affect it. The disk and /proc are used from threads, so that
neither delays the other, or a renewal.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import ipaddress
import json
import os
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from dray.clock import SystemClock
from dray.errors import DrayError, FailedPrecondition
from dray.node.fence.core import NONCE_BYTES, DurableState, LeaseKeeper, LeaseTiming
from dray.node.fence.files import (
    MESSAGE_BYTES_MAX,
    RunFiles,
    decode_assignment,
    encode_message,
    kill_process,
    read_state,
    write_state,
)
from dray.node.guard.process import (
    POLL_INTERVAL_S,
    RECHECK_INTERVAL_S,
    STOP_GRACE_S,
    daemonize,
    find_due_signals,
)
from dray.node.guard.writers import find_writers, stop_writer
from dray.node.resources.proc_files import read_boot_id
from dray.node.system.files import make_directory
from dray.utils.atomic_files import write_file

FIRST_ASSIGNMENT_TIMEOUT_S: Final = 10.0  # a process that starts without leases waits this long
REQUEST_TIMEOUT_S: Final = 8.0  # for one request of the daemon, including its write
STORE_RETRY_INTERVAL_S: Final = 1.0
SCAN_INTERVAL_S: Final = 0.25  # near and after expiry, while no writer is found
DATAGRAM_BYTES_MAX: Final = 512
DATAGRAM_BATCH_MAX: Final = 256  # then timers get their turn


class FenceProcess:
    """Connects a `LeaseKeeper` to the network, the disk, the daemon and the containers."""

    def __init__(self, settings: dict[str, Any]) -> None:
        """Load the state that the previous process left; the caller holds the lock."""
        self._settings = settings
        self._data_dir = Path(settings["data_dir"])
        self._files = RunFiles(Path(settings["run_dir"]))
        self._timing = LeaseTiming(**settings["timing"])
        self._now_s = SystemClock().boottime_s
        self._boot_id = read_boot_id()
        self._saved = self._read_renewals()
        self._stop_signals: dict[str, int] = self._saved.get("stop_signals", {})
        stored = read_state(self._data_dir) or DurableState()
        self._keeper = LeaseKeeper(
            settings["node_id"],
            stored,
            self._now_s(),
            self._saved.get("confirmations"),
            self._timing,
        )
        # The previous process may have died between its rename and its fsync.
        self._unsynced = stored if self._keeper.has_leases else None
        self._store_lock = asyncio.Lock()
        self._store_due = asyncio.Event()
        self._renewal_due = asyncio.Event()
        self._exit_due = asyncio.Event()
        self._request_count = 0
        self._socket: socket.socket | None = None
        self._bind_error = ""
        self._disk_thread = ThreadPoolExecutor(1)
        self._kill_thread = ThreadPoolExecutor(1)

    async def run(self) -> None:
        """Serve until the node has no leases."""
        self._bind()
        server = await asyncio.start_unix_server(
            self._serve_daemon, self._files.socket, limit=MESSAGE_BYTES_MAX
        )
        asyncio.get_running_loop().call_later(FIRST_ASSIGNMENT_TIMEOUT_S, self._exit_due.set)
        async with asyncio.TaskGroup() as group:
            loops = (self._renew_leases, self._enforce_leases, self._store_changes)
            tasks = [group.create_task(loop()) for loop in loops]
            while True:
                await self._exit_due.wait()
                self._exit_due.clear()
                is_busy = self._request_count or self._keeper.find_unstored() is not None
                if not (self._keeper.has_leases or is_busy):
                    break
                if not self._keeper.has_leases:
                    asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._exit_due.set)
            server.close()
            for task in tasks:
                task.cancel()

    # ---- the daemon

    async def _serve_daemon(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._request_count += 1
        try:
            with contextlib.suppress(OSError, ValueError):  # the daemon has died, or timed out
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    request = json.loads(await reader.readline())
                    writer.write(encode_message(await self._respond(request)))
                    await writer.drain()
        finally:
            self._request_count -= 1
            writer.close()

    async def _respond(self, request: dict[str, Any]) -> dict[str, Any]:
        if request.get("stop_signals") is not None:
            self._stop_signals = request["stop_signals"]
            self._save_renewals()
        if "assignment" not in request:
            expiring = self._keeper.list_expiring(self._now_s())
            return {"settings": self._settings, "expiring": expiring}
        try:
            await self._assign(request["assignment"])
        except DrayError as error:
            return {"error": error.message, "hint": error.hint, "retryable": error.retryable}
        return {"leases": [asdict(state) for state in self._keeper.report(self._now_s())]}

    async def _assign(self, fields: dict[str, Any]) -> None:
        self._keeper.assign(decode_assignment(fields), self._now_s())
        self._exit_due.set()
        if self._keeper.find_unstored() is not None:
            self._renewal_due.set()
            self._store_due.set()  # retries if the write below fails
        # Shielded: the lock must be held until the write ends, even if the request times out.
        error = await asyncio.shield(self._store())
        if error is not None:
            raise error
        if self._keeper.has_leases and not self._bind():
            raise FailedPrecondition(
                self._bind_error, hint="free the port, and check the node's advertised address"
            )

    # ---- the disk

    async def _store(self) -> DrayError | None:
        """Write the state if it has changed; return the error if that fails."""
        async with self._store_lock:
            state = self._keeper.find_unstored() or self._unsynced
            if state is not None:
                try:
                    await asyncio.get_running_loop().run_in_executor(
                        self._disk_thread, write_state, self._data_dir, state
                    )
                except DrayError as error:
                    return error
                self._keeper.mark_stored(state)
                self._unsynced = None
        return None

    async def _store_changes(self) -> None:
        while True:
            self._store_due.clear()
            if await self._store() is not None:
                await asyncio.sleep(STORE_RETRY_INTERVAL_S)
            elif self._keeper.find_unstored() is None:
                await self._store_due.wait()

    def _read_renewals(self) -> dict[str, Any]:
        # A missing or damaged file counts as none.
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            saved: dict[str, Any] = json.loads(self._files.renewals.read_bytes())
            if saved["boot_id"] == self._boot_id:
                return saved
        return {}

    def _save_renewals(self) -> None:
        content = {
            "boot_id": self._boot_id,
            "confirmations": self._keeper.confirmations,
            "stop_signals": self._stop_signals,
        }
        if content != self._saved:
            with contextlib.suppress(DrayError):  # older times only shorten the next one's leases
                write_file(self._files.renewals, encode_message(content), is_lasting=False)
                self._saved = content

    # ---- the network

    def _bind(self) -> bool:
        """Return whether the UDP port is bound, after trying to; leases expire without it."""
        if self._socket is None:
            address, port = self._settings["address"], self._settings["port"]
            try:
                self._socket = _open_socket(address, port)
            except (OSError, ValueError) as error:
                reason = error.strerror if isinstance(error, OSError) else error
                self._bind_error = (
                    f"cannot listen for write leases on UDP port {port} of {address}: {reason}"
                )
                return False
            asyncio.get_running_loop().add_reader(self._socket, self._receive, self._socket)
        return True

    async def _renew_leases(self) -> None:
        while True:
            self._renewal_due.clear()
            if self._bind() and self._socket is not None:
                for request in self._keeper.build_requests(os.urandom(NONCE_BYTES), self._now_s()):
                    with contextlib.suppress(OSError, ValueError):
                        ipaddress.ip_address(request.address)  # resolving a name would block
                        self._socket.sendto(request.data, (request.address, self._settings["port"]))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._timing.renew_interval_s):
                    await self._renewal_due.wait()

    def _receive(self, udp: socket.socket) -> None:
        for _ in range(DATAGRAM_BATCH_MAX):
            try:
                data, sender = udp.recvfrom(DATAGRAM_BYTES_MAX)
            except OSError:  # no datagram is waiting
                break
            if (response := self._keeper.receive(data, self._now_s())) is not None:
                with contextlib.suppress(OSError):  # UDP may lose a datagram
                    udp.sendto(response, sender)
        self._save_renewals()
        if self._keeper.find_unstored() is not None:
            self._store_due.set()

    # ---- the containers

    async def _enforce_leases(self) -> None:
        signalled: set[str] = set()
        while True:
            now_s, expiries = self._now_s(), self._keeper.list_expiries()
            near = {volume for volume, at_s in expiries.items() if at_s - STOP_GRACE_S <= now_s}
            interval_s = SCAN_INTERVAL_S if near else POLL_INTERVAL_S
            if not near:
                signalled.clear()
            elif await self._stop_writers(near, signalled):
                interval_s = RECHECK_INTERVAL_S
            due_s = [at_s - lead_s for at_s in expiries.values() for lead_s in (STOP_GRACE_S, 0.0)]
            waits_s = [at_s - self._now_s() for at_s in due_s if at_s > now_s]
            await asyncio.sleep(min([interval_s, *waits_s]))

    async def _stop_writers(self, volumes: set[str], signalled: set[str]) -> bool:
        """Send the signals that are due to the volumes' writers; return whether there were any."""
        loop = asyncio.get_running_loop()
        writers = await loop.run_in_executor(self._kill_thread, find_writers, volumes)
        expiries = self._keeper.list_expiries()  # again: a renewal may have arrived meanwhile
        deadlines = {
            container_id: (
                min(expiries.get(volume, float("inf")) for volume in writer.volumes),
                self._stop_signals.get(container_id, signal.SIGTERM.value),
            )
            for container_id, writer in writers.items()
        }
        signalled.intersection_update(writers)
        due, _ = find_due_signals(deadlines, signalled, self._now_s())
        for container_id, number in due.items():
            await loop.run_in_executor(
                self._kill_thread, stop_writer, writers[container_id], number, self._files.stopped
            )
        return bool(due)


def _open_socket(address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ipaddress.ip_address(address).version == 6 else socket.AF_INET
    udp = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        udp.bind((address, port))
    except OSError:
        udp.close()
        raise
    return udp


def main(settings_text: str) -> None:
    """Daemonize, take over from the running process, and serve."""
    settings = json.loads(settings_text)
    files = RunFiles(Path(settings["run_dir"]))
    make_directory(files.directory)
    make_directory(files.stopped)
    errors = os.open(files.errors, os.O_CREAT | os.O_WRONLY | os.O_TRUNC | os.O_APPEND, 0o600)
    daemonize()
    os.dup2(errors, sys.stderr.fileno())
    kill_process(files)  # only now, so that the leases are unguarded for milliseconds at most
    lock = os.open(files.lock, os.O_CREAT | os.O_RDWR, 0o600)
    fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    status = 1
    loop = asyncio.new_event_loop()
    try:
        loop.run_until_complete(FenceProcess(settings).run())
        status = 0
    finally:
        if status:
            sys.excepthook(*sys.exc_info())
            sys.stderr.flush()
        os._exit(status)  # without waiting for a thread that the disk has stalled


if __name__ == "__main__":
    main(sys.argv[1])
