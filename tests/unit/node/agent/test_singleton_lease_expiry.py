"""A node counts a singleton's lease from its own request, and never shortens it."""

from __future__ import annotations

from dray.cluster.node_messages import GRANT_S, Grant, GrantReply
from dray.node.agent.core.leases import PENDING_REQUESTS_MAX, LeaseClaim, LeaseTable
from tests.support.builders import a_slot, task_id

TASK, SLOT = task_id(1), a_slot()


def renew(table, now_s, *grants, extension_s=0.0):
    """Send a request and apply the reply; return the task's claim."""
    request = table.build_request(now_s, is_complete=True)
    table.apply_reply(GrantReply(request.sequence, grants, extension_s))
    return table.claims[TASK]


def test_a_lease_is_claimed_as_held_only_until_it_expires():
    """A new leader grants a held lease at once. Claiming it again changes nothing."""
    table = LeaseTable()
    table.add_claim(TASK, SLOT, until_s=50.0)
    table.add_claim(TASK, SLOT)
    table.add_claim(task_id(2), a_slot(2))
    for now_s, held in ((0.0, [True, False]), (49.5, [True, False]), (50.0, [False, False])):
        request = table.build_request(now_s, is_complete=False)
        assert request.is_complete is False
        assert [claim.is_held for claim in request.claims] == held


def test_a_wait_reply_grants_no_lease_and_renewals_keep_an_extension():
    """A grant for a task that is over does not hide the others."""
    table = LeaseTable()
    table.add_claim(TASK, SLOT)
    table.drop_claims([task_id(2)])
    assert renew(table, 100.0) == LeaseClaim(SLOT) == LeaseClaim(SLOT, 0.0, 0.0)
    assert renew(table, 100.0, Grant(TASK, 4.0)) == LeaseClaim(SLOT, 0.0, 104.0)
    extended = LeaseClaim(SLOT, 105.0 + GRANT_S + 30.0)
    assert renew(table, 105.0, Grant(task_id(2)), Grant(TASK), extension_s=30.0) == extended
    assert renew(table, 106.0, Grant(TASK)) == extended


def test_a_reply_to_a_request_beyond_the_pending_limit_is_ignored():
    """A long partition must not fill the memory."""
    table = LeaseTable()
    table.add_claim(TASK, SLOT)
    requests = [table.build_request(n, is_complete=True) for n in range(PENDING_REQUESTS_MAX + 1)]
    table.apply_reply(GrantReply(requests[0].sequence, (Grant(TASK),)))
    assert not table.claims[TASK].expires_at_s
    table.apply_reply(GrantReply(requests[1].sequence, (Grant(TASK),)))
    assert table.claims[TASK].expires_at_s == 1 + GRANT_S
