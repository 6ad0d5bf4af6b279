"""Passes the leader's upgrade orders to the host's upgrade job, and reports their outcome."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from dray.addresses import HostPort
from dray.bundle.directory import BundleDirectory
from dray.clock import Clock
from dray.cluster.relay_messages import BundleArchive
from dray.cluster.upgrade_rules import BUNDLE_BYTES_MAX
from dray.cluster.upgrades import UpgradeOrder, UpgradeReport, UpgradeStep
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, InvalidRequest
from dray.images import is_digest
from dray.machine.upgrade_job import UpgradeJob
from dray.node import older_data
from dray.node.daemon.node import Feature, Node
from dray.node.session.relays import Relay
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.utils.processes import run_process
from dray.utils.programs import STDOUT
from dray.views import UpgradeBundle

POLL_INTERVAL_S: Final = 0.2  # while a job runs
IDLE_POLL_INTERVAL_S: Final = 60.0
COMPLETION_TIMEOUT_S: Final = 60.0
_COMPLETION_COMMAND: Final = (sys.executable, "-P", "-m", "dray.cli.machine.packaged", "complete")


class NodeUpgrader:
    """The node daemon's side of upgrades."""

    def __init__(self, job: UpgradeJob, data_dir: Path, clock: Clock, log: Logger) -> None:
        """Store the dependencies; `data_dir` shows whether this is the host's own daemon."""
        self._job = job
        self._is_host_daemon = data_dir == job.directory.with_name("node")
        self._bundles = BundleDirectory(job.bundles_directory)
        self._clock = clock
        self._log = log
        self._report: UpgradeReport | None = None
        self._refusal: UpgradeReport | None = None  # of an order that could not be stored
        self._ended_before_start: UpgradeOrder | None = None
        self._changed = ChangeSignal()
        self._order: UpgradeOrder | None = None
        self._has_order = asyncio.Event()

    def accept_order(self, order: UpgradeOrder) -> None:
        """Take an order of the leader, which repeats it until a report shows it."""
        self._order = order
        self._has_order.set()

    async def store_bundle(self, file: BundleArchive, chunks: AsyncIterator[bytes]) -> None:
        """Keep a bundle instead of any other, until the node switches or for a day.

        Raises:
            DrayError: It is not the announced one, or the disk is too full.
        """
        self._check_bundle(file)
        if not await self._bundles.has(file.sha256):
            await asyncio.to_thread(self._discard_bundles)
            bundle = UpgradeBundle(sha256=file.sha256, size_bytes=file.size_bytes)
            await self._bundles.store(bundle, chunks)

    def read_bundle(self, file: BundleArchive) -> AsyncGenerator[bytes]:
        """Yield a stored bundle; raises `NotFound` if it is not here."""
        self._check_bundle(file)
        return self._bundles.read(file.sha256)

    def _check_bundle(self, file: BundleArchive) -> None:
        self._check_host_daemon()
        if not is_digest(f"sha256:{file.sha256}") or not 0 < file.size_bytes <= BUNDLE_BYTES_MAX:
            raise InvalidRequest("a bundle needs a SHA-256, and a size of at most 1 GiB")

    def _check_host_daemon(self) -> None:
        if not self._is_host_daemon:
            raise FailedPrecondition(
                "this node was not set up by `dray init` or `dray join`: upgrade it by hand"
            )

    def _discard_bundles(self) -> None:
        self._bundles.prune((), (), math.inf)

    async def is_switching(self) -> bool:
        """Return whether the job is restarting the daemons."""
        report = await self._poll()
        return report.is_running and bool(report.order and report.order.step is UpgradeStep.SWITCH)

    async def send_reports(self, send: Callable[[UpgradeReport], Awaitable[None]]) -> None:
        """Send the report, and again whenever it changes, until cancelled."""
        number = -1
        while True:
            number = await self._changed.wait(number)
            if self._report is not None:
                await send(self._report)

    async def run(
        self, is_ready: Callable[[], bool], list_schedulers: Callable[[], Sequence[HostPort]]
    ) -> None:
        """Start jobs and follow them until cancelled.

        Args:
            is_ready: Returns whether the daemon has adopted its containers and has a leader.
            list_schedulers: Returns the addresses to download bundles from.
        """
        if self._is_host_daemon:
            await asyncio.to_thread(self._job.discard_interrupted_staging)
            self._ended_before_start = await asyncio.to_thread(self._job.find_ended_order)
            await self._complete_units()
        while True:
            self._has_order.clear()
            order, self._order = self._order, None
            report = await self._poll()
            if order is not None and order != report.order and not report.is_running:
                await self._start(order, report, list_schedulers())
                report = await self._poll()
            if report != self._report:
                was_running = self._report is not None and self._report.is_running
                if self._is_host_daemon and was_running and not report.is_running:
                    await self._complete_units()  # the job may have been an earlier release's
                self._report = report
                self._changed.notify()
            if report.is_running:
                with log_failure(self._log, "upgrade heartbeat not written", DrayError):
                    await asyncio.to_thread(self._job.write_heartbeat, is_ready=is_ready())
                await self._clock.sleep(POLL_INTERVAL_S)
            else:
                if self._is_host_daemon:  # what a stopped upgrade has left
                    await asyncio.to_thread(self._bundles.prune, (), (), self._clock.unix_s())
                await wait_at_most(self._has_order.wait(), IDLE_POLL_INTERVAL_S)

    async def _complete_units(self) -> None:
        """Add what the host's systemd units lack. No hook does that after an upgrade with pip."""
        with log_failure(self._log, "systemd units not completed", OSError, DrayError):
            if not await asyncio.to_thread(older_data.has_incomplete_units, self._job.root):
                return
            if (await self._poll()).is_running:  # a trial must change nothing durable
                return
            result = await run_process(
                _COMPLETION_COMMAND, timeout_s=COMPLETION_TIMEOUT_S, stderr=STDOUT
            )
            if result.status:
                raise FailedPrecondition(result.text.strip())
            self._log.info("systemd units completed", output=result.text.strip())

    async def _poll(self) -> UpgradeReport:
        if not self._is_host_daemon:
            return self._refusal or UpgradeReport()
        report = await asyncio.to_thread(self._job.poll)
        if report.order is not None and report.order == self._ended_before_start:
            report = replace(report, has_restarted=True)
        return self._refusal if self._refusal and not report.is_running else report

    async def _start(
        self, order: UpgradeOrder, report: UpgradeReport, schedulers: Sequence[HostPort]
    ) -> None:
        self._log.info("upgrade step started", step=order.step.name.lower(), version=order.version)
        self._refusal = None
        try:
            self._check_host_daemon()
            if order.step is not UpgradeStep.STAGE:  # all nodes have staged it
                await asyncio.to_thread(self._discard_bundles)
            await asyncio.to_thread(self._job.start, order, schedulers)
        except DrayError as error:
            self._refusal = replace(report, order=order, problem=str(error), log_tail="")


def declare_upgrades(node: Node, upgrader: NodeUpgrader) -> Feature:
    """Return what the feature contributes to the daemon."""

    def is_ready() -> bool:
        return node.agent.has_adopted_containers and node.session.connection is not None

    def list_schedulers() -> tuple[HostPort, ...]:
        connection = node.session.connection  # behind NAT, no other address may work
        leader = () if connection is None else (connection.address,)
        return tuple(dict.fromkeys((*leader, *node.session.list_scheduler_addresses())))

    async def store_bundle(_: Node, relay: Relay, file: BundleArchive) -> None:
        await upgrader.store_bundle(file, relay.receive_archive())

    async def send_bundle(_: Node, relay: Relay, file: BundleArchive) -> None:
        await relay.stream(upgrader.read_bundle(file), relay.send_in_chunks)

    return Feature(
        loops={"upgrades": partial(upgrader.run, is_ready, list_schedulers)},
        reports=(upgrader.send_reports,),
        relays={"store_bundle": store_bundle, "send_bundle": send_bundle},
        messages={UpgradeOrder: upgrader.accept_order},
    )
