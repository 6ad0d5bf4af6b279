"""Decides which problems each alert target has yet to receive, and records what it accepted."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from dray.scheduler.store.core.alert_records import ProblemLog, TrackedProblem
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import AlertTarget, Problem, Silence


def list_silences(snapshot: Snapshot, now_unix_s: float) -> list[Silence]:
    """Return the silences in force, the earliest expiry first."""
    silences = (item for item in snapshot.silences.values() if item.until_unix_s > now_unix_s)
    return sorted(silences, key=lambda silence: silence.until_unix_s)


def is_silenced(problem: Problem, silences: Iterable[Silence]) -> bool:
    """Return whether any of these silences covers a problem."""
    return any(
        silence.project in ("", problem.project)
        and silence.service in ("", problem.service)
        and silence.node in ("", problem.node)
        for silence in silences
    )


def _is_wanted(target: AlertTarget, problem: Problem, silences: Iterable[Silence]) -> bool:
    is_in_scope = not target.projects or problem.project in target.projects
    return is_in_scope and not target.is_heartbeat and not is_silenced(problem, silences)


def address_endings(
    before: ProblemLog, log: ProblemLog, targets: Collection[AlertTarget], silences: list[Silence]
) -> ProblemLog:
    """Note who must hear of each problem that has just ended, and forget removed targets.

    Those are the targets that heard of its start, and those that would have if they had responded.
    """
    lasting = {_identify(item) for item in before.problems if not item.problem.ended_unix_s}
    names, items = {target.name for target in targets}, []
    for item in log.problems:
        notified, unaware = set(item.notified), set(item.unaware)
        if item.problem.ended_unix_s and _identify(item) in lasting:
            wanting = (target for target in targets if _is_wanted(target, item.problem, silences))
            notified, unaware = set(), notified.union(target.name for target in wanting)
        items.append(_with_targets(item, notified & names, unaware & names))
    return ProblemLog(tuple(items))


def list_news(
    log: ProblemLog, target: AlertTarget, silences: list[Silence]
) -> list[TrackedProblem]:
    """Return the problems whose start or end a target has not received."""
    return [
        item
        for item in log.problems
        if target.name in item.unaware
        or (
            not item.problem.ended_unix_s
            and target.name not in item.notified
            and _is_wanted(target, item.problem, silences)
        )
    ]


def mark_sent(log: ProblemLog, name: str, sent: Iterable[TrackedProblem]) -> ProblemLog:
    """Record that a target has accepted a message; a problem may have ended since it was sent."""
    was_ended = {_identify(item): bool(item.problem.ended_unix_s) for item in sent}
    items = []
    for item in log.problems:
        notified, unaware = set(item.notified), set(item.unaware)
        if was_ended.get(_identify(item)):
            unaware.discard(name)
        elif _identify(item) in was_ended:
            (unaware if item.problem.ended_unix_s else notified).add(name)
        items.append(_with_targets(item, notified, unaware))
    return ProblemLog(tuple(items))


def _identify(item: TrackedProblem) -> tuple[str, str, float]:
    return item.topic, item.problem.subject, item.problem.since_unix_s


def _with_targets(item: TrackedProblem, notified: set[str], unaware: set[str]) -> TrackedProblem:
    return replace(item, notified=tuple(sorted(notified)), unaware=tuple(sorted(unaware)))
