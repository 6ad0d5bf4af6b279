"""Answers what was true at a time, from what the engines, the kernel and the operator recorded."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from benchmarks.soak.history import (
    BAD_RELEASE,
    Exited,
    Health,
    Kind,
    Operation,
    Record,
    Signalled,
    Started,
)

PROXY: Final = "proxy"  # the ingress proxies, under one service name
SINGLETON: Final = "billing"
STATEFUL: Final = ("db", "redis")
DATABASE_NAMES: Final = ("db", "postgres", "pg")  # all count as "db"
REPLICATED: Final = "cart"  # a store on a replicated volume
VOLUME_LOSS_S: Final = 60.0  # its `volume_loss`
JOURNAL: Final = "journal"  # writes to a share; only the check for two writers judges it
# The least number of replicas of each long-running service of the shop.
REPLICAS: Final = {
    "nginx": 2,
    "web": 2,
    "worker": 1,
    SINGLETON: 1,
    "db": 1,
    "redis": 1,
    REPLICATED: 1,
}
HEALTH_CHECKED: Final = ("nginx", "web", "db", "redis", REPLICATED)
# Faults that take a host off the network.
OUTAGES: Final = (Kind.BLIP, Kind.POWER_CUT)
ABSENCES: Final = (*OUTAGES, Kind.KILL_DRAY)  # those after which its daemons do not respond
SILENCES: Final = (*ABSENCES, Kind.STARVE_CPU)  # and those in which they may respond too late
REPORT_DELAY_S: Final = 10.0  # how far a report may lag behind reality
RECOVERY_S: Final = 30.0  # how long after its end a fault still excuses its effects


def resolve_service(name: str) -> str:
    """Return the name that a service had before any rename."""
    return "db" if name in DATABASE_NAMES else name


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken promise."""

    rule: str
    at: float
    message: str


@dataclass(slots=True)
class Container:
    """One run of a container. Times of what never happened are infinite.

    Its `start.attempt` is 0 if it is not known: the label counts a task's containers, not its runs.
    """

    start: Started
    signalled: float = math.inf
    exited: float = math.inf
    last_seen: float = 0.0
    health: list[Health] = field(default_factory=list)

    def __str__(self) -> str:
        start = self.start
        return f"{start.service}.{start.slot} ({start.container} on {start.host})"

    @property
    def stopped(self) -> float:
        """When it was told to stop, or exited without that."""
        return min(self.signalled, self.exited)

    @property
    def is_bad(self) -> bool:
        """Whether its release is broken on purpose."""
        return self.start.release.startswith(BAD_RELEASE)

    def is_alive_within(self, start: float, end: float) -> bool:
        """Return whether it ran at any time of an interval."""
        return self.start.at <= end and self.exited >= start

    def serves(self, at: float) -> bool:
        """Return whether it runs, was not told to stop before, and passes its health check."""
        if not self.start.at <= at <= self.stopped:
            return False
        results = [change.is_healthy for change in self.health if change.at <= at]
        return results[-1] if results else self.start.service not in HEALTH_CHECKED


class Timeline:
    """A history, indexed."""

    def __init__(self, records: Iterable[Record]) -> None:
        self._by_type = defaultdict(list)
        for record in records:
            self._by_type[type(record)].append(record)
        self._runs = defaultdict(list)
        rerun_tasks = set()
        for start in sorted(set(self.all(Started)), key=lambda start: start.at):
            if self._runs[start.container]:
                rerun_tasks.add(start.task)
            attempt = 0 if start.task in rerun_tasks else start.attempt
            named = replace(start, service=resolve_service(start.service), attempt=attempt)
            self._runs[start.container].append(Container(named))
        for change in sorted(self.all(Health), key=lambda change: change.at):
            if run := self._find_run(change.container, change.at):
                run.health.append(change)
        for signal in self.all(Signalled):
            if run := self._find_run(signal.container, signal.at):
                run.signalled = min(run.signalled, signal.at)
        for gone in sorted(self.all(Exited), key=lambda gone: gone.at):
            # The poll may notice an exit only after the next start.
            run = self._find_run(gone.container, gone.last_seen or gone.at)
            if run is None or gone.last_seen > run.exited:  # it ended before the poll saw it run
                run = self._find_run(gone.container, gone.at)
            if run is not None and gone.last_seen <= run.exited:
                run.exited = min(run.exited, gone.at)
                run.last_seen = max(run.last_seen, gone.last_seen)
        # A start that a power cut has interrupted is repeated without any exit.
        self._containers = [
            run
            for runs in self._runs.values()
            for run in runs
            if run is runs[-1] or run.exited < math.inf
        ]
        self.containers = [run for run in self._containers if run.start.service != JOURNAL]

    def _find_run(self, container: str, at: float) -> Container | None:
        runs = reversed(self._runs.get(container, ()))
        return next((run for run in runs if run.start.at <= at), None)

    def is_victim(self, run: Container) -> bool:
        """Return whether the operator has killed this run."""
        return any(
            run.start.container in operation.victims
            and run.is_alive_within(operation.start, operation.end)
            for operation in self.all(Operation)
        )

    def all[T](self, kind: type[T]) -> list[T]:
        """Return the records of one type."""
        return self._by_type[kind]

    def containers_of(self, service: str) -> list[Container]:
        """Return every container that a service ever had."""
        return [each for each in self._containers if each.start.service == service]

    def serving(self, service: str, at: float) -> list[Container]:
        """Return the containers of a service that serve at a time."""
        return [container for container in self.containers_of(service) if container.serves(at)]

    def moments(self, service: str, start: float, end: float) -> list[float]:
        """Return one time for every state that a service had during an interval."""
        times = {start, end}
        for container in self.containers_of(service):
            changes = [container.start.at, container.stopped]
            changes += [change.at for change in container.health]
            times.update(at + 1e-4 for at in changes if start <= at < end)
        return sorted(times)

    def always_served(self, service: str, start: float, end: float) -> bool:
        """Return whether a service had a serving container throughout an interval."""
        return all(self.serving(service, at) for at in self.moments(service, start, end))

    def operations(
        self,
        kinds: Collection[str],
        start: float,
        end: float,
        hosts: Collection[str] | None = None,
    ) -> list[Operation]:
        """Return the operations of some kinds that overlap an interval, on any or some hosts."""
        return [
            operation
            for operation in self.all(Operation)
            if operation.kind in kinds
            and operation.start <= end
            and operation.end >= start
            and (hosts is None or operation.host in hosts)
        ]
