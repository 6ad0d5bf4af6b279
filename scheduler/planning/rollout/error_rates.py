"""Decides whether the routes of a new revision fail clearly more often than the old one's.

A few errors only raise a *suspicion*, which holds the update. Fresh samples then decide, from both
revisions at once if the old one still runs. So a dependency that fails both proves nothing, and
neither do the errors of a server that is still warming up.

A canary update samples in its own steps, but its counts are judged by the same functions.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.model import RequestCounts, ServiceRevision
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.scheduler.store.core.records import ErrorComparison

WARM_UP_S: Final = 30.0  # errors must last this long
COMPARISON_TIMEOUT_S: Final = 90.0
SILENCE_TIMEOUT_S: Final = 15.0  # without requests, there is nothing to wait for
_QUIET_SITE_TIMEOUT_S: Final = 10.0  # for the first requests, if the old revision just had some
_HANG_TIMEOUT_S: Final = 60.0  # longer than a warm-up, since no request tests the old revision
_SAMPLE_MIN_S: Final = 6.0  # the counts arrive up to 3 s late
SAMPLE_REQUESTS_MIN: Final = 10
_TOTAL_FAILURE_REQUESTS_MIN: Final = 5  # of each revision; by chance once in 1,000 at most
_STEADY_TRAFFIC_MIN: Final = 3  # requests since the update began
_UNANSWERED_MIN: Final = 3  # fewer may be long polls or exports
_UNANSWERED_RATIO_MIN: Final = 4  # of the new revision's to the old one's
_EXCESS_MIN: Final = 0.15  # of the error rate
_CHANCE_STDDEVS: Final = 3.5
_OVERRIDE_HINT: Final = "if that is expected, deploy it with `dray up --no-compare`"


@dataclass(frozen=True, slots=True)
class RevisionTraffic:
    """The proxies' totals for both revisions.

    Attributes:
        served_s: For how long the new revision has served.
        is_old_serving: The old one can still get requests.
        new_unanswered: Requests that have long waited for the new revision, by its nodes' sockets.
            The proxies count a request only when it ends.
        new_queued: Those of them that it has not even accepted.
    """

    old: RequestCounts
    new: RequestCounts
    served_s: float = 0.0
    is_old_serving: bool = False
    old_unanswered: int = 0
    new_unanswered: int = 0
    new_queued: int = 0


@dataclass(frozen=True, slots=True)
class ComparisonStep:
    """The next state of a comparison.

    Attributes:
        is_pending: The update must not count as a success yet.
        failure: Why the new revision has failed; empty: it has not.
    """

    comparison: ErrorComparison
    is_pending: bool = False
    failure: str = ""


def split_request_counts(
    requests: Mapping[ServiceRevision, RequestCounts], is_new: Callable[[ServiceRevision], bool]
) -> tuple[RequestCounts, RequestCounts]:
    """Return the requests to the old and to the new revision of a service.

    Several numbers may stand for the same tasks, such as after scaling.
    """
    sums = {False: RequestCounts(), True: RequestCounts()}
    for revision, counts in requests.items():
        sums[is_new(revision)] = sums[is_new(revision)].plus(counts)
    return sums[False], sums[True]


def requests_since(base: RequestCounts, now: RequestCounts) -> RequestCounts | None:
    """Return the requests since a baseline.

    None: a proxy has restarted and counts from zero, or a new leader lacks some proxies' reports.
    """
    if now.requests < base.requests or now.errors < base.errors:
        return None
    return RequestCounts(now.requests - base.requests, now.errors - base.errors)


def is_error_rate_suspicious(
    old: RequestCounts, new: RequestCounts, tolerance: float = 0.0
) -> bool:
    """Return whether an update must wait for more requests; `tolerance` is a share, 0 to 1."""
    return _compute_rate(new) - _compute_rate(old) >= max(_EXCESS_MIN, tolerance)


def is_error_rate_worse(old: RequestCounts, new: RequestCounts, excess_min: float) -> bool:
    """Return whether the new rate is higher by `excess_min`, and chance does not explain that."""
    has_excess = _compute_rate(new) - _compute_rate(old) >= excess_min
    return new.requests >= SAMPLE_REQUESTS_MIN and has_excess and _exceeds_chance(old, new)


def describe_error_rates(old: RequestCounts, new: RequestCounts) -> str:
    """Return the reason why a revision with a worse error rate has failed."""
    return (
        f"{_format_rate(new)} of its requests failed, but only {_format_rate(old)} of the old "
        f"revision's; {_OVERRIDE_HINT}"
    )


def begin_comparison(traffic: RevisionTraffic) -> ErrorComparison:
    """Return a comparison that counts the requests from now on."""
    old, new = traffic.old, traffic.new
    return ErrorComparison(old.requests, old.errors, new.requests, new.errors)


def advance_comparison(
    state: ErrorComparison, traffic: RevisionTraffic, now_unix_s: PlannerTime
) -> ComparisonStep:
    """Return the state after the newest counts."""
    if state.is_cleared:
        return ComparisonStep(state)
    old = requests_since(RequestCounts(state.old_requests, state.old_errors), traffic.old)
    new = requests_since(RequestCounts(state.new_requests, state.new_errors), traffic.new)
    if old is None or new is None:  # a new leader has other totals
        anew = replace(begin_comparison(traffic), suspected_unix_s=state.suspected_unix_s)
        return _begin_sample(anew, traffic, now_unix_s)
    has_visitors = old.requests >= _STEADY_TRAFFIC_MIN
    if not (traffic.is_old_serving or has_visitors):  # nothing shows that the old one would work
        return ComparisonStep(replace(state, suspected_unix_s=NO_TIME))
    if state.suspected_unix_s:
        return _judge_sample(state, traffic, old, new, now_unix_s)
    if is_error_rate_suspicious(old, new):
        return _begin_sample(replace(state, suspected_unix_s=now_unix_s), traffic, now_unix_s)
    may_hang = (has_visitors or traffic.new_unanswered > 0) and not new.requests
    if may_hang and traffic.served_s >= SILENCE_TIMEOUT_S:
        # The sample will show whether the visitors are waiting or have left.
        return _begin_sample(replace(state, suspected_unix_s=now_unix_s), traffic, now_unix_s)
    # The first counts may hold only a request or two, which a half-failing revision often passes.
    is_untried = old.requests > 0 and new.requests < (SAMPLE_REQUESTS_MIN if has_visitors else 1)
    awaits_visitor = is_untried and traffic.served_s < _QUIET_SITE_TIMEOUT_S
    return ComparisonStep(state, is_pending=may_hang or awaits_visitor)


def advance_hang_check(
    state: ErrorComparison, traffic: RevisionTraffic, now_unix_s: PlannerTime
) -> ComparisonStep:
    """Return the next state for a service without routes, of which only the sockets are known."""
    is_waiting_usual = traffic.old_unanswered > 0  # as with long polls, or a receiver of logs
    # If no old task shows what is usual, only a queue is evidence: every protocol must accept.
    waiting = traffic.new_unanswered if traffic.is_old_serving else traffic.new_queued
    may_hang = waiting > 0
    has_recovered = bool(state.suspected_unix_s) and not may_hang
    suspected_unix_s = state.suspected_unix_s or now_unix_s
    has_lasted = now_unix_s - suspected_unix_s >= _HANG_TIMEOUT_S
    are_few = has_lasted and waiting < _UNANSWERED_MIN
    if state.is_cleared or is_waiting_usual or has_recovered or are_few:
        return ComparisonStep(ErrorComparison(is_cleared=True))
    if not may_hang:
        return ComparisonStep(state)
    failure = f"its requests hang, and {waiting} are waiting; {_OVERRIDE_HINT}"
    state = replace(state, suspected_unix_s=suspected_unix_s)
    return ComparisonStep(state, True, failure if has_lasted else "")


def _judge_sample(
    state: ErrorComparison,
    traffic: RevisionTraffic,
    old: RequestCounts,
    new: RequestCounts,
    now_unix_s: PlannerTime,
) -> ComparisonStep:
    suspected_s, sampled_s = now_unix_s - state.suspected_unix_s, now_unix_s - state.sampled_unix_s
    is_complete = sampled_s >= _SAMPLE_MIN_S and new.requests >= SAMPLE_REQUESTS_MIN
    excess = _compute_rate(new) - _compute_rate(old)
    is_worse = is_complete and is_error_rate_worse(old, new, _EXCESS_MIN)
    is_alike = is_complete and excess < _EXCESS_MIN / 3
    does_only_old_respond = traffic.is_old_serving and old.requests > 0 and not new.requests
    may_hang = does_only_old_respond or (traffic.new_unanswered > 0 and not new.requests)
    has_no_errors = sampled_s >= SILENCE_TIMEOUT_S and not (new.errors or may_hang)
    is_after_warm_up = state.sampled_unix_s - state.suspected_unix_s >= WARM_UP_S - _SAMPLE_MIN_S
    has_only_failed = new.errors == new.requests and suspected_s >= WARM_UP_S
    has_timed_out = suspected_s >= COMPARISON_TIMEOUT_S
    is_lastingly_worse = is_worse and (is_after_warm_up or has_only_failed or has_timed_out)
    has_small_samples = min(old.requests, new.requests) >= _TOTAL_FAILURE_REQUESTS_MIN
    is_total_failure = has_small_samples and has_only_failed and not old.errors
    if is_lastingly_worse or (is_total_failure and has_timed_out and traffic.is_old_serving):
        return ComparisonStep(state, True, describe_error_rates(old, new))
    is_old_proven = traffic.is_old_serving and old.requests >= SAMPLE_REQUESTS_MIN
    has_lasted = has_timed_out or (is_old_proven and sampled_s >= WARM_UP_S)
    if has_only_failed and has_lasted and _does_only_new_hang(traffic, old):
        failure = f"it answers no requests, and {traffic.new_unanswered} are waiting"
        return ComparisonStep(state, True, f"{failure}; {_OVERRIDE_HINT}")
    if is_worse:
        return _begin_sample(state, traffic, now_unix_s)
    if is_alike or has_no_errors or has_timed_out:
        return ComparisonStep(ErrorComparison(is_cleared=True))
    return ComparisonStep(state, is_pending=True)


def _does_only_new_hang(traffic: RevisionTraffic, old: RequestCounts) -> bool:
    unanswered_min = max(_UNANSWERED_MIN, _UNANSWERED_RATIO_MIN * traffic.old_unanswered)
    return traffic.new_unanswered >= unanswered_min and _compute_rate(old) < _EXCESS_MIN


def _begin_sample(
    state: ErrorComparison, traffic: RevisionTraffic, now_unix_s: PlannerTime
) -> ComparisonStep:
    state = replace(state, new_requests=traffic.new.requests, new_errors=traffic.new.errors)
    if traffic.is_old_serving:
        state = replace(state, old_requests=traffic.old.requests, old_errors=traffic.old.errors)
    return ComparisonStep(replace(state, sampled_unix_s=now_unix_s), is_pending=True)


def _compute_rate(counts: RequestCounts) -> float:
    return counts.errors / counts.requests if counts.requests else 0.0


def _format_rate(counts: RequestCounts) -> str:
    return f"{100 * _compute_rate(counts):.1f} % ({counts.errors} of {counts.requests})"


def _exceeds_chance(old: RequestCounts, new: RequestCounts) -> bool:
    """Apply a two-proportion z-test."""
    if not old.requests:
        return False
    pooled = _compute_rate(old.plus(new))
    deviation = math.sqrt(pooled * max(0.0, 1 - pooled) * (1 / old.requests + 1 / new.requests))
    return _compute_rate(new) - _compute_rate(old) > _CHANCE_STDDEVS * deviation
