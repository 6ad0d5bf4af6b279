"""Keeps the problem of a crash loop open until the slot's next task has outlasted the crashes.

A task that is moved or replaced starts without a history, and looks healthy until it has crashed
three times again.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from dray.cluster.crash_loops import required_stable_uptime_s
from dray.model import ServiceKey, SlotKey
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.alert_records import TrackedProblem

__all__ = ["RelapseWatch"]

_TOPIC: Final = "replicas"


class RelapseWatch:
    """The slots that were in a crash loop in this leader term, while their problem lasts."""

    def __init__(self) -> None:
        """Start without having seen anything."""
        self._stable_uptimes_s: dict[SlotKey, float] = {}

    def list_symptoms(self, state: ClusterState, items: Iterable[TrackedProblem]) -> list[Symptom]:
        """Return symptoms that open no problem, but keep those of unproven tasks from ending."""
        known, self._stable_uptimes_s = self._stable_uptimes_s, {}
        symptoms = []
        for item in items:
            key = ServiceKey(item.problem.project, item.problem.service)
            if item.topic != _TOPIC or item.problem.ended_unix_s:
                continue
            for task in state.tasks_of(key) if key in state.snapshot.services else ():
                report = task.observed
                if report is not None and task.is_crash_looping:
                    known[task.slot] = required_stable_uptime_s(report.short_runs_s)
                if task.slot not in known:
                    continue
                uptime_s = self._stable_uptimes_s[task.slot] = known[task.slot]
                if report is not None and state.now_unix_s < report.started_unix_s + uptime_s:
                    symptoms.append(Symptom(_TOPIC, math.inf, item.problem))
        return symptoms
