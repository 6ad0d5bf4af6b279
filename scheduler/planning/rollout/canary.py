"""Decides how a canary update goes on: which share of the traffic the new revision gets.

The new tasks run *beside* the old ones, which all stay until the steps are over: the way back is
another share, and nothing has to start for it.

- A step begins with its tasks: so many slots get a new one as its share of all slots. When all of
  them serve and listen on their ports, the new revision gets the share.
- It ends when `pause_s` has passed and the new revision has shown that it works (`evidence`).
- It is taken back when one of its tasks fails or keeps a port closed, or when more of its requests
  fail than of the old revision's, by more than `error_percent` and than chance explains.
- Blue-green has two steps: all new tasks without traffic, until somebody says so; then all of the
  traffic, while the old tasks stay for `KEPT_S`.
- After the last step the other tasks are replaced as in any update.

Requests are counted by the cluster's proxies, from when those started. So what counts is the
difference from a base, which the verdict holds: the next leader goes on with it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from dray.model import Canary, RequestCounts, ServiceRevision
from dray.scheduler.planning.rollout.evidence import REQUESTS_MIN, TaskEvidence, missing_evidence
from dray.scheduler.store.core.records import CanaryVerdict

__all__ = [
    "KEPT_S",
    "Shifted",
    "Stage",
    "Traffic",
    "counted",
    "counted_since",
    "failed_share",
    "is_worse",
    "shift",
    "stages",
]

KEPT_S: Final = 300.0  # old tasks stay so long after a blue-green update has got all traffic
LOOK_EVERY_S: Final = 1.0  # at requests and ports, whose reports start no round
# Then a new look begins: a day without errors must not hide new ones.
BASE_KEPT_S: Final = 60.0
BASE_REQUESTS: Final = 1_000  # to the new revision
CLOSED_MIN_S: Final = 60.0  # a port may stay closed for the pause of a step, and at least this long
ERRORS_MIN: Final = 5
DEVIATIONS: Final = 2.5  # of a Poisson distribution: what chance explains
OVERLOAD_MAX: Final = 1.25  # times its usual traffic, for an old task while there is no room
NONE: Final = RequestCounts()


@dataclass(frozen=True, slots=True)
class Stage:
    """One step of an update.

    Attributes:
        percent: Of the traffic, for the new revision.
        slots_percent: Of the slots, that have a new task.
        pause_s: How long it lasts; None: until somebody says so.
    """

    percent: int
    slots_percent: int
    pause_s: float | None


@dataclass(frozen=True, slots=True)
class Traffic:
    """What is known of an update beside its tasks.

    Attributes:
        old: Requests to the old revision, as the proxies have counted them.
        new: Requests to the new one.
        is_counted: The service has routes, so that there may be requests.
        promoted_step: The step that somebody has said it is to leave; 0: none.
        waits: Why no canary update can begin now; empty: one can.
        tasks: What nodes report of the new tasks.
    """

    old: RequestCounts = NONE
    new: RequestCounts = NONE
    is_counted: bool = False
    promoted_step: int = 0
    waits: str = ""
    tasks: TaskEvidence = field(default_factory=TaskEvidence)


class View(Protocol):
    """What matters of a slot."""

    @property
    def is_well(self) -> bool:
        """Whether its new task serves."""
        ...

    @property
    def has_failed(self) -> bool:
        """Whether that has failed."""
        ...


@dataclass(frozen=True, slots=True)
class Shifted:
    """How an update goes on.

    Attributes:
        verdict: Its new state.
        beside: Slots that have a new task beside the old one.
        old_min: So many old tasks stay even if there is no room for new ones.
        failed: Slots whose new task has failed: it is to be taken back.
        errors: What is wrong with its answers, for people: it is to be taken back, too.
        wake_at_unix_s: When to look again, by time alone, or None.
        awaits: The evidence that the step waits for, in words; empty: none.
    """

    verdict: CanaryVerdict
    beside: frozenset[int] = frozenset()
    old_min: int = 0
    failed: tuple[int, ...] = ()
    errors: str = ""
    wake_at_unix_s: float | None = None
    awaits: str = ""


def counted(
    requests: Mapping[ServiceRevision, RequestCounts], is_new: Callable[[ServiceRevision], bool]
) -> tuple[RequestCounts, RequestCounts]:
    """Return the requests to the old and to the new revision of a service.

    Several numbers may stand for the same tasks, such as after scaling.
    """
    sums = {False: NONE, True: NONE}
    for revision, each in requests.items():
        sums[is_new(revision)] = sums[is_new(revision)].plus(each)
    return sums[False], sums[True]


def stages(canary: Canary) -> tuple[Stage, ...]:
    """Return the steps of an update."""
    if canary.is_blue_green:
        return (Stage(0, 100, None), Stage(100, 100, KEPT_S))
    return tuple(Stage(percent, percent, canary.pause_s) for percent in canary.steps)


def shift(
    canary: Canary,
    verdict: CanaryVerdict,
    slots: Mapping[int, View],
    traffic: Traffic,
    now_unix_s: float,
) -> Shifted:
    """Return how an update goes on.

    Args:
        canary: What the file says.
        verdict: How far it is; its steps are not over.
        slots: The wanted slots; at least one.
        traffic: Requests, and what people want.
        now_unix_s: The leader's wall clock.
    """
    # An earlier leader's clock may have been ahead: clip its times, or the update would wait.
    verdict = replace(
        verdict,
        since_unix_s=min(verdict.since_unix_s, now_unix_s),
        based_unix_s=min(verdict.based_unix_s, now_unix_s),
        closed_since_unix_s=min(verdict.closed_since_unix_s or now_unix_s, now_unix_s)
        if traffic.tasks.closed_port
        else 0.0,
        step_successes=min(verdict.step_successes, traffic.new.successes),  # counts may fall
    )
    if errors := _errors(canary, verdict, traffic) or _closed(canary, verdict, traffic, now_unix_s):
        return Shifted(verdict, errors=errors)
    verdict = _rebased(verdict, traffic, now_unix_s)
    steps = stages(canary)
    while 0 < verdict.step <= len(steps):  # the file may have fewer by now
        stage = steps[verdict.step - 1]
        count = max(1, math.ceil(len(slots) * stage.slots_percent / 100))
        beside = frozenset(sorted(slots)[:count])
        failed = tuple(sorted(number for number in beside if slots[number].has_failed))
        if failed:
            return Shifted(verdict, beside, failed=failed)
        is_open = not traffic.tasks.closed_port and not traffic.tasks.is_unmeasured
        if not verdict.since_unix_s and is_open and all(slots[each].is_well for each in beside):
            verdict = _reached(verdict, stage, traffic, now_unix_s)
        is_promoted = verdict.step == traffic.promoted_step
        if is_promoted and stage.pause_s is not None:
            break
        due = math.inf if stage.pause_s is None else verdict.since_unix_s + stage.pause_s
        is_due = bool(verdict.since_unix_s) and now_unix_s >= due
        awaits = _awaited(canary, verdict, traffic, is_due=is_due)
        if not verdict.since_unix_s or awaits or not (is_promoted or is_due):
            looks = [due] if verdict.since_unix_s and now_unix_s < due < math.inf else []
            if awaits or not is_open or (verdict.percent and traffic.is_counted):
                looks.append(now_unix_s + LOOK_EVERY_S)
            old_min, wake_at = _old_min(canary, stage, len(slots)), min(looks, default=None)
            return Shifted(verdict, beside, old_min, wake_at_unix_s=wake_at, awaits=awaits)
        verdict = replace(verdict, step=verdict.step + 1, since_unix_s=0.0)
    return Shifted(replace(verdict, step=0))


def _awaited(canary: Canary, verdict: CanaryVerdict, traffic: Traffic, *, is_due: bool) -> str:
    """Return what a step waits for besides time and the start of its tasks; empty: nothing."""
    if port := traffic.tasks.closed_port:
        return f"its replicas to listen on port {port}"
    if not is_due:
        return ""
    return missing_evidence(
        traffic.tasks,
        counted_since(verdict.old_base, traffic.old),
        counted_since(verdict.new_base, traffic.new),
        successes=traffic.new.successes - verdict.step_successes,
        error_percent=canary.error_percent,
        has_routes=traffic.is_counted,
    )


def _closed(canary: Canary, verdict: CanaryVerdict, traffic: Traffic, now_unix_s: float) -> str:
    """Return which port has been closed for too long, in words; empty: none."""
    timeout_s, port = max(canary.pause_s, CLOSED_MIN_S), traffic.tasks.closed_port
    if not port or now_unix_s < verdict.closed_since_unix_s + timeout_s:
        return ""
    return f"a replica did not listen on port {port} within {timeout_s:g} s"


def _old_min(canary: Canary, stage: Stage, slots: int) -> int:
    """Return how many old tasks the traffic needs: each may get somewhat more than usual."""
    if canary.is_blue_green:
        return slots
    return math.ceil((100 - stage.percent) / 100 * slots / OVERLOAD_MAX)


def _reached(
    verdict: CanaryVerdict, stage: Stage, traffic: Traffic, now_unix_s: float
) -> CanaryVerdict:
    """Return the state of a step whose tasks all serve: the new revision gets its share."""
    if not verdict.percent:  # it had no traffic until now; the old one may get none from now on
        old = traffic.old if verdict.step == 1 else verdict.old_base
        verdict = verdict.based_on(old, traffic.new, now_unix_s)
    successes = traffic.new.successes
    return replace(
        verdict, percent=stage.percent, since_unix_s=now_unix_s, step_successes=successes
    )


def _rebased(verdict: CanaryVerdict, traffic: Traffic, now_unix_s: float) -> CanaryVerdict:
    """Return the state with a new base, if the last one is old."""
    if now_unix_s < verdict.based_unix_s + BASE_KEPT_S:
        return verdict
    old = counted_since(verdict.old_base, traffic.old)
    new = counted_since(verdict.new_base, traffic.new)
    if new is not None and new.requests < BASE_REQUESTS:
        return verdict
    has_old = old is None or old.requests >= REQUESTS_MIN
    return verdict.based_on(traffic.old if has_old else verdict.old_base, traffic.new, now_unix_s)


def counted_since(base: RequestCounts, now: RequestCounts) -> RequestCounts | None:
    """Return the requests since a base.

    None: a proxy has started anew and counts from zero, or a new leader has not heard of all.
    """
    if now.requests < base.requests or now.errors < base.errors:
        return None
    return RequestCounts(now.requests - base.requests, now.errors - base.errors)


def _errors(canary: Canary, verdict: CanaryVerdict, traffic: Traffic) -> str:
    """Return what is wrong with the answers of the new revision; empty: nothing, or too few."""
    old = counted_since(verdict.old_base, traffic.old)
    new = counted_since(verdict.new_base, traffic.new)
    if not verdict.percent or old is None or new is None:
        return ""
    if not is_worse(old, new, canary.error_percent):
        return ""
    return f"{failed_share(new)} of its requests failed, {failed_share(old)} of the old revision's"


def is_worse(old: RequestCounts, new: RequestCounts, error_percent: float) -> bool:
    """Return whether more requests to the new revision fail than may, and than chance explains."""
    if new.errors < ERRORS_MIN or (new.requests < REQUESTS_MIN and new.errors < new.requests):
        return False
    rate = (old.errors / old.requests if old.requests else 0.0) + error_percent / 100
    allowed = new.requests * min(1.0, rate)
    return new.errors > allowed + DEVIATIONS * math.sqrt(allowed)


def failed_share(counts: RequestCounts) -> str:
    """Return how many requests failed, for people: "5.1 % (11 of 214)"."""
    percent = 100 * counts.errors / counts.requests if counts.requests else 0.0
    return f"{percent:.1f} % ({counts.errors} of {counts.requests})"
