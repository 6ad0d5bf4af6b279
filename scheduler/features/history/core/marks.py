"""Finds the releases, job runs, restarts, backups and node failures that explain metrics.

etcd keeps their sources for less than the history lasts: a number of events and releases, and only
the last backup. So `find_marks` takes them from each new snapshot, for the history to store, and
`select_marks` chooses those of a subject from what was stored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final

from dray.cluster.quotes import omit_quote
from dray.model import Event, EventKind, EventLevel
from dray.scheduler.features.history.core.subjects import Subject
from dray.scheduler.planning.wall_clock import WallClock
from dray.scheduler.store.core.events import CHANGE_FIELD, project_of_event
from dray.scheduler.store.core.release_records import ReleaseRecord
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys
from dray.views import Mark
from dray.views.text import format_commit

RELEASE: Final = "release"
JOB: Final = "job"
RESTART: Final = "restart"
STOP: Final = "stop"
START: Final = "start"
BACKUP: Final = "backup"
NODE: Final = "node"

MARKS_MAX: Final = 300  # of one response
REPEATS_MAX: Final = 30  # of one kind and subject in a range; more are merged
MESSAGE_CHARS_MAX: Final = 300
_CHANGES_SHOWN_MAX: Final = 3
_RECOVERY_DELAY_MAX_S: Final = 60.0  # after an upgrade, until the leader records a node as ready
_KIND_BY_CHANGE: Final = {"stopped": STOP, "started": START}
_KIND_BY_REASON: Final = {
    **dict.fromkeys(("update stopped", "reverted"), RELEASE),
    **dict.fromkeys(("run completed", "run ended", "run failed", "job failed"), JOB),
    **dict.fromkeys(("task failed", "task interrupted", "killed for memory"), RESTART),
    "task stopped": STOP,
    **dict.fromkeys(("node down", "node agent down", "node stalled", "node ready"), NODE),
    **dict.fromkeys(("node isolated", "node unreachable", "zone down", "zone ready"), NODE),
}
_get_time: Final = attrgetter("unix_s")


def find_marks(before: Snapshot | None, after: Snapshot) -> list[Mark]:
    """Return the marks that are new in a snapshot; without `before`, all that it still knows."""
    marks = (
        *_find_in_events(before, after),
        *_find_releases(before, after),
        *_find_backups(before, after),
        *_find_outages(before, after),
    )
    # Unlike events, marks are shown to users who may not read the output of programs.
    return [replace(mark, message=omit_quote(mark.message)[:MESSAGE_CHARS_MAX]) for mark in marks]


def build_recovery_mark(node_name: str, unix_s: float) -> Mark:
    """Return the mark that `select_marks` turns into the end of a node's failure, if it had one."""
    return Mark(unix_s, 0.0, NODE, f"node {node_name}", f"node {node_name} is ready")


def _find_in_events(before: Snapshot | None, after: Snapshot) -> Iterator[Mark]:
    old = before.events if before else {}
    for slot in differing_keys(old, after.events):
        known = {event.sequence for event in old.get(slot, ())}
        for event in after.events.get(slot, ()):
            if event.sequence in known:
                continue
            if mark := _convert_event(event) or _convert_maintenance(event, after):
                yield mark


def _convert_maintenance(event: Event, snapshot: Snapshot) -> Mark | None:
    """Return the time in which a node, or without a subject any node, was meant to restart.

    Only these stored marks of nodes have an end; `_explain_outages` applies them.
    """
    upgrade, reboot = snapshot.upgrade, snapshot.reboot
    if event.reason == "upgrade finished" and upgrade and upgrade.started_unix_s <= event.unix_s:
        end_s = event.unix_s + _RECOVERY_DELAY_MAX_S
        return Mark(upgrade.started_unix_s, end_s, NODE, "", f"the {upgrade.title}")
    _, is_reboot, name = event.reason.partition("the rolling reboot reboots ")
    if is_reboot and reboot:
        end_s = event.unix_s + reboot.timeout_s
        return Mark(event.unix_s, end_s, NODE, f"node {name}", "the rolling reboot")
    return None


def _convert_event(event: Event) -> Mark | None:
    fields = dict(event.fields)
    change = fields.get(CHANGE_FIELD)
    kind = _KIND_BY_CHANGE.get(change, RESTART) if change else _KIND_BY_REASON.get(event.reason)
    if kind is None:
        return None
    is_of_slot = event.kind is EventKind.TASK or event.reason == "job failed"
    duration_s = float(fields.get("duration_s", 0))
    return Mark(
        event.unix_s - duration_s,
        event.unix_s if duration_s else 0.0,
        kind,
        event.subject.rpartition(".")[0] if is_of_slot else event.subject,
        f"{event.message} (by {event.by})" if event.by else event.message,
        project_of_event(event.kind, event.subject),
        is_failure=event.level is not EventLevel.INFO,
    )


def _find_releases(before: Snapshot | None, after: Snapshot) -> Iterator[Mark]:
    old = before.releases if before else {}
    for project, number in differing_keys(old, after.releases):
        release, known = after.releases.get((project, number)), old.get((project, number))
        if release is None or release.is_incidental:
            continue
        if known is not None and known.created_unix_s == release.created_unix_s:
            continue
        previous = after.releases.get((project, number - 1))
        changed = {e.service for e in {*release.services} ^ {*(previous or release).services}}
        subject = f"{project}/{changed.pop()}" if len(changed) == 1 else project
        message = _describe_release(project, release)
        yield Mark(release.created_unix_s, 0.0, RELEASE, subject, message, project)


def _describe_release(project: str, release: ReleaseRecord) -> str:
    commit = release.source.commit if release.source else None
    by = f" by {release.by}" if release.by else ""
    has_more = len(release.changes) > _CHANGES_SHOWN_MAX  # the stored list may be cut too
    details = (
        f"back to release {release.reverted_from}" if release.reverted_from else "",
        ", ".join(release.changes[:_CHANGES_SHOWN_MAX]) + " and more" * has_more,
        f"commit {format_commit(commit, with_subject=True)}" if commit else "",
    )
    return f"release {release.number} of {project}{by}: {'; '.join(filter(None, details))}"


def _find_backups(before: Snapshot | None, after: Snapshot) -> Iterator[Mark]:
    old = before.backup_statuses if before else {}
    for key in differing_keys(old, after.backup_statuses):
        if (status := after.backup_statuses.get(key)) is None:
            continue
        runs, known = status.backups, old[key].backups if key in old else None
        name = f"{status.project}/{status.label or status.volume}"
        if runs.succeeded_unix_s > (known.succeeded_unix_s if known else 0):
            message = f"volume {name} was backed up"
            yield Mark(runs.succeeded_unix_s, 0.0, BACKUP, name, message, status.project)
        if runs.failed_unix_s > (known.failed_unix_s if known else 0):
            message = f"the backup of volume {name} failed"
            yield Mark(runs.failed_unix_s, 0.0, BACKUP, name, message, status.project, True)


def _find_outages(before: Snapshot | None, after: Snapshot) -> Iterator[Mark]:
    """Yield new verdicts: a new leader has no event for a node that failed with the old one."""
    old = before.node_verdicts if before else {}
    for node_id in differing_keys(old, after.node_verdicts):
        if (node := after.nodes.get(node_id)) is None:
            continue
        subject, verdict = f"node {node.name}", after.node_verdicts.get(node_id)
        if verdict is not None and verdict.down_since_unix_s:
            since_s = WallClock(after.clock_ahead_ms / 1000).to_date(verdict.down_since_unix_s)
            yield Mark(since_s, 0.0, NODE, subject, f"{subject} is down", is_failure=True)


def select_marks(
    stored: Iterable[Mark],
    snapshot: Snapshot,
    subject: Subject,
    since_unix_s: float,
    until_unix_s: float,
) -> tuple[Mark, ...]:
    """Return the marks that may explain a subject's metrics in a range, oldest first.

    Args:
        stored: What `find_marks` has returned, also before the range: an outage may reach into it.
    """
    projects = _list_projects(snapshot, subject)
    own = {subject.project, f"{subject.project}/{subject.service}"}
    groups: defaultdict[tuple[str, str, bool], list[Mark]] = defaultdict(list)
    of_nodes: list[Mark] = []
    planned: list[Mark] = []
    for mark in stored:
        if mark.kind == NODE:
            if mark.end_unix_s:
                planned.append(mark)
            elif not subject.node or mark.subject == f"node {subject.node}":
                of_nodes.append(mark)
        elif (
            mark.unix_s <= until_unix_s
            and max(mark.unix_s, mark.end_unix_s) >= since_unix_s
            and mark.unix_s >= projects.get(mark.project, until_unix_s + 1)
            # The jobs and backups of a project slow its other services down.
            and (not subject.service or mark.kind in (JOB, BACKUP) or mark.subject in own)
        ):
            groups[mark.kind, mark.subject, mark.is_failure].append(mark)
    down = {f"node {n.name}" for i, n in snapshot.nodes.items() if i in snapshot.node_verdicts}
    for mark in _explain_outages(_pair_outages(of_nodes), planned):
        end_unix_s = mark.end_unix_s or (until_unix_s if mark.subject in down else mark.unix_s)
        if mark.unix_s <= until_unix_s and end_unix_s >= since_unix_s:
            groups[mark.kind, mark.subject, mark.is_failure].append(mark)
    interval_s = max(1.0, (until_unix_s - since_unix_s) / REPEATS_MAX)
    merged = sorted((_merge_repeats(group, interval_s) for group in groups.values()), key=len)
    # What is rare explains more than what happens all the time.
    ranked = sorted(
        (mark for group in merged for mark in reversed(group)),
        key=lambda mark: (mark.kind not in (NODE, RELEASE), not mark.is_failure),
    )
    return tuple(sorted(ranked[:MARKS_MAX], key=_get_time))


def _list_projects(snapshot: Snapshot, subject: Subject) -> dict[str, float]:
    """Return a subject's projects with their creation; earlier marks are of another owner."""
    names: Iterable[str] = [subject.project] if subject.project else snapshot.projects
    if subject.node:
        names = {
            task.slot.project
            for node_id, assignment in snapshot.assignments.items()
            if node_id in snapshot.nodes and snapshot.nodes[node_id].name == subject.node
            for task in assignment.tasks
        }
    return {n: snapshot.projects[n].created_unix_s for n in names if n in snapshot.projects}


def _pair_outages(marks: Iterable[Mark]) -> Iterator[Mark]:
    """Yield one mark for each outage, from its first sign until the recovery, if that is known.

    It has the words of its latest sign up to "down": a host that boots again refuses connections
    for a while, which says nothing about the outage.
    """
    ongoing: dict[str, Mark] = {}
    for mark in sorted(marks, key=_get_time):
        first = ongoing.pop(mark.subject, None)
        if not mark.is_failure:
            if first is not None:
                yield replace(first, end_unix_s=mark.unix_s)
        elif first is not None and _is_down(first):
            ongoing[mark.subject] = first
        else:
            ongoing[mark.subject] = replace(mark, unix_s=(first or mark).unix_s)
    yield from ongoing.values()


def _explain_outages(outages: Iterable[Mark], planned: list[Mark]) -> Iterator[Mark]:
    """Turn the outages that began and ended within planned work into restarts."""
    for outage in outages:
        # An upgrade restarts only daemons, which is too brief for a node to count as down.
        subjects = {outage.subject} if _is_down(outage) else {outage.subject, ""}
        works = (
            work
            for work in planned
            if work.subject in subjects
            and work.unix_s <= outage.unix_s <= outage.end_unix_s <= work.end_unix_s
        )
        if (work := next(works, None)) is None:
            yield outage
            continue
        if work.subject:  # a node is rebooted once
            planned = [other for other in planned if other != work]
        what = outage.subject if work.subject else f"the daemon of {outage.subject}"
        message = f"{what} restarted for {work.message}"
        yield replace(outage, kind=RESTART, message=message, is_failure=False)


def _is_down(mark: Mark) -> bool:
    return mark.message == f"{mark.subject} is down"


def _merge_repeats(marks: Sequence[Mark], interval_s: float) -> list[Mark]:
    """Return marks in order; of too many, the first of each interval stands for the others."""
    ordered = sorted(marks, key=_get_time)
    if len(ordered) <= REPEATS_MAX:
        return ordered
    by_interval: defaultdict[float, list[Mark]] = defaultdict(list)
    for mark in ordered:
        by_interval[mark.unix_s // interval_s].append(mark)
    return [
        replace(first, message=f"{first.message} (and {len(more)} more)") if more else first
        for first, *more in by_interval.values()
    ]
