"""Collects the faults that the node's components report, and tracks when each one started."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from dray.clock import Clock
from dray.cluster.node_messages import ContainerConflict
from dray.daemon.log import Logger
from dray.model import Fault, FaultKind, StringMap
from dray.node.system.signals import ChangeSignal

MESSAGE_CHARS_MAX: Final = 2_000  # of one fault
CONFLICTS_MAX: Final = 100


class FaultRegistry:
    """All faults of the node, by the component that reported them."""

    def __init__(self, clock: Clock, log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._faults_by_component: dict[str, dict[FaultKind, Fault]] = {}
        self._conflicts_by_component: dict[str, frozenset[ContainerConflict]] = {}
        self.uncovered_programs: StringMap = ()
        """The Compose programs that bypass dray, each with the reason."""
        self.changed = ChangeSignal()
        self.late_at_s = math.inf
        """The monotonic time after which the next check of the event loop will find it late."""

    def has_stalled(self) -> bool:
        """Return whether the daemon was late recently, even if no check has run since."""
        return self._clock.monotonic_s() > self.late_at_s or any(
            fault.kind is FaultKind.DAEMON_LATE for fault in self.list_faults()
        )

    def list_faults(self) -> tuple[Fault, ...]:
        """Return all faults, at most one of each kind, sorted by kind. Any thread may call it."""
        by_kind: dict[FaultKind, Fault] = {}
        for faults in tuple(self._faults_by_component.values()):
            for kind, fault in faults.items():
                by_kind.setdefault(kind, fault)
        return tuple(by_kind[kind] for kind in sorted(by_kind, key=lambda kind: kind.value))

    def list_conflicts(self) -> tuple[ContainerConflict, ...]:
        """Return the conflicts with containers that are no tasks."""
        conflicts = frozenset[ContainerConflict]().union(*self._conflicts_by_component.values())
        return tuple(sorted(conflicts, key=repr)[:CONFLICTS_MAX])

    def replace_conflicts(self, component: str, conflicts: Iterable[ContainerConflict]) -> None:
        """Replace the conflicts that one component has found."""
        after = frozenset(conflicts)
        if after != self._conflicts_by_component.get(component, frozenset()):
            self._conflicts_by_component[component] = after
            self.changed.notify()

    def replace_uncovered_programs(self, programs: StringMap) -> None:
        """Replace the Compose programs that bypass dray."""
        if programs != self.uncovered_programs:
            self.uncovered_programs = programs
            self.changed.notify()

    def set_fault_messages(self, component: str, messages: dict[FaultKind, str]) -> None:
        """Replace the faults of one component; new ones start now."""
        before = self._faults_by_component.get(component, {})
        unix_s = self._clock.unix_s()
        after = {
            kind: Fault(kind, before[kind].since_unix_s if kind in before else unix_s, message)
            for kind, message in messages.items()
        }
        self._store_and_log_changes(component, before, after)

    def replace_faults(self, component: str, faults: Iterable[Fault]) -> None:
        """Replace the faults of one component with ones that already have a start time.

        Several of one kind become one, with the messages of all and the earliest time.
        """
        after: dict[FaultKind, Fault] = {}
        for fault in faults:
            known = after.get(fault.kind, fault)
            text = fault.message if known is fault else f"{known.message}; {fault.message}"
            since_unix_s = min(known.since_unix_s, fault.since_unix_s)
            after[fault.kind] = Fault(
                fault.kind,
                since_unix_s,
                text[:MESSAGE_CHARS_MAX],
                tuple(sorted({*known.unpublished, *fault.unpublished})),
                known.is_only_unpublished and fault.is_only_unpublished,
                tuple(sorted({*known.silent_peers, *fault.silent_peers})),
            )
        self._store_and_log_changes(component, self._faults_by_component.get(component, {}), after)

    def _store_and_log_changes(
        self, component: str, before: dict[FaultKind, Fault], after: dict[FaultKind, Fault]
    ) -> None:
        for kind in after.keys() - before.keys():
            self._log.warning("fault", reason=kind.name.lower(), error=after[kind].message)
        for kind in before.keys() - after.keys():
            self._log.info("fault cleared", reason=kind.name.lower())
        self._faults_by_component[component] = after
        if after != before:
            self.changed.notify()
