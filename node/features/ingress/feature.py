"""Keeps the node's proxy configured, and counts the requests in its access log."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Final

from dray.clock import Clock, sleep_in_step
from dray.cluster.ingress import FOLDER, REQUESTS
from dray.cluster.node_messages import IngressConfig
from dray.model import FactView, RouteRequests, ServiceKey
from dray.names import TaskId
from dray.node.daemon.node import Feature, Node
from dray.node.features.ingress.core.requests import RequestCounter, split_into_reports
from dray.node.features.ingress.proxy import ProxyConfigurator
from dray.node.features.ingress.web_server import WebServerRunner
from dray.node.features.ingress.webhooks import WebhookForwarder
from dray.node.session.reports import SendToLeader

REQUEST_REPORT_INTERVAL_S: Final = 2.0
READ_INTERVAL_S: Final = 1.0
READ_CHUNK_BYTES: Final = 262_144


def declare_ingress(node: Node, requests: AccessLogTailer) -> Feature:
    """Return what the feature contributes to the daemon."""
    settings = node.settings
    proxy = ProxyConfigurator(
        settings.run_dir, settings.data_dir, lambda: str(node.dns_address), node.clock, node.log
    )

    async def describe_cluster() -> dict[str, object]:
        tls = await node.host.session_settings.read_tls()
        return {
            "schedulers": sorted(map(str, node.session.list_scheduler_addresses())),
            "authorities": tls.ca.decode() if tls else "",
        }

    web = WebServerRunner(
        settings.run_dir,
        settings.data_dir,
        describe_cluster,
        proxy.set_web_error,
        node.clock,
        node.log,
    )

    webhooks = WebhookForwarder(settings.run_dir, node.session)

    def set_config(config: IngressConfig) -> None:
        webhooks.set_config(config)
        web.set_config(config.web)
        proxy.set_config(config)

    return Feature(
        loops={
            "ingress": proxy.run,
            "requests": requests.run,
            "web": web.run,
            "webhooks": webhooks.run,
        },
        reports=(requests.send_reports, proxy.send_reports),
        messages={IngressConfig: set_config},
    )


class AccessLogTailer:
    """Counts the requests in the access log of the node's proxy."""

    def __init__(self, run_dir: Path, view: Callable[[], FactView], clock: Clock) -> None:
        """Create a tailer with zero counts.

        Args:
            run_dir: The daemon's tmpfs directory.
            view: Returns the gossip view, which maps addresses to tasks.
        """
        self._log_path = run_dir / Path(FOLDER).name / REQUESTS
        self._get_view = view
        self._clock = clock
        self._counter = RequestCounter()
        self._file: IO[bytes] | None = None
        self._task_ids_by_service_and_ip: dict[ServiceKey, dict[str, TaskId]] = {}

    def route_counts(self) -> tuple[RouteRequests, ...]:
        """Return all counts; may be called from any thread."""
        return self._counter.route_counts()

    async def send_reports(self, send: SendToLeader) -> None:
        """Send all counts, then those that change, until cancelled."""
        sent: Sequence[RouteRequests] | None = None
        while True:
            current = self.route_counts()
            known = set(map(id, sent or ()))  # a count that changes is another object
            changed = tuple(counts for counts in current if id(counts) not in known)
            if sent is None or changed:
                for report in split_into_reports(changed):
                    await send(report)
            sent = current
            await sleep_in_step(self._clock, REQUEST_REPORT_INTERVAL_S)

    async def run(self) -> None:
        """Read what is written from now on, until cancelled."""
        await asyncio.to_thread(self.seek_to_end)
        try:
            while True:
                await sleep_in_step(self._clock, READ_INTERVAL_S)
                await asyncio.to_thread(self.read_new_lines)
        finally:
            self.close()

    def seek_to_end(self) -> None:
        """Skip the existing log content, which the previous daemon has counted."""
        self._reopen_log()
        if self._file is not None:
            self._file.seek(0, os.SEEK_END)

    def read_new_lines(self) -> None:
        """Read to the end; then go on with the next file, if there is one."""
        self._task_ids_by_service_and_ip = {}
        self._read_to_eof()
        if self._is_open_file_current():
            return
        self._read_to_eof()  # lines written just before the rotation
        self._reopen_log()
        self._read_to_eof()

    def _read_to_eof(self) -> None:
        while self._file is not None and (data := self._file.read(READ_CHUNK_BYTES)):
            self._counter.consume_log_chunk(data, self._find_task_id)

    def _is_open_file_current(self) -> bool:
        try:
            status = self._log_path.stat()
        except OSError:
            return True  # there is no other one yet
        return self._file is not None and os.path.samestat(status, os.fstat(self._file.fileno()))

    def close(self) -> None:
        """Close the log file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _reopen_log(self) -> None:
        self.close()
        try:
            self._file = self._log_path.open("rb", buffering=0)
        except OSError:  # the proxy has not created it yet
            self._file = None

    def _find_task_id(self, service: ServiceKey, address: str) -> TaskId | None:
        if service not in self._task_ids_by_service_and_ip:
            self._task_ids_by_service_and_ip[service] = {
                address: known.endpoint.task_id
                for known in self._get_view().endpoints(service)
                for address in (known.endpoint.address, known.endpoint.address6)
            }
        return self._task_ids_by_service_and_ip[service].get(address)
