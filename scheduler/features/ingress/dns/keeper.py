"""Makes the names that were handed over lead to the entry nodes; runs only on the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.scheduler.application.feature import Application
from dray.scheduler.features.ingress.dns.core.jobs import Job, build_job
from dray.scheduler.features.ingress.dns.core.tracking import NameTracker, list_statuses
from dray.scheduler.features.ingress.dns.core.zones import RULES_BY_PROVIDER, get_zone_revision
from dray.scheduler.features.ingress.dns.runner import run_jobs
from dray.scheduler.state.core.entry import list_managed_names, select_addresses
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.dns_records import DnsZoneStatus
from dray.scheduler.store.core.keys import dns_status_key, dns_zone_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Txn

POLL_INTERVAL_MIN_S: Final = 0.5
POLL_INTERVAL_MAX_S: Final = 2.0
JOBS_PER_WORKER_MAX: Final = 10  # so that a routine check delays no failover for long
WORKERS_PER_SERVER_MAX: Final = 2  # limits memory, while a hanging server delays only its own zones


class DnsKeeper:
    """Follows the stored entry decision, with one task for each zone."""

    def __init__(self, app: Application) -> None:
        self._environment = app.environment
        self._trackers: dict[str, NameTracker] = {}  # by name
        self._slots: dict[tuple[str, str], asyncio.Semaphore] = {}  # by provider and server

    def describe_wait(self, addresses: Collection[str]) -> str:
        """Return why a resolver may still send clients to one of the addresses; empty: none may."""
        now_s, trackers = self._environment.clock.monotonic_s(), self._trackers
        names = list_managed_names(self._environment.mirror.snapshot)
        if not names <= trackers.keys():
            return "the DNS records have not been read yet"
        failing_first = sorted(names, key=lambda name: (not trackers[name].status.problem, name))
        waits = (trackers[name].describe_wait(addresses, now_s) for name in failing_first)
        return next(filter(None, waits), "")

    async def run(self, fence: Compare) -> None:
        """Keep the records until cancelled; `fence` holds while this scheduler leads."""
        mirror = self._environment.mirror
        await mirror.wait_revision(fence.revision)  # all writes of the previous leader
        tasks: dict[str, asyncio.Task[None]] = {}
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    zones = mirror.snapshot.dns_zones
                    tasks = {zone: task for zone, task in tasks.items() if not task.done()}
                    for zone in zones.keys() - tasks.keys():
                        keeping = self._keep_zone(zone, fence)
                        tasks[zone] = group.create_task(keeping, name=f"DNS zone {zone}")
                    await mirror.wait_update()
        finally:
            self._trackers, self._slots = {}, {}

    async def _keep_zone(self, zone: str, fence: Compare) -> None:
        environment, mirror = self._environment, self._environment.mirror
        seen, jobs = None, dict[str, Job]()
        while (record := mirror.snapshot.dns_zones.get(zone)) is not None:
            slots = asyncio.Semaphore(WORKERS_PER_SERVER_MAX)
            async with self._slots.setdefault((record.provider, record.server), slots):
                snapshot = mirror.snapshot
                if seen != mirror.revision:
                    seen, jobs = mirror.revision, _list_jobs(snapshot, zone)
                    self._match_trackers(snapshot)
                await self._run_due_jobs(snapshot, zone, jobs)
            with log_failure(environment.log, "DNS status not stored", DrayError):
                await self._store_status(zone, fence)
            assert seen is not None
            await mirror.sleep_until_next_poll(
                seen, environment.clock, POLL_INTERVAL_MIN_S, POLL_INTERVAL_MAX_S
            )
        self._match_trackers(mirror.snapshot)

    def _match_trackers(self, snapshot: Snapshot) -> None:
        """Track exactly the names that are handed over."""
        now_s, old, self._trackers = self._environment.clock.monotonic_s(), self._trackers, {}
        for status in list_statuses(snapshot):
            rules = RULES_BY_PROVIDER.get(status.provider)  # a later release may know more
            self._trackers[status.name] = old.get(status.name) or NameTracker(
                status, rules.propagation_s if rules else 0.0, now_s
            )

    async def _run_due_jobs(self, snapshot: Snapshot, zone: str, jobs: dict[str, Job]) -> None:
        clock, log, trackers = self._environment.clock, self._environment.log, self._trackers
        revision, now_s = get_zone_revision(snapshot, zone), clock.monotonic_s()
        due_s = {name: trackers[name].get_due_s(job, revision) for name, job in jobs.items()}
        names = [name for name in jobs if due_s[name] <= now_s]
        names.sort(key=lambda name: (due_s[name], bool(trackers[name].status.problem)))
        del names[JOBS_PER_WORKER_MAX:]
        if not names:
            return
        for name in names:
            trackers[name].begin(jobs[name])
        outcomes = await run_jobs(
            snapshot.dns_zones[zone], self._environment.sealer, [jobs[name] for name in names]
        )
        for name, outcome in zip(names, outcomes, strict=True):
            if outcome.error and outcome.error != trackers[name].status.problem:
                log.warning("DNS records not updated", name=name, error=outcome.error)
            elif outcome.addresses != outcome.old_addresses:
                log.info(
                    "DNS records changed",
                    name=name,
                    old=outcome.old_addresses,
                    new=outcome.addresses,
                )
            trackers[name].finish(jobs[name], revision, outcome, clock.monotonic_s())

    async def _store_status(self, zone: str, fence: Compare) -> None:
        snapshot = self._environment.mirror.snapshot
        if zone not in snapshot.dns_zones:
            return
        trackers = (self._trackers.get(item.name) for item in snapshot.dns_zones[zone].names)
        status = DnsZoneStatus(tuple(tracker.status for tracker in trackers if tracker))
        if status == snapshot.dns_statuses.get(zone):
            return
        revision = get_zone_revision(snapshot, zone)
        unchanged = Compare(dns_zone_key(zone), CompareField.MOD_REVISION, revision)
        put = Put(dns_status_key(zone), encode(status))
        txn = Txn((fence, unchanged), (put,), is_safe_to_retry=True)
        if isinstance(outcome := await self._environment.store.commit(txn), Committed):
            await self._environment.mirror.wait_revision(outcome.revision)


def _list_jobs(snapshot: Snapshot, zone: str) -> dict[str, Job]:
    if (record := snapshot.dns_zones.get(zone)) is None:
        return {}
    names = (item for item in record.names if item.name not in record.paused_names)
    jobs = {item.name: build_job(item, select_addresses(snapshot, item.name)) for item in names}
    return {name: job for name, job in jobs.items() if job is not None}
