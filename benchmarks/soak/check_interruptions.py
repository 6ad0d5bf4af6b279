"""Checks what the cluster does after Ctrl-C of a command, and after its processes were killed."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Final

from benchmarks.soak.check_reported_state import is_failure_explained
from benchmarks.soak.history import Interruption, Kind, Poll, Run
from benchmarks.soak.plan import FAULT_KINDS
from benchmarks.soak.timeline import ABSENCES, RECOVERY_S, REPLICATED, Timeline, Violation

# These may start an operation on the replicated volume, or make one wait for a node.
_NODE_CHANGES: Final = (*ABSENCES, Kind.DRAIN, Kind.REPLACE_MANAGER)


def check_interruptions(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """An interrupted command has not begun, or the cluster shows its operation and finishes it."""
    for interruption in timeline.all(Interruption):
        start, end = interruption.start, interruption.end
        polls = [
            poll
            for poll in timeline.all(Poll)
            if poll.volume == interruption.volume and start <= poll.at <= end
        ]
        subject = f"after {interruption.kind} {interruption.volume}".strip()
        if error := _judge_outcome(timeline, interruption, polls):
            yield Violation("unfinished-operation", end, f"{subject}, {error}")
        if _was_hidden(polls) and not timeline.operations(_NODE_CHANGES, start - RECOVERY_S, end):
            message = f"{subject}, `dray volume ls` showed no operation while it ran"
            yield Violation("hidden-operation", end, message)


def _judge_outcome(timeline: Timeline, interruption: Interruption, polls: Sequence[Poll]) -> str:
    end = interruption.end
    if polls and polls[-1].operation:
        is_delayed = timeline.operations((*FAULT_KINDS, *_NODE_CHANGES), end - RECOVERY_S, end)
        return "" if is_delayed else f"it is still shown as {polls[-1].operation!r}"
    is_done = bool(polls) and polls[-1].is_done
    # `interrupt_move` is shown as "move: …"; the leader may run operations of its own.
    shown_as = interruption.kind.removeprefix("interrupt_")
    is_dropped = not is_done and any(poll.operation.startswith(shown_as) for poll in polls)
    # A fault may end any other operation, but the services of a revert are already rolled back.
    if is_dropped and interruption.kind == Kind.INTERRUPT_REVERT:
        return "the revert ended without replacing the data"
    if is_failure_explained(timeline, interruption.kind, interruption.start, end):
        return ""
    if interruption.volume and not polls:
        return "`dray volume ls` did not list the volume"
    if is_dropped:
        return "the operation ended without its result"
    has_begun = is_done or any(
        interruption.release == container.start.release
        and interruption.start <= container.start.at <= end
        for container in timeline.containers
        if interruption.release
    )
    if has_begun and interruption.volume and not is_done:
        return f"release {interruption.release} runs on the data of the later one"
    return _judge_containers(timeline, interruption) if has_begun else ""


def _judge_containers(timeline: Timeline, interruption: Interruption) -> str:
    running = [
        container
        for container in timeline.containers_of(interruption.service)
        if container.start.at <= interruption.end < container.stopped
    ]
    if len(running) >= interruption.replicas and all(
        interruption.release in ("", container.start.release)
        and interruption.host in ("", container.start.host)
        for container in running
    ):
        return ""
    names = ", ".join(f"{container} of release {container.start.release}" for container in running)
    return f"{interruption.service} runs as {names or 'nothing'}"


def _was_hidden(polls: Sequence[Poll]) -> bool:
    """Return whether a result came after two idle polls; one may race with the start or the end."""
    is_idle = [not poll.operation and not poll.is_done for poll in polls]
    return any(map(all, itertools.pairwise(is_idle))) and polls[-1].is_done


def check_fences(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """A killed fence is restarted, and a host that is up without one keeps its volume."""
    writers = timeline.containers_of(REPLICATED)
    movers = (Kind.INTERRUPT_MOVE, Kind.DRAIN, Kind.REPLACE_MANAGER, Kind.BLIP, Kind.POWER_CUT)
    for kill in timeline.operations([Kind.KILL_FENCE, Kind.KILL_DRAY], 0.0, math.inf):
        has_writer = any(
            writer.start.host == kill.host and writer.is_alive_within(kill.end, kill.end)
            for writer in writers
        )
        if kill.kind == Kind.KILL_FENCE and has_writer and not kill.succeeded:
            yield Violation("no-fence", kill.end, f"the fence of {kill.host} was not restarted")
        # A move or failover that was decided before the kill may start its writer after it.
        earlier = timeline.operations(movers, kill.start - RECOVERY_S, kill.start)
        if any(mover.host in ("", kill.host) for mover in earlier):
            continue
        is_movable = kill.kind == Kind.KILL_FENCE and timeline.operations(
            [Kind.INTERRUPT_MOVE], kill.start, kill.end
        )
        for writer in writers:
            start = writer.start
            if start.host != kill.host and kill.start <= start.at <= kill.end and not is_movable:
                message = f"{writer} took over from {kill.host}, which was up"
                yield Violation("needless-failover", start.at, message)
