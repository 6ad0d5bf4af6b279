"""Runs the shared dashboard's server as a child process, on a socket that the node's proxy uses.

The daemon owns the socket. The server exits when it is idle, and the next connection starts it
again, so nodes that nobody visits spend no memory on it. It gets no credential of the node.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.ingress import FOLDER
from dray.cluster.node_messages import WebServerConfig
from dray.cluster.web import WEB_SOCKET
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.utils.atomic_files import write_file
from dray.utils.priority import wrap_as_helper
from dray.utils.processes import Worker
from dray.utils.timeouts import cancel_and_wait

START_TIMEOUT_S: Final = 120.0
RETRY_INTERVAL_S: Final = 5.0
SETTINGS_POLL_INTERVAL_S: Final = 1.0
ERROR_CHARS_MAX: Final = 300
_COMMAND: Final = (sys.executable, "-P", "-m", "dray.cli.web.hosted")


class WebServerRunner:
    """Keeps the dashboard's server available while the leader's configuration has one."""

    def __init__(
        self,
        run_dir: Path,
        data_dir: Path,
        describe_cluster: Callable[[], Awaitable[dict[str, object]]],
        report: Callable[[str | None], None],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Set up the runner.

        Args:
            describe_cluster: Returns the schedulers' addresses and CAs, for the server.
            report: Gets why the server fails; empty: it works; None: that is not known yet.
        """
        self._socket_path = run_dir / Path(FOLDER).name / WEB_SOCKET
        self._stored_path = data_dir / "web.json"  # for a restart without a leader
        self._describe_cluster = describe_cluster
        self._report = report
        self._clock = clock
        self._log = log
        self._config: WebServerConfig | None = None
        self._is_from_leader = False
        self._changed = asyncio.Event()

    def set_config(self, config: WebServerConfig | None) -> None:
        """Accept the leader's configuration; None: serve nothing."""
        self._is_from_leader = True
        if config != self._config:
            self._config = config
            self._report(None)
            self._changed.set()

    async def run(self) -> None:
        """Serve each configuration until the next one arrives, until cancelled."""
        stored = await asyncio.to_thread(self._read_stored)
        if not self._is_from_leader:
            self._config = stored
        while True:
            self._changed.clear()
            if (config := self._config) != stored:
                with log_failure(self._log, "dashboard settings not saved", OSError, DrayError):
                    await asyncio.to_thread(self._store, config)
                    stored = config
            if config is None:
                await self._changed.wait()
                continue
            serving = asyncio.create_task(self._serve_with_retries(config), name="web server")
            changed = asyncio.create_task(self._changed.wait(), name="web settings")
            try:
                await asyncio.wait((serving, changed), return_when=asyncio.FIRST_COMPLETED)
            finally:
                await cancel_and_wait(serving, changed)
            if not serving.cancelled():
                serving.result()

    async def _serve_with_retries(self, config: WebServerConfig) -> None:
        last_error = ""
        while True:
            try:
                with socket.socket(socket.AF_UNIX) as listener:
                    await asyncio.to_thread(self._listen, listener)
                    while not (error := await self._run_server(config, listener)):
                        await _wait_for_connection(listener)
            except (OSError, DrayError) as failure:
                error = str(failure) or f"it did not start in {START_TIMEOUT_S:.0f} s"
            self._report(f"the dashboard's server has failed: {error}"[:ERROR_CHARS_MAX])
            if error != last_error:
                last_error = error
                self._log.warning("the dashboard's server has failed", error=error)
            await self._clock.sleep(RETRY_INTERVAL_S)

    async def _run_server(self, config: WebServerConfig, listener: socket.socket) -> str:
        """Run the server until it exits; return its error, or nothing if it was idle."""
        descriptor = listener.fileno()
        command = await asyncio.to_thread(
            wrap_as_helper, (*_COMMAND, str(descriptor)), is_bulk=False
        )
        inherited = os.environ.items()  # noqa: TID251 - dray's settings may include a join token
        environment = {key: text for key, text in inherited if not key.startswith("DRAY_")}
        worker = await Worker.start(
            command, env=environment, pass_fds=(descriptor,), start_new_session=True
        )
        async with worker:
            sent = await self._send_settings(worker, config, b"")
            async with asyncio.timeout(START_TIMEOUT_S):
                if await worker.stdout.readline() and not self._changed.is_set():
                    self._report("")
            while not worker.stdout.at_eof():
                try:
                    async with asyncio.timeout(SETTINGS_POLL_INTERVAL_S):
                        if line := await worker.stdout.readline():
                            text = line.decode(errors="replace").rstrip()
                            self._log.warning("error in the dashboard's server", error=text)
                except TimeoutError:
                    sent = await self._send_settings(worker, config, sent)
            result = await worker.finish()
        lines = result.errors.splitlines() or [f"exit status {result.status}"]
        return lines[-1] if result.status else ""

    async def _send_settings(self, worker: Worker, config: WebServerConfig, sent: bytes) -> bytes:
        """Send the settings as one line, if they differ from `sent`; return them."""
        line = json.dumps({**asdict(config), **await self._describe_cluster()}).encode() + b"\n"
        if line != sent:
            worker.stdin.write(line)
        return line

    def _listen(self, listener: socket.socket) -> None:
        self._socket_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._socket_path.unlink(missing_ok=True)
        listener.bind(str(self._socket_path))
        listener.listen()

    def _read_stored(self) -> WebServerConfig | None:
        try:
            return WebServerConfig(**json.loads(self._stored_path.read_bytes()))
        except OSError, ValueError, TypeError:  # a missing or damaged file counts as none
            return None

    def _store(self, config: WebServerConfig | None) -> None:
        if config is None:
            self._stored_path.unlink(missing_ok=True)
        else:
            write_file(self._stored_path, json.dumps(asdict(config)).encode())


async def _wait_for_connection(listener: socket.socket) -> None:
    loop, has_connection = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, has_connection.set)
    try:
        await has_connection.wait()
    finally:
        loop.remove_reader(listener)
