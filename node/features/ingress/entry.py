"""Tracks whether this node should receive visitors, and has it withdrawn before a shutdown."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from dray.cluster.entry import is_local_proxy
from dray.convert import from_bytes, to_bytes
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.model import AttemptState, Health
from dray.node.core.site_reachability import has_lost_all_sites
from dray.node.daemon.node import Feature, Node
from dray.node.session.reports import SendToLeader
from dray.node.system.files import read_file
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.utils.atomic_files import write_file
from dray.utils.polling import poll
from dray.views import EntryConfig, EntryReport

POLL_INTERVAL_S: Final = 0.5
GOSSIP_TIMEOUT_S: Final = 15.0  # after that, a new daemon takes itself for the only node
LEADER_TIMEOUT_S: Final = 15.0  # an election takes less, and so do a load balancer's checks


class EntryState:
    """The node's part in the leader's decision, which stays in force without a leader."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._path = node.settings.data_dir / "entry.pb"
        self._config = self._stored = EntryConfig()
        self._started_s = node.clock.monotonic_s()
        self._report = EntryReport()
        self._changed = ChangeSignal()

    def declare(self) -> Feature:
        """Return what the feature contributes to the daemon."""
        return Feature(
            loops={"entry": self._run},
            reports=(self._send_reports,),
            messages={EntryConfig: self._set_config},
            start=self._load_config,
        )

    def is_serving(self) -> bool | None:
        """Return whether the node's proxy serves, if it has one; None: the daemon is starting."""
        node, agent = self._node, self._node.agent
        if not agent.has_adopted_containers:
            return None
        if node.session.connection is None:  # otherwise the leader judges what the node reaches
            is_new = node.clock.monotonic_s() - self._started_s < GOSSIP_TIMEOUT_S
            if is_new and not node.gossip.is_synchronized():
                return None
            if has_lost_all_sites(node.gossip.view()):
                return False
        if (assigned := agent.assigned) is None:
            return True
        reports = [
            None if task.stop else agent.tasks.reports.get(task_id)
            for task_id, task in assigned.tasks.items()
            if is_local_proxy(task.slot.service_key, assigned.get_spec_entry(task).ports)
        ]
        return not reports or any(
            report.state is AttemptState.RUNNING and report.health in (Health.NONE, Health.HEALTHY)
            for report in filter(None, reports)
        )

    async def withdraw(self, timeout_s: float) -> None:
        """Ask the leader to send visitors elsewhere, and wait for a limited time until it has."""
        node, clock = self._node, self._node.clock
        self._set_report(replace(self._report, is_stopping=True))
        connected_at_s = clock.monotonic_s()
        async for _ in poll(clock, POLL_INTERVAL_S, timeout_s):
            if not self._config.delays_shutdown:
                return
            if node.session.connection is not None:
                connected_at_s = clock.monotonic_s()
            elif clock.monotonic_s() - connected_at_s >= LEADER_TIMEOUT_S:
                break
        node.log.warning("no leader has confirmed that visitors have left this node")

    def _set_config(self, config: EntryConfig) -> None:
        self._config = config
        self._changed.notify()

    def _set_report(self, report: EntryReport) -> None:
        if report != self._report:
            self._report = report
            self._changed.notify()

    async def _send_reports(self, send: SendToLeader) -> None:
        sent = None
        while True:
            version = self._changed.version
            if self._report != sent:
                await send(sent := self._report)
            await self._changed.wait(version)

    async def _run(self) -> None:
        previous = EntryConfig()
        while True:
            version, config = self._changed.version, self._config
            if config.health_port or previous.health_port or self._stored.health_port:
                await self._update_health_url(config)
                # A withdrawal for a shutdown ends with the boot, even if there is no leader then.
                if config != previous and not self._report.is_stopping:
                    await asyncio.to_thread(self._store_config, config)
            previous = config
            timeout_s = POLL_INTERVAL_S if config.health_port else None
            await wait_at_most(self._changed.wait(version), timeout_s)

    async def _update_health_url(self, config: EntryConfig) -> None:
        from dray.node.features.ingress.health_url import update_health_url

        # With a leader, the decision is left to it, because this may be the last node.
        stops_alone = self._report.is_stopping and self._node.session.connection is None
        verdict = config.is_entry and not stops_alone and self.is_serving()
        directory, port, problem = self._node.settings.run_dir / "health", config.health_port, ""
        try:
            passes = await asyncio.to_thread(update_health_url, directory, port, is_passing=verdict)
        except DrayError as error:
            port, passes, problem = 0, False, error.message
        self._set_report(EntryReport(self._report.is_stopping, port, passes, problem))

    def _load_config(self) -> None:
        with log_failure(self._node.log, "entry settings not read", DrayError):
            if data := read_file(self._path):
                self._config = self._stored = from_bytes(data, EntryConfig)

    def _store_config(self, config: EntryConfig) -> None:
        lasting = EntryConfig(config.is_entry, health_port=config.health_port)
        if lasting != self._stored:
            with log_failure(self._node.log, "entry settings not stored", DrayError):
                write_file(self._path, to_bytes(lasting))
                self._stored = lasting
