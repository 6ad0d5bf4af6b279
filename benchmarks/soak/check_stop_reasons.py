"""Checks that an event or a task's record says why dray stopped each container."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from benchmarks.soak.check_guarantees import EVENT_DELAY_S
from benchmarks.soak.history import Event, Kind, Run, Started, TaskRecord
from benchmarks.soak.timeline import (
    PROXY,
    REPLICATED,
    REPORT_DELAY_S,
    SINGLETON,
    Container,
    Timeline,
    Violation,
    resolve_service,
)

_RESTARTED: Final = "task interrupted"  # its attempt is the one after the stop
_NO_CAUSES: Final = (_RESTARTED, "crash loop", "image not pulled", "task refused")
_FAILED: Final = "task failed"
# These say that a container has ended, but not why.
_BARE_END: Final = re.compile(r"(stopped|killed|(exited with|exit) code \d+)?", re.IGNORECASE)


def check_stop_reasons(timeline: Timeline, run: Run) -> Iterator[Violation]:
    """Whenever dray stops a container, healthy or not, it records why. No fault excuses that."""
    events = [_undo_clock_jump(timeline, event) for event in timeline.all(Event) if event.reason]
    records = [item for item in timeline.all(TaskRecord) if not _BARE_END.fullmatch(item.reason)]
    for container in timeline.containers:
        if (
            run.start <= container.stopped <= run.end - REPORT_DELAY_S
            and _was_stopped_by_dray(timeline, container)
            and not any(_covers(record, container.start) for record in records)
            and not any(_is_stop_by_node(event, container) for event in events)
            and not _was_decided(timeline, events, container)
        ):
            message = f"no event or task record says why {container} was stopped"
            yield Violation("unrecorded-stop", container.stopped, message)


def _covers(record: TaskRecord, start: Started) -> bool:
    is_later = record.is_final and start.attempt > record.attempt
    return record.task == start.task and (start.attempt in (0, record.attempt) or is_later)


def _undo_clock_jump(timeline: Timeline, event: Event) -> Event:
    """Return an event with the machine's time, if it was dated by a leader with a wrong clock."""
    for jump in timeline.operations([Kind.JUMP_CLOCK], 0.0, math.inf):
        at = event.at - int(jump.detail.split()[0])
        if jump.start <= at <= jump.end and not event.after <= event.at <= event.seen:
            return replace(event, at=at)
    return event


def _was_stopped_by_dray(timeline: Timeline, container: Container) -> bool:
    start, at = container.start, container.stopped
    if timeline.is_victim(container):
        return False
    if timeline.operations([Kind.HAND_OVER], at, at, [start.host]):
        return False  # its host shuts down, and may lose power before it has reported the stop
    if container.signalled <= at + EVENT_DELAY_S:
        return True
    # The guard and the fence kill without the engine. Redis exits by itself on a full disk.
    causes = [Kind.POWER_CUT, *([Kind.FILL_DISK] if start.service == REPLICATED else [])]
    is_leased = start.service in (SINGLETON, REPLICATED)
    return is_leased and not timeline.operations(causes, at - EVENT_DELAY_S, at, [start.host])


def _is_stop_by_node(event: Event, container: Container) -> bool:
    """Return whether an event says why a node has ended this attempt of a task."""
    if event.task != container.start.task or not event.attempt:
        return False
    is_cause = "health" in event.message if event.reason == _FAILED else True
    is_cause = is_cause and event.reason not in _NO_CAUSES
    if not container.start.attempt:
        is_later = event.at >= container.stopped - EVENT_DELAY_S
        return is_later and (is_cause or event.reason == _RESTARTED)
    if event.attempt == container.start.attempt + 1:
        return event.reason == _RESTARTED
    return event.attempt == container.start.attempt and is_cause


def _was_decided(timeline: Timeline, events: list[Event], container: Container) -> bool:
    """Return whether an event takes the container's task, and no other one, off its node.

    The event of a move names the successor, so it is matched by slot, node and time. It may follow
    the stop: a node that is cut off stops a singleton before the leader gives the node up.
    """
    start = container.start
    began: dict[str, float] = {}
    until = math.inf
    for other in timeline.containers_of(start.service):
        began[other.start.task] = min(began.get(other.start.task, math.inf), other.start.at)
        is_in_place = (other.start.slot, other.start.host) == (start.slot, start.host)
        if is_in_place and other.start.at > container.stopped:
            until = min(until, other.start.at)
    since = min([began[start.task], *(event.at for event in events if event.task == start.task)])
    restarts = [
        other
        for other in timeline.containers_of(start.service)
        if other.start.task == start.task and other.start.at > start.at
    ]
    return any(
        _removes_slot(event, container)
        and since < event.at
        and (event.at <= until or (event.task == start.task and not restarts))
        and (event.task == start.task or began.get(event.task, math.inf) >= event.at)
        for event in events
    )


def _removes_slot(event: Event, container: Container) -> bool:
    start = container.start
    if event.reason == "node removed":
        return event.subject == f"node {start.host}"
    project, _, slot = event.subject.partition("/")
    service, _, number = slot.partition(".")
    is_own = (resolve_service(service), number) == (start.service, str(start.slot))
    if project == "dray-ingress":
        is_own = start.service == PROXY
    return is_own and bool(
        re.search(rf"\b(stops on|moves from|replaced on) {start.host}\b", event.message)
    )
