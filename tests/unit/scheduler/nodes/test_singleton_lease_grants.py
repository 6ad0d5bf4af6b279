"""One task of a singleton's slot may run at a time, also across changes of the leader."""

from __future__ import annotations

from dray.cluster.node_messages import GrantClaim, GrantRequest
from dray.model import SlotKey
from dray.scheduler.nodes.core.singleton_leases import SingletonLeaseTable
from dray.scheduler.planning.reconcile.inputs.planning_context import SINGLETON_FAILOVER_WAIT_S
from tests.support.builders import node_id, task_id

SLOT = SlotKey("shop", "web", 1)
LATER_S = 1_000.0  # long after the election, at 0


def wait_s(
    book: SingletonLeaseTable,
    number: int,
    at_s: float,
    *,
    is_held: bool = False,
    is_complete: bool = True,
) -> float:
    """Ask for the slot for the task and node of a number; return how long it has to wait."""
    claim = GrantClaim(task_id(number), SLOT, is_held)
    reply = book.handle_request(node_id(number), GrantRequest(1, is_complete, (claim,)), at_s)
    (grant,) = reply.grants
    return grant.wait_s


def test_another_task_waits_until_the_last_lease_expires() -> None:
    """Each request of the holder puts that off."""
    book = SingletonLeaseTable(0.0)
    assert wait_s(book, 1, LATER_S) == 0.0
    assert wait_s(book, 2, LATER_S + 1.0) == SINGLETON_FAILOVER_WAIT_S - 1.0
    assert wait_s(book, 1, LATER_S + 5.0) == 0.0
    assert wait_s(book, 2, LATER_S + 5.0) == SINGLETON_FAILOVER_WAIT_S
    assert wait_s(book, 2, LATER_S + 5.0 + SINGLETON_FAILOVER_WAIT_S) == 0.0
    assert wait_s(book, 1, LATER_S + 5.0 + SINGLETON_FAILOVER_WAIT_S, is_held=True) > 0.0


def test_a_lease_is_released_when_a_complete_request_omits_its_task() -> None:
    """Its node says so by no longer naming it in a complete request."""
    book = SingletonLeaseTable(0.0)
    assert wait_s(book, 1, LATER_S) == 0.0
    book.handle_request(node_id(1), GrantRequest(2, is_complete=False), LATER_S)
    assert wait_s(book, 2, LATER_S) > 0.0
    book.handle_request(node_id(1), GrantRequest(3, is_complete=True), LATER_S)
    assert wait_s(book, 2, LATER_S) == 0.0


def test_a_new_leader_renews_held_leases_and_delays_others() -> None:
    """Who holds a grant of the last one is alone; others wait until all of those have run out."""
    book = SingletonLeaseTable(0.0)
    assert wait_s(book, 1, 1.0, is_held=True) == 0.0
    assert wait_s(book, 2, 1.0) == SINGLETON_FAILOVER_WAIT_S
    book = SingletonLeaseTable(0.0)
    assert wait_s(book, 2, 1.0) == SINGLETON_FAILOVER_WAIT_S - 1.0
    assert wait_s(book, 2, SINGLETON_FAILOVER_WAIT_S) == 0.0


def test_other_tasks_wait_out_a_lease_extension_despite_renewals_or_a_new_leader() -> None:
    """Its node keeps the later expiry, so other tasks wait for that."""
    book, claim = SingletonLeaseTable(0.0), GrantClaim(task_id(1), SLOT, True)
    reply = book.handle_request(node_id(1), GrantRequest(1, True, (claim,)), LATER_S, 30.0)
    assert reply.extension_s == 30.0
    assert wait_s(book, 1, LATER_S + 1.0, is_held=True) == 0.0
    assert wait_s(book, 2, LATER_S + 1.0) == SINGLETON_FAILOVER_WAIT_S + 29.0
    book = SingletonLeaseTable(0.0)
    book.extend_earlier_leases(30.0)
    assert wait_s(book, 2, 1.0) == SINGLETON_FAILOVER_WAIT_S + 29.0
    assert wait_s(book, 1, 1.0, is_held=True) == 0.0
    assert wait_s(book, 2, 1.0) == SINGLETON_FAILOVER_WAIT_S + 29.0


def test_all_leases_of_a_node_are_released_after_their_renewal() -> None:
    """The renewal of one must not make the leader forget whose the other is."""
    book, other = SingletonLeaseTable(0.0), GrantClaim(task_id(3), SlotKey("shop", "db", 1), False)
    claim = GrantClaim(task_id(1), SLOT, False)
    for claims in ((claim, other), (claim, other), ()):
        book.handle_request(node_id(1), GrantRequest(1, True, claims), LATER_S)
    assert wait_s(book, 2, LATER_S) == 0.0
