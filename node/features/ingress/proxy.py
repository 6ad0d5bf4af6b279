"""Applies ingress routes to the node's Caddy proxy, by its admin API and its start-up file.

The proxy is an ordinary container. It shares a tmpfs directory with the daemon, which holds its
configuration file and admin socket. A copy on disk, with mode 0600, is used after a reboot without
a leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.cluster.ingress import CONFIG, FOLDER, SOCKET
from dray.cluster.node_messages import IngressConfig, IngressReport, LoadedRoutes
from dray.cluster.web import WEB_SERVICE, mark_as_served
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.node.features.ingress.core.caddy import (
    ADMIN_HOST_HEADER,
    DRY_RUN_ADDRESS,
    build_caddy_config,
    build_dry_run_config,
    summarize_load_error,
)
from dray.node.features.ingress.core.isolation import (
    Part,
    find_rejected_parts,
    list_loaded_routes,
    omit_newly_closed,
    omit_rejected,
    split_config,
)
from dray.utils.atomic_files import write_file
from dray.utils.http_client import HttpError, connect, send_request

RETRY_INTERVAL_S: Final = 1.0
RESTART_POLL_INTERVAL_S: Final = 1.0
LOAD_TIMEOUT_S: Final = 30.0  # thousands of routes and certificates take a while
# A proxy that stays away for so many retries may be exiting over its start-up file. That is then
# reset to what it last loaded, so that it starts and can be asked what it rejects.
START_RETRIES_MAX: Final = 10
RESPONSE_BYTES_MAX: Final = 4_096


class ProxyConfigurator:
    """Manages the configuration of the node's proxy, whether or not one is running."""

    def __init__(
        self, run_dir: Path, data_dir: Path, resolver: Callable[[], str], clock: Clock, log: Logger
    ) -> None:
        """Set up the manager.

        Args:
            run_dir: The daemon's tmpfs directory.
            resolver: Returns the address of the node's DNS server.
            log: Gets a line when the proxy rejects its configuration.
        """
        self._config_path = run_dir / Path(FOLDER).name / CONFIG
        self._persisted_config_path = data_dir / "ingress.json"
        self._get_resolver_address = resolver
        self._clock = clock
        self._log = log
        self._desired_config: IngressConfig | None = None
        self._written_data = b""
        self._loaded_config = IngressConfig()
        self._rejected_parts: dict[Part, str] = {}
        self._is_new_proxy = False  # another version may accept what was rejected
        self._is_old_caddy = False
        self._configured_socket: tuple[int, int] | None = None  # identifies the proxy's process
        self._config_changed = asyncio.Event()
        self._report = IngressReport()
        self._report_changed = asyncio.Event()
        self._web_error: str | None = None

    async def send_reports(self, send: Callable[[IngressReport], Awaitable[None]]) -> None:
        """Tell the leader which routes are in force, on one stream, until cancelled."""
        while True:
            self._report_changed.clear()
            services = tuple(map(self._add_web_state, self._report.services))
            await send(replace(self._report, services=services))
            await self._report_changed.wait()

    def set_web_error(self, error: str | None) -> None:
        """Record why the dashboard's server fails; empty: it works; None: it is starting."""
        if error != self._web_error:
            self._web_error = error
            self._report_changed.set()

    def _add_web_state(self, loaded: LoadedRoutes) -> LoadedRoutes:
        """The dashboard's route is in force only once its server works."""
        if loaded.service != WEB_SERVICE:
            return loaded
        digest = b"" if self._web_error is None else mark_as_served(loaded.digest)
        return LoadedRoutes(WEB_SERVICE, digest, loaded.error or self._web_error or "")

    def _record_result(self, config: IngressConfig, load_error: str | None) -> None:
        if load_error is None:
            report = IngressReport(list_loaded_routes(config, self._rejected_parts))
        else:
            report = IngressReport(self._report.services, summarize_load_error(load_error))
        if report != self._report:
            self._report = report
            self._report_changed.set()

    def set_config(self, told: IngressConfig) -> None:
        """Accept a new ingress configuration from the leader."""
        self._desired_config = told
        self._config_changed.set()

    async def run(self) -> None:
        """Apply each new configuration, until cancelled."""
        with contextlib.suppress(OSError, DrayError):  # the leader sends a configuration soon
            await asyncio.to_thread(self._restore_config_file)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._reload_after_restarts())
            await self._apply_configs()

    async def _reload_after_restarts(self) -> None:
        """Configure a restarted proxy again: its file lacks the options of recent versions."""
        while True:
            await sleep_in_step(self._clock, RESTART_POLL_INTERVAL_S)
            if self._configured_socket is None:
                continue
            if await asyncio.to_thread(self._identify_socket) != self._configured_socket:
                self._configured_socket, self._is_old_caddy = None, False
                self._is_new_proxy = True
                self._config_changed.set()

    def _identify_socket(self) -> tuple[int, int] | None:
        """Return the inode and creation time of the admin socket; None if there is none."""
        try:
            status = self._config_path.with_name(SOCKET).stat()
        except OSError:  # the proxy has not created it yet
            return None
        return status.st_ino, status.st_mtime_ns

    async def _apply_configs(self) -> None:
        last_logged, absences = "", 0
        while True:
            await self._config_changed.wait()
            self._config_changed.clear()
            config, self._configured_socket = self._desired_config, None
            assert config is not None
            try:
                load_error = await self._load_accepted_parts(config) if config.is_served else None
                absences = absences + 1 if load_error == "" else 0
                # Keep a rejected configuration out of the file that the proxy restarts with.
                if not load_error:
                    await self._update_start_files(config, is_stuck=absences > START_RETRIES_MAX)
            except (DrayError, OSError) as error:
                load_error = str(error) or type(error).__name__
            self._record_result(config, load_error)
            if load_error is None:
                if config.is_served:
                    self._configured_socket = await asyncio.to_thread(self._identify_socket)
                continue
            if load_error and load_error != last_logged:
                last_logged = load_error
                self._log.warning(
                    "the ingress proxy failed to load its routes",
                    error=summarize_load_error(load_error),
                )
            await self._clock.sleep(RETRY_INTERVAL_S)
            self._config_changed.set()

    async def _update_start_files(self, config: IngressConfig, *, is_stuck: bool) -> None:
        loaded = self._loaded_config
        accepted = omit_rejected(config, loaded, self._rejected_parts)
        if is_stuck:
            accepted = (
                omit_newly_closed(loaded, config) if loaded.is_served else _omit_all_parts(config)
            )
        data = self._render_config(accepted)
        if data == self._written_data:
            return
        if is_stuck and not loaded.is_served:  # the copy on disk keeps its routes
            await asyncio.to_thread(write_file, self._config_path, data, is_lasting=False)
        else:
            await asyncio.to_thread(self._write_config_files, data, is_kept=config.is_served)
        self._written_data = data

    async def _load_accepted_parts(self, config: IngressConfig) -> str | None:
        """Load a configuration without the parts that the proxy rejects; see `_post_config`."""
        current = split_config(config) if self._rejected_parts and not self._is_new_proxy else ()
        rejected = {part: error for part in current if (error := self._rejected_parts.get(part))}
        while True:  # each pass rejects another part, or returns
            accepted = omit_rejected(config, self._loaded_config, rejected)
            load_error = await self.load_config(accepted, self._render_config(accepted))
            if load_error is None:
                self._loaded_config, self._rejected_parts = accepted, rejected
                self._is_new_proxy = False
            offenders = await self._find_offenders(accepted) if load_error else {}
            if offenders.keys() <= rejected.keys():
                return load_error
            for part, error in offenders.items():
                self._log.warning(
                    "left out of the proxy's configuration", item=str(part.name), error=error
                )
            rejected = rejected | offenders

    async def _find_offenders(self, config: IngressConfig) -> dict[Part, str]:
        """Return the parts that the proxy rejects, with its errors; none if it cannot tell."""
        bare = _omit_all_parts(config)
        if bare == config:
            return {}
        passing_response = await self._post_dry_run(bare)
        if DRY_RUN_ADDRESS not in passing_response:  # no project is at fault
            return {}
        search, error = find_rejected_parts(config, self._loaded_config), None
        try:
            while response := await self._post_dry_run(search.send(error)):
                error = None if response == passing_response else summarize_load_error(response)
        except StopIteration as end:
            return dict(end.value)
        return {}  # the proxy has exited

    async def _post_dry_run(self, config: IngressConfig) -> str:
        dry_run = build_dry_run_config(config, FOLDER, self._get_resolver_address())
        return await self._post_config(json.dumps(dry_run).encode()) or ""

    def _render_config(self, ingress: IngressConfig, *, is_recent: bool = False) -> bytes:
        config = build_caddy_config(
            ingress, FOLDER, self._get_resolver_address(), is_recent=is_recent
        )
        return json.dumps(config).encode()

    async def load_config(self, told: IngressConfig, data: bytes) -> str | None:
        """Load a configuration into the proxy, with newer options if it supports them.

        Args:
            told: The ingress configuration from the leader.
            data: The fallback configuration, without the options that depend on the version.

        Returns:
            The same as `_post_config`.
        """
        if not self._is_old_caddy:
            load_error = await self._post_config(self._render_config(told, is_recent=True))
            self._is_old_caddy = load_error is not None and "unknown field" in load_error
            if not self._is_old_caddy:
                return load_error
        load_error = await self._post_config(data)
        self._is_old_caddy = load_error != ""  # the next one may be newer
        return load_error

    def _restore_config_file(self) -> None:
        """Restore the last configuration file, for a proxy that starts before the leader."""
        if not self._config_path.exists():
            has_saved_config = self._persisted_config_path.exists()
            data = (
                self._persisted_config_path.read_bytes()
                if has_saved_config
                else self._render_config(IngressConfig())
            )
            self._write_config_files(data, is_kept=has_saved_config)

    def _write_config_files(self, data: bytes, *, is_kept: bool) -> None:
        self._config_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(self._config_path, data, is_lasting=False)
        if is_kept:
            write_file(self._persisted_config_path, data)
        else:
            self._persisted_config_path.unlink(missing_ok=True)

    async def _post_config(self, data: bytes) -> str | None:
        """Send a configuration to the proxy's admin API.

        Returns:
            None on success, or the error. An empty string if the proxy is not running: it will
                start from the file, and the load is retried in case it just read the previous one.
        """
        socket = str(self._config_path.with_name(SOCKET))
        headers = [("Host", ADMIN_HOST_HEADER), ("Content-Type", "application/json")]
        try:
            async with asyncio.timeout(LOAD_TIMEOUT_S), connect(socket) as transport:
                response = await send_request(transport, "POST", "/load", headers, data)
                if response.status == 200:
                    return None
                body = await response.read(RESPONSE_BYTES_MAX)
        except FileNotFoundError, ConnectionRefusedError, HttpError:
            return ""  # not started yet, or it exited during the request
        return body.decode(errors="replace") or f"HTTP/1.1 {response.status} {response.reason}"


def _omit_all_parts(config: IngressConfig) -> IngressConfig:
    return replace(config, targets=(), certificates=())
