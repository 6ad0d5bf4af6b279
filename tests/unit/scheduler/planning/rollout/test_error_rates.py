"""The comparison of two revisions' error rates, under random traffic."""

import random

import pytest

from dray.model import RequestCounts
from dray.scheduler.planning.rollout.error_rates import (
    RevisionTraffic,
    advance_comparison,
    begin_comparison,
)


def is_failed(seed, old_rate, new_rate, *, per_s=4, is_old_serving=True, visited_s=200):
    """Return whether an update fails; until shortly before it, the old revision had no errors."""
    chance = random.Random(seed)

    def send(count, rate):
        return RequestCounts(count, sum(chance.random() < rate for _ in range(count)))

    old, new = RequestCounts(1_000), RequestCounts()
    state = begin_comparison(RevisionTraffic(old, new))
    old = old.plus(send(3 * per_s, old_rate))
    for second in range(1, 200):
        count = per_s if second <= visited_s else 0
        to_old = count // 2 if state.suspected_unix_s and is_old_serving else 0
        old, new = old.plus(send(to_old, old_rate)), new.plus(send(count - to_old, new_rate))
        step = advance_comparison(state, RevisionTraffic(old, new, second, is_old_serving), second)
        state = step.comparison
        if step.failure or (second >= 5 and not step.is_pending):
            return bool(step.failure)
    pytest.fail("the comparison does not end")


@pytest.mark.parametrize("is_old_serving", [True, False])
@pytest.mark.parametrize("rate", [0.05, 0.3, 0.6, 1.0])
def test_equal_error_rates_fail_no_release(rate, is_old_serving):
    """The old revision's good past is no measure of the present."""
    assert not any(
        is_failed(seed, rate, rate, is_old_serving=is_old_serving) for seed in range(200)
    )


@pytest.mark.parametrize(("rate", "is_old_serving"), [(0.5, True), (1.0, True), (1.0, False)])
def test_a_clearly_higher_error_rate_fails_nearly_every_release(rate, is_old_serving):
    """Chance may hide it."""
    assert (
        sum(is_failed(seed, 0.02, rate, is_old_serving=is_old_serving) for seed in range(100)) >= 95
    )


def test_a_few_failed_requests_fail_no_release():
    """They may come from one crawler."""
    assert not is_failed(0, 0.0, 1.0, per_s=1, visited_s=8)


def compare_shared_traffic(count_old, count_new, unanswered=(0, 0), *, is_old_serving=True):
    """Return the last step, given each revision's counts by the seconds since traffic is shared."""
    state, before = begin_comparison(RevisionTraffic(RequestCounts(), RequestCounts())), 5
    for second in range(1, 200):
        shared_s = int(second - (state.suspected_unix_s or second))
        old = RequestCounts(before + count_old(shared_s))
        traffic = RevisionTraffic(old, count_new(shared_s), second, is_old_serving, *unanswered)
        step = advance_comparison(state, traffic, second)
        state = step.comparison
        if step.failure or not step.is_pending:
            return step
    pytest.fail("the comparison does not end")


def test_a_release_that_only_fails_is_rolled_back_on_a_quiet_site():
    """It gets fewer than ten requests until the comparison ends."""
    step = compare_shared_traffic(lambda s: s // 8, lambda s: RequestCounts(*[1 + s // 12] * 2))
    assert step.failure


def test_a_release_that_hangs_is_held_until_its_clients_give_up():
    """They wait for a minute, and no request is counted before that."""
    step = compare_shared_traffic(lambda s: s, lambda s: RequestCounts(*[max(0, s - 45)] * 2))
    assert step.failure


@pytest.mark.parametrize("old_per_s", [0, 1])
def test_silence_alone_fails_no_release(old_per_s):
    """The visitors may have left, or stick to the old task."""
    assert not compare_shared_traffic(lambda s: s * old_per_s, lambda _: RequestCounts()).failure


@pytest.mark.parametrize(
    ("old_per_s", "unanswered", "is_old_serving", "has_failed"),
    [
        pytest.param(1, (1, 40), True, True, id="new visitors keep coming"),
        pytest.param(0, (0, 4), True, True, id="all clients are stuck"),
        pytest.param(0, (0, 40), False, True, id="stop-first"),
        pytest.param(0, (25, 40), True, False, id="a dependency hangs"),
        pytest.param(0, (0, 2), True, False, id="two long polls"),
    ],
)
def test_waiting_requests_fail_a_release_if_only_it_has_them(
    old_per_s, unanswered, is_old_serving, has_failed
):
    """Their clients never give up, so the proxies count none of them."""
    step = compare_shared_traffic(
        lambda s: s * old_per_s,
        lambda _: RequestCounts(),
        unanswered,
        is_old_serving=is_old_serving,
    )
    assert bool(step.failure) is has_failed


@pytest.mark.parametrize("unanswered", [0, 1])
def test_a_waiting_request_holds_an_update_although_the_proxies_have_counted_none(unanswered):
    """Their counts may be late, or the new task started between two visits."""
    traffic = RevisionTraffic(RequestCounts(), RequestCounts(), 5, True, new_unanswered=unanswered)
    assert advance_comparison(begin_comparison(traffic), traffic, 5).is_pending is bool(unanswered)


@pytest.mark.parametrize(
    ("old", "new", "served_s", "is_pending"),
    [(1, 0, 6, True), (1, 0, 10, False), (1, 1, 6, False), (0, 0, 6, False)],
)
def test_a_quiet_site_briefly_waits_for_its_next_visitor(old, new, served_s, is_pending):
    """The count of a request in the monitor period may arrive after it."""
    state = begin_comparison(RevisionTraffic(RequestCounts(), RequestCounts()))
    traffic = RevisionTraffic(RequestCounts(old), RequestCounts(new), served_s, True)
    assert advance_comparison(state, traffic, served_s).is_pending is is_pending


@pytest.mark.parametrize(
    ("requests", "served_s", "is_pending"), [(2, 6, True), (10, 6, False), (2, 10, False)]
)
def test_a_visited_site_waits_briefly_for_ten_responses(requests, served_s, is_pending):
    """Two good responses say little about a release that fails half of its requests."""
    state = begin_comparison(RevisionTraffic(RequestCounts(), RequestCounts()))
    traffic = RevisionTraffic(RequestCounts(8), RequestCounts(requests), served_s, True)
    assert advance_comparison(state, traffic, served_s).is_pending is is_pending
