"""A successor waits for every lease that the holder of a slot may still rely on."""

from __future__ import annotations

import pytest

from dray.cluster.node_messages import GrantClaim, GrantRequest
from dray.scheduler.nodes.core.singleton_leases import SingletonLeaseTable
from dray.scheduler.planning.reconcile.inputs.planning_context import SINGLETON_FAILOVER_WAIT_S
from tests.support.builders import a_slot, node_id, task_id

WAIT_S = SINGLETON_FAILOVER_WAIT_S


def ask(table, number, now_s, *, is_held=False, extension_s=0.0):
    """Claim the slot for the task of a node; return how long it must wait."""
    request = GrantRequest(7, True, (GrantClaim(task_id(number), a_slot(), is_held),))
    reply = table.handle_request(node_id(number), request, now_s, extension_s)
    (grant,) = reply.grants
    assert (reply.sequence, reply.extension_s, grant.task_id) == (7, extension_s, task_id(number))
    return grant.wait_s


@pytest.mark.parametrize("is_held", [False, True])
def test_an_extended_lease_outlasts_a_later_renewal(is_held):
    """Its node never shortens it."""
    table = SingletonLeaseTable(0.0)
    assert ask(table, 1, 100.0, extension_s=30.0) == 0
    assert ask(table, 1, 101.0, is_held=is_held) == 0
    assert ask(table, 2, 102.0) == WAIT_S + 28.0


def test_a_new_leader_makes_other_tasks_wait_out_its_predecessors_extensions():
    """Also after it has renewed one of them without an extension."""
    table = SingletonLeaseTable(0.0)
    table.extend_earlier_leases(30.0)
    assert ask(table, 2, 0.0) == WAIT_S + 30.0
    assert ask(table, 1, 0.0, is_held=True) == ask(table, 1, 0.0) == 0
    assert ask(table, 2, 0.0) == WAIT_S + 30.0


def test_another_task_gets_the_lease_only_once_it_has_expired():
    """From then on, the former holder's node cannot release it."""
    table = SingletonLeaseTable(0.0)
    assert ask(table, 1, 100.0) == 0
    assert ask(table, 2, 99.5 + WAIT_S) == 0.5
    assert ask(table, 1, 99.5 + WAIT_S) == 0
    expired_s = 99.5 + 2 * WAIT_S
    assert ask(table, 2, expired_s) == 0
    table.handle_request(node_id(1), GrantRequest(8, True, ()), expired_s)
    assert ask(table, 3, expired_s) == WAIT_S


def test_a_node_can_release_one_slots_lease_and_keep_its_others():
    """Each is free at once, and the others stay taken."""
    table = SingletonLeaseTable(0.0)
    mine, theirs = (tuple(GrantClaim(task_id(n + i), a_slot(i)) for i in (1, 2)) for n in (0, 2))
    for claims, waits_s in ((mine, [WAIT_S, WAIT_S]), (mine[1:], [0, WAIT_S]), ((), [0, 0])):
        table.handle_request(node_id(1), GrantRequest(1, True, claims), 100.0)
        reply = table.handle_request(node_id(2), GrantRequest(1, True, theirs), 100.0)
        assert [grant.wait_s for grant in reply.grants] == waits_s
