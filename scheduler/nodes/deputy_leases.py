"""Lets any manager renew singleton leases for a leader that is too slow, or not yet elected.

On a starved host a leader can keep its term and still fail to respond within a lease. A node then
asks the other managers. Such a *deputy* stores each renewal under a key that outlasts it. No task
runs twice, because:

1. The leader grants no lease to another task of the slot while such a key exists.
2. The key is written only under a leader that checks these keys, or while none leads. A later one
   starts no singleton for as long as the key lasts. A sole manager checks once (`sole_lease.py`).
3. A node accepts a renewal only while it still holds the lease, so a late one revives nothing.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable

from dray.cluster.node_messages import Grant, GrantClaim, GrantReply
from dray.errors import Unavailable
from dray.model import SlotKey, StoreRevision
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.planning_context import SINGLETON_FAILOVER_WAIT_S
from dray.scheduler.store.core.keys import DEPUTY_LEASES_PREFIX, LEADER_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Store, Txn

__all__ = ["list_deputy_leases", "renew_as_deputy"]


async def renew_as_deputy(
    store: Store, snapshot: Snapshot, node_id: NodeId, claims: Iterable[GrantClaim]
) -> GrantReply:
    """Renew the leases that a node holds for tasks that are still assigned to it.

    Raises:
        DrayError: None was renewed.
    """
    leader, assignment = snapshot.leader, snapshot.assignments.get(node_id)
    if leader is not None and not leader.record.checks_deputy_leases:
        raise Unavailable("the leader is of an older release, and alone renews leases")
    if leader is not None and leader.record.sole_lease:
        raise Unavailable("the leader is the sole manager, and alone renews leases")
    tasks = assignment.tasks if assignment else ()
    assigned = {(task.slot, task.task_id) for task in tasks if not task.stop}
    held = [claim for claim in claims if claim.is_held and (claim.slot, claim.task_id) in assigned]
    if not held:
        raise Unavailable("these tasks are no longer assigned to the node")
    rows = [(c.slot.project, c.slot.service, c.slot.slot, c.task_id) for c in held]
    lease = await store.grant_lease(math.ceil(SINGLETON_FAILOVER_WAIT_S))
    revision = leader.mod_revision if leader else StoreRevision(0)
    put = Put(f"{DEPUTY_LEASES_PREFIX}{lease}", json.dumps(rows).encode(), lease)
    is_same_leader = Compare(LEADER_KEY, CompareField.MOD_REVISION, revision)
    txn = Txn((is_same_leader,), (put,), is_safe_to_retry=True)
    if not isinstance(await store.commit(txn), Committed):
        raise Unavailable("the leader has changed")
    return GrantReply(0, tuple(Grant(claim.task_id) for claim in held))


async def list_deputy_leases(store: Store) -> list[GrantClaim]:
    """Return the leases of deputies that may not have expired.

    Raises:
        DrayError: The store cannot be read.
    """
    return [
        GrantClaim(task_id, SlotKey(project, service, slot), is_held=True)
        for item in (await store.list(DEPUTY_LEASES_PREFIX)).items
        for project, service, slot, task_id in json.loads(item.value)
    ]
