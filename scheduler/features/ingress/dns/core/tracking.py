"""Decides when a name's provider is called, and for how long resolvers may return old addresses."""

from __future__ import annotations

import math
import shlex
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.scheduler.features.ingress.dns.core.jobs import Job, Outcome
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.dns_records import DnsZoneStatus
from dray.scheduler.store.core.snapshot import Snapshot
from dray.utils.backoff import Backoff
from dray.views import DnsNameStatus, Problem

RECHECK_INTERVAL_S: Final = 600.0  # finds records that others have changed, and expired credentials
RETRY_BACKOFF: Final = Backoff(first_s=2.0, max_s=120.0)
PROBLEM_GRACE_S: Final = 30.0
LONG_WAIT_S: Final = 120.0  # more than a TTL of 60 s causes at any provider


class NameTracker:
    """What one leader knows of a name. Times are monotonic."""

    def __init__(self, stored: DnsNameStatus, propagation_s: float, now_s: float) -> None:
        self.status = stored
        self._propagation_s = propagation_s
        self._attempt: tuple[Job, int] | None = None
        self._next_s = now_s
        self._failures = 0
        self._published = set(stored.addresses)  # may be at the provider
        self._cached_until_s: dict[str, float] = {}
        # The previous leader may have removed any address a moment ago.
        self._unknown_until_s = now_s + stored.ttl_s + propagation_s if stored.addresses else now_s

    def get_due_s(self, job: Job, revision: int) -> float:
        """Return when to run a job; `revision` is that of the zone's settings."""
        return self._next_s if self._attempt == (job, revision) else -math.inf

    def begin(self, job: Job) -> None:
        """Note that a job starts. Even one that fails may add its addresses."""
        self._published.update(job.addresses or ())

    def finish(self, job: Job, revision: int, outcome: Outcome, now_s: float) -> None:
        """Record a job's outcome."""
        self._attempt = (job, revision)
        self.status = replace(
            self.status, revision=revision, problem=outcome.error or outcome.problem
        )
        if outcome.error:
            self._failures += 1
            self._next_s = now_s + RETRY_BACKOFF.step_s(self._failures)
            return
        self._failures, self._next_s = 0, now_s + RECHECK_INTERVAL_S
        until_s = now_s + max(outcome.old_ttl_s, self.status.ttl_s) + self._propagation_s
        # A name's last address stays although it is withdrawn; waiting longer would not help it.
        last = set(outcome.addresses).difference(job.addresses or ())
        cached = {address: at_s for address, at_s in self._cached_until_s.items() if at_s > now_s}
        for address in self._published | (set(outcome.old_addresses) - last):
            cached[address] = max(until_s, cached.get(address, until_s))
        self._cached_until_s, self._published = cached, set(outcome.addresses) - last
        self.status = replace(self.status, addresses=tuple(outcome.addresses), ttl_s=outcome.ttl_s)

    def describe_wait(self, addresses: Collection[str], now_s: float) -> str:
        """Return why a resolver may still return one of the addresses; empty: none does."""
        name = self.status.name
        take_back = f"`dray ingress dns rm {shlex.quote(name)}`"
        if not self._published.isdisjoint(addresses):
            if not self._failures:
                return f"the DNS records of {name} are being changed"
            return (
                f"the DNS provider of {name} fails: fix the cause that `dray ingress dns ls` "
                f"shows, or change the records yourself and run {take_back}"
            )
        cached_until_s = (self._cached_until_s.get(address, now_s) for address in addresses)
        remaining_s = max([self._unknown_until_s, *cached_until_s]) - now_s
        if remaining_s <= 0:
            return ""
        wait = f"DNS caches of {name} expire within {math.ceil(remaining_s / 60)} min"
        return f"{wait}; {take_back} ends the wait" if remaining_s > LONG_WAIT_S else wait


def list_statuses(snapshot: Snapshot) -> Iterator[DnsNameStatus]:
    """Yield the stored status of each name that was handed over."""
    for name, zone in sorted(snapshot.dns_zones.items()):
        stored = {
            item.name: item for item in snapshot.dns_statuses.get(name, DnsZoneStatus()).names
        }
        for item in zone.names:
            status = stored.get(item.name, DnsNameStatus(item.name))
            if item.name in zone.paused_names:
                problem = (
                    "not kept since the cluster was restored from a backup; unless that was a "
                    f"rehearsal, run `dray ingress dns add {shlex.quote(item.name)}`"
                )
                status = replace(status, problem=problem)
            yield replace(
                status,
                zone=name,
                provider=zone.provider,
                is_certificate_only=item.is_certificate_only,
            )


def list_dns_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield one symptom for each zone with names that cannot be kept."""
    failed: dict[str, list[DnsNameStatus]] = {}
    for status in list_statuses(snapshot):
        if status.problem:
            failed.setdefault(status.zone, []).append(status)
    for zone, (first, *others) in failed.items():
        more = f" (and {len(others)} more)" if others else ""
        message = f"{first.name}{more} at {first.provider}: {first.problem}"
        problem = Problem(ProblemKind.DNS_RECORDS, zone, "", "", "", message, "dray ingress dns ls")
        yield Symptom("dns-records", PROBLEM_GRACE_S, problem)
