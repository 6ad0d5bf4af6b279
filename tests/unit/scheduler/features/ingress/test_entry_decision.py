"""Which nodes receive visitors, and when a withdrawn one may stop."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.scheduler.features.ingress.entry.core.candidates import Candidate, Serving
from dray.scheduler.features.ingress.entry.core.decision import EntryPlanner
from dray.views import EntryDecision

UP, DOWN, SILENT = (
    Candidate(Serving.YES, ("192.0.2.1",)),
    Candidate(Serving.NO),
    Candidate(Serving.UNKNOWN),
)
DRAINED, SHOP = replace(UP, is_going_down=True), replace(UP, projects=frozenset({"shop"}))


class Leader:
    """Decides once a second about the nodes a, b and c."""

    def __init__(self, *nodes):
        self.planner, self.decision, self.now_s, self.wait = EntryPlanner(), EntryDecision(), 0, ""
        self.run(*nodes)

    def run(self, *nodes, seconds=1, warm_up_s=0):
        """Return the entry nodes and the leaving ones, such as "ab/c"."""
        candidates = dict(zip("abc", nodes, strict=False))
        for _ in range(seconds):
            self.now_s += 1
            made = self.planner.decide(self.decision, candidates, ["shop"], self.now_s, warm_up_s)
            self.decision = self.planner.release(
                made, candidates, lambda _: self.wait, 5, self.now_s
            )
        groups = (self.decision.nodes, self.decision.leaving)
        return "/".join("".join(node.node_id for node in group) for group in groups)


def test_a_drained_node_is_released_only_after_confirmation_and_a_grace_period():
    """No timeout replaces the provider's confirmation."""
    leader = Leader(UP, UP)
    leader.wait = "the provider fails"
    assert leader.run(DRAINED, UP, seconds=1_000) == "b/a"
    leader.wait = ""
    assert leader.run(DRAINED, UP, seconds=5) == "b/a"
    assert leader.run(DRAINED, UP) == "b/"


def test_a_failing_provider_delays_the_update_of_a_proxy_for_a_limited_time():
    """Unlike a drain, an update brings the proxy back at once."""
    leader, due = Leader(UP, UP), replace(UP, is_proxy_due=True)
    leader.wait = "the provider fails"
    assert leader.run(due, UP, seconds=300) == "b/a"
    assert leader.run(due, UP) == "b/"


@pytest.mark.parametrize("last", [DRAINED, DOWN])
def test_the_last_node_is_never_withdrawn(last):
    """Any node that serves then replaces it without probation."""
    leader = Leader(UP, DOWN)
    assert leader.run(last, DOWN, seconds=60) == "a/"
    assert leader.decision.is_last_resort
    assert leader.run(last, UP) == "b/a"
    assert not leader.decision.is_last_resort


def test_the_last_node_waits_briefly_for_one_that_has_just_booted():
    """A rolling reboot of two nodes drains the second right after the first is back."""
    leader = Leader(UP, DOWN)
    leader.run(DRAINED, SILENT, seconds=15)
    assert not leader.decision.is_last_resort
    leader.run(DRAINED, SILENT)
    assert leader.decision.is_last_resort


def test_a_node_stays_until_the_load_balancer_uses_its_only_successor():
    """A balancer may notice a failure sooner than a recovery."""
    leader = Leader(UP, DOWN)
    assert leader.run(DRAINED, UP, seconds=15, warm_up_s=15) == "ab/"
    assert not leader.decision.is_last_resort
    assert leader.run(DRAINED, UP, warm_up_s=15) == "b/a"


def test_a_new_leader_changes_nothing():
    """It knows the assignments, but no node has reported yet."""
    leader = Leader(UP, SHOP, DOWN)
    before, leader.planner = leader.decision, EntryPlanner()
    leader.run(SILENT, replace(SILENT, projects=SHOP.projects), SILENT, seconds=100)
    assert leader.decision == before


def test_the_node_of_a_project_is_preferred_but_a_working_holder_stays():
    """Names follow a project once it has settled."""
    leader = Leader(UP, SHOP, UP)
    assert leader.run(UP, UP, SHOP, seconds=30) == "bac/"
    assert leader.decision.projects[0].node_ids == ("b",)
    assert leader.run(UP, UP, SHOP) == "bac/"
    assert leader.decision.projects[0].node_ids == ("c",)
    assert leader.run(UP, DOWN, SHOP) == "ca/b"


@pytest.mark.parametrize("uptime_s", [2, 20, 70, 310, 910])
def test_a_flapping_node_returns_at_most_six_times_in_an_hour(uptime_s):
    """It never gets the floating addresses back."""
    leader, returns = Leader(UP, UP), 0
    while leader.now_s < 3_600:
        assert leader.run(DOWN, UP).startswith("b/")
        returns += leader.run(UP, UP, seconds=uptime_s) == "ba/"
    assert returns <= 6
    assert leader.run(UP, UP, seconds=901) == "ba/"


def test_the_last_node_with_a_public_address_needs_no_probation():
    """A public name cannot lead to the private node, so it would stay with the dead one."""
    private = Candidate(Serving.YES, ("10.0.0.1",))
    leader = Leader(private, UP, UP)
    leader.run(private, DOWN, UP)
    assert leader.run(private, UP, UP) == "ac/b"
    assert leader.run(private, UP, DOWN) == "ab/c"
