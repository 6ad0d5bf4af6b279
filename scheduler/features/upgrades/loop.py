"""Runs the leader's side of an upgrade: collects facts, stores each step, and sends the orders."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from dray.addresses import parse_service_url
from dray.clock import sleep_in_step
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.model import EventKind, EventLevel, NodeRecord
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.cluster_backups.feature import BackupConfig, backup_command, run_backup
from dray.scheduler.features.upgrades.bundles import BundleStore
from dray.scheduler.features.upgrades.core import machine
from dray.scheduler.features.upgrades.core.facts import ClusterFacts, EtcdFacts, NodeFacts
from dray.scheduler.features.upgrades.spread import BundleSpread
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import UPGRADE_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.etcd.members import EtcdMember
from dray.scheduler.store.interface import Compare, Put
from dray.views import Upgrade, UpgradePhase

POLL_INTERVAL_S: Final = 0.5
ETCD_TIMEOUT_S: Final = 10.0


class UpgradeLoop:
    """The upgrades of one leader term."""

    def __init__(
        self,
        environment: SchedulerEnvironment,
        streams: NodeStreams,
        fence: Compare,
        list_members: Callable[[], Awaitable[tuple[EtcdMember, ...]]],
        backups: BackupConfig | None,
        bundles: BundleStore | None,
    ) -> None:
        """Store the dependencies.

        Args:
            list_members: Lists the members of a managed etcd.
            backups: The settings of the daily backups; None: this scheduler cannot make any.
            bundles: This scheduler's bundles; None: it has no directory for them.
        """
        self._environment = environment
        self._streams = streams
        self._fence = fence
        self._list_members = list_members
        self._backups = backups
        self._spread = BundleSpread(environment, bundles)

    async def run(self) -> None:
        """Advance upgrades until cancelled."""
        try:
            await self._poll_forever()
        finally:
            await self._spread.release({})

    async def _poll_forever(self) -> None:
        clock, mirror = self._environment.clock, self._environment.mirror
        await mirror.wait_revision(self._fence.revision)
        progress, since_s = None, 0.0
        idle_at: object = None
        while True:
            await sleep_in_step(clock, POLL_INTERVAL_S)
            with log_failure(self._environment.log, "upgrade state not checked", DrayError):
                snapshot = mirror.snapshot
                if (upgrade := snapshot.upgrade) is None:
                    continue
                inputs = (upgrade, snapshot.nodes, self._streams.upgrade_report_count)
                if inputs == idle_at:
                    continue
                if machine.progress_of(upgrade) != progress:
                    progress, since_s = machine.progress_of(upgrade), clock.monotonic_s()
                is_idle = await self._step(snapshot, upgrade, clock.monotonic_s() - since_s)
                if is_idle:
                    idle_at, progress = inputs, None

    async def _step(self, snapshot: Snapshot, upgrade: Upgrade, waited_s: float) -> bool:
        """Store the next record, or send the orders of this one; return whether all is at rest."""
        facts = await self.collect_facts(
            snapshot, with_etcd=upgrade.phase is not UpgradePhase.STOPPED
        )
        after = machine.advance(upgrade, facts, waited_s)
        if after == upgrade and upgrade.phase is UpgradePhase.BACKUP:
            keep_count = machine.count_backups_kept(upgrade, facts)
            after = machine.finish_backup(after, *await self._back_up(keep_count))
        newest = self._environment.mirror.snapshot
        if newest.upgrade != upgrade:  # a rollback has replaced it meanwhile
            return False
        if after != upgrade:
            puts, events = (Put(UPGRADE_KEY, encode(after)),), _list_events(upgrade, after)
            store, now_unix_s = self._environment.store, self._environment.clock.unix_s()
            keys = (UPGRADE_KEY,)
            if revision := await commit_with_events(
                store, newest, self._fence, now_unix_s, puts, events, keys
            ):
                await self._environment.mirror.wait_revision(revision)
            return False
        orders = machine.list_orders(upgrade, facts)
        for node_id, order in (await self._spread.release(orders)).items():
            self._streams.send_upgrade_order(node_id, order)
        return machine.is_at_rest(upgrade) and not orders and not upgrade.waiting

    async def collect_facts(self, snapshot: Snapshot, *, with_etcd: bool) -> ClusterFacts:
        """Return what is known about the cluster; `with_etcd` asks all members of etcd."""
        etcd = await self._ask_etcd() if with_etcd else ()
        leader = self._environment.leadership.leader()
        records = sorted(snapshot.nodes.values(), key=lambda record: record.name)
        return ClusterFacts(
            tuple(
                self._describe(record, leader.address.host if leader else "") for record in records
            ),
            etcd,
            self._environment.has_managed_etcd,
            tuple(scheduler.version for scheduler in snapshot.schedulers.values()),
            self._environment.version,
            snapshot.cluster.generation,
        )

    def _describe(self, record: NodeRecord, leader_host: str) -> NodeFacts:
        node_id, observations = record.node_id, self._streams.observations
        node = NodeFacts(node_id, record.name, record.is_manager, False, record.created_unix_s)
        if (info := observations.node_info(node_id)) is None:
            return node
        return replace(
            node,
            is_leader=record.is_manager and leader_host in (info.advertise_address, record.name),
            version=info.version[:100],
            architecture=info.platform.architecture[:100],
            address=info.advertise_address,
            report=self._streams.get_upgrade_report(node_id),
        )

    async def _ask_etcd(self) -> tuple[EtcdFacts, ...]:
        """Return all members, including learners and those that never started."""
        try:
            async with asyncio.timeout(ETCD_TIMEOUT_S):
                status = await self._environment.store_status()
                members = await self._list_members() if self._environment.has_managed_etcd else None
        except DrayError, TimeoutError:  # their state is unknown until the next poll
            return ()
        servers = {
            server.address: EtcdFacts(
                server.address,
                server.version,
                server.healthy and not server.lacks_leader and not server.alarms,
                server.is_leader,
            )
            for server in status.members
        }
        if members is None:
            return tuple(servers.values())
        return tuple(
            replace(
                servers.get(_client_address(member), EtcdFacts("")), name=member.name or "a new one"
            )
            for member in members
        )

    async def _back_up(self, keep_count: int) -> tuple[str, str]:
        """Back up a managed etcd; return the backup's location, and why it failed."""
        if self._backups is None:
            return "", ""
        directory = self._backups.directory / "before-upgrade"
        config = replace(self._backups, directory=directory, keep_count=keep_count)
        with contextlib.suppress(OSError):  # the backup reports it
            await asyncio.to_thread(directory.parent.mkdir, mode=0o700, exist_ok=True)
        problem = await run_backup(directory, backup_command(config))
        leader = self._environment.leadership.leader()
        return f"{directory} on {leader.address.host if leader else 'the leader'}", problem


def _client_address(member: EtcdMember) -> str:
    return str(parse_service_url(member.client_urls[0]).address) if member.client_urls else ""


def _list_events(before: Upgrade, after: Upgrade) -> list[EventDraft]:
    def draft(level: EventLevel, verb: str, detail: str = "") -> EventDraft:
        message = f"{after.title} {verb}{detail}"
        return EventDraft(
            EventKind.CLUSTER, level, "upgrade", message, f"upgrade {verb}", by=after.by
        )

    events = [] if before.is_announced else [draft(EventLevel.INFO, "started")]
    if after.failure and after.failure != before.failure:
        events.append(draft(EventLevel.WARNING, "failed", f": {after.failure}"))
    elif after.phase is UpgradePhase.DONE and before.is_running:
        events.append(draft(EventLevel.INFO, "finished"))
    return events
