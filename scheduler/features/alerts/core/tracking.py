"""Turns symptoms, which may pass, into problems with a start and an end."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from dray.cluster.crash_loops import required_stable_uptime_s
from dray.cluster.problem_kinds import ProblemKind
from dray.model import ServiceKey, SlotKey
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import ProblemKey, Symptom
from dray.scheduler.store.core.alert_records import ProblemLog, TrackedProblem
from dray.views import Problem

RECOVERY_S: Final = 30.0  # without a symptom; also the time that nodes get to find a new leader
TEXT_REFRESH_S: Final = 60.0  # a message that keeps changing is not stored more often
# The log is one value in the store.
OPEN_PROBLEMS_MAX: Final = 300
RESERVED_PER_PROJECT: Final = 3
ENDED_PROBLEMS_MAX: Final = 300
ENDED_TTL_S: Final = 7 * 86_400.0
TEXT_BYTES_MAX: Final = 400
_OVERFLOW_TOPIC: Final = "overflow"

_TOPIC: Final = "replicas"


class ProblemTracker:
    """The timers of one leader term. A new leader continues from the stored log.

    Attributes:
        next_opening_s: When the next symptom becomes a problem, unless it passes.
    """

    def __init__(self) -> None:
        """Start without having seen anything."""
        self.next_opening_s = math.inf
        self._seen_since_s: dict[tuple[ProblemKey, float], float] = {}
        self._absent_since_s: dict[ProblemKey, float] = {}
        self._described_at_s: dict[ProblemKey, float] = {}
        self._explained_at_s: dict[ProblemKey, float] = {}  # when each last had no cause of its own

    def advance(
        self, log: ProblemLog, symptoms: Iterable[Symptom], now_s: float, now_unix_s: float
    ) -> ProblemLog:
        """Return the log after one poll; earlier symptoms win if there are too many.

        `now_s` is monotonic, so that a jump of the wall clock opens and ends nothing.
        """
        by_timer = {(symptom.key, symptom.grace_s): symptom for symptom in symptoms}
        self._seen_since_s = {
            timer: self._seen_since_s.get(timer, now_s - symptom.earlier_s)
            for timer, symptom in by_timer.items()
        }
        lasting = {_key_of(item) for item in log.problems if not item.problem.ended_unix_s}
        due: dict[ProblemKey, Problem] = {}
        self.next_opening_s = math.inf
        for timer, symptom in by_timer.items():
            age_s = now_s - self._seen_since_s[timer]
            if age_s >= symptom.grace_s:
                due.setdefault(symptom.key, _shorten(symptom.problem, now_unix_s - age_s))
            elif symptom.key not in lasting:
                self.next_opening_s = min(self.next_opening_s, now_s - age_s + symptom.grace_s)
        due = _limit_new_problems(due, lasting, now_unix_s)
        present = {key for key, _ in by_timer} | due.keys()
        self._absent_since_s = {k: self._absent_since_s.get(k, now_s) for k in lasting - present}
        self._described_at_s = {k: self._described_at_s.get(k, now_s) for k in lasting}
        items = [self._update(item, due, now_s, now_unix_s) for item in log.problems]
        orphans = self._find_orphaned_effects(by_timer.values(), lasting, now_s) & due.keys()
        items = [_renew(item, due) if _key_of(item) in orphans else item for item in items]
        items += [TrackedProblem(key[0], new) for key, new in due.items() if key not in lasting]
        return ProblemLog(_drop_old(items, now_unix_s))

    def _find_orphaned_effects(
        self, symptoms: Collection[Symptom], lasting: set[ProblemKey], now_s: float
    ) -> set[ProblemKey]:
        """Return, once, the problems that have outlived their node's outage with another cause."""
        effects = {symptom.key for symptom in symptoms if symptom.needed_nodes}
        failing = {symptom.key for symptom in symptoms if not symptom.activity} - effects
        known = {
            key: at_s if key in failing else now_s
            for key, at_s in (self._explained_at_s | dict.fromkeys(effects, now_s)).items()
            if key in lasting and key[0] == _TOPIC
        }
        orphans = {key for key, at_s in known.items() if now_s - at_s >= RECOVERY_S}
        self._explained_at_s = {key: known[key] for key in known.keys() - orphans}
        return orphans

    def find_starts(self, now_s: float, now_unix_s: float) -> dict[ProblemKey, float]:
        """Return when the symptoms of the last poll were first seen, by the wall clock.

        Of a problem's symptoms the oldest counts: a more urgent one may come and go with retries.
        """
        timers = sorted(self._seen_since_s.items(), key=lambda item: -item[1])
        return {key: now_unix_s - (now_s - since_s) for (key, _), since_s in timers}

    def describe(self, item: TrackedProblem) -> Problem:
        """Return a problem for users; once its symptom is gone, its advice could do harm."""
        problem = item.problem
        if problem.ended_unix_s or _key_of(item) not in self._absent_since_s:
            return problem
        message = f"no longer seen, and ends after {RECOVERY_S:g} s without it: {problem.message}"
        return replace(problem, message=message, next_step="")

    def _update(
        self, item: TrackedProblem, due: dict[ProblemKey, Problem], now_s: float, now_unix_s: float
    ) -> TrackedProblem:
        key, old = _key_of(item), item.problem
        if old.ended_unix_s:
            return item
        absent_s = now_s - self._absent_since_s.get(key, now_s)
        if absent_s >= RECOVERY_S:
            ended_unix_s = max(now_unix_s - absent_s, old.since_unix_s)
            return replace(item, problem=replace(old, ended_unix_s=ended_unix_s))
        new = replace(due.get(key, old), since_unix_s=old.since_unix_s)
        is_recent = now_s - self._described_at_s[key] < TEXT_REFRESH_S
        if new == old or (is_recent and new.kind == old.kind):
            return item
        self._described_at_s[key] = now_s
        return replace(item, problem=new)


def _renew(item: TrackedProblem, due: dict[ProblemKey, Problem]) -> TrackedProblem:
    """Return an open problem with its present cause, as news for all targets."""
    if item.problem.ended_unix_s:
        return item
    problem = replace(due[_key_of(item)], since_unix_s=item.problem.since_unix_s)
    return replace(item, problem=problem, notified=())


def _key_of(item: TrackedProblem) -> ProblemKey:
    return item.topic, item.problem.subject


def _shorten(problem: Problem, since_unix_s: float) -> Problem:
    """Return what is stored of a problem; a diagnosis derives the rest anew."""
    message, next_step = (
        text.encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore")
        for text in (problem.message, problem.next_step)
    )
    names = (problem.kind, problem.subject, problem.project, problem.service, problem.node)
    return Problem(*names, message, next_step, since_unix_s)


def _limit_new_problems(
    due: dict[ProblemKey, Problem], lasting: set[ProblemKey], now_unix_s: float
) -> dict[ProblemKey, Problem]:
    """Leave out new problems that do not fit, and count them in one of their own."""
    new = [key for key in due if key not in lasting]
    free = max(0, OPEN_PROBLEMS_MAX - len(lasting))
    # One project must not hide the problems of others, or of nodes. So half as many more are
    # reserved, in turn for nodes and for the projects that have fewest.
    counts = Counter(due[key].project for key in (*lasting, *new[:free]) if key in due)
    rank_by_key = {}
    for key in new[free:]:
        project = due[key].project
        rank_by_key[key] = counts[project] if project else -1
        counts[project] += 1
    reserve = max(0, OPEN_PROBLEMS_MAX * 3 // 2 - len(lasting) - len(new[:free]))
    ranked = sorted(rank_by_key, key=rank_by_key.__getitem__)
    hidden = rank_by_key.keys() - {
        key for key in ranked[:reserve] if rank_by_key[key] < RESERVED_PER_PROJECT
    }
    if not hidden:
        return due
    message = f"{len(hidden)} more problems are not listed"
    overflow = Problem(ProblemKind.CLUSTER, "cluster", message=message, next_step="dray ps -a")
    listed = {key: problem for key, problem in due.items() if key not in hidden}
    return {**listed, (_OVERFLOW_TOPIC, "cluster"): _shorten(overflow, now_unix_s)}


def _drop_old(items: list[TrackedProblem], now_unix_s: float) -> tuple[TrackedProblem, ...]:
    """Forget the oldest ended problems; last of all those that a target has not heard of."""
    ended = sorted(
        (bool(item.unaware), item.problem.ended_unix_s, index)
        for index, item in enumerate(items)
        if item.problem.ended_unix_s
    )
    dropped = {index for *_, index in ended[:-ENDED_PROBLEMS_MAX]}
    dropped |= {index for _, unix_s, index in ended if now_unix_s - unix_s > ENDED_TTL_S}
    return tuple(item for index, item in enumerate(items) if index not in dropped)


class RelapseWatch:
    """The slots that were in a crash loop in this leader term, while their problem lasts.

    A task that is moved or replaced starts without a history, and looks healthy until it has
    crashed three times again.
    """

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
