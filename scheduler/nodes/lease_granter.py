"""Serves nodes' requests for singleton leases: on the leader, or on any manager if that is late.

A leader may have been deposed without knowing it yet. So it checks the store after a request
arrives, and responds only if its leader key is still there. Then no other leader existed when the
node sent the request, which is when the node starts counting the lease. Before it grants a first
lease, it also reads those that other managers have renewed. A sole manager
knows both without etcd (`leader/election/sole_lease.py`).

On a starved host a leader can keep its term and still fail to respond within a lease. A node then
asks the other managers. Such a *deputy* stores each renewal under a key that outlasts it. No task
runs twice, because:

1. The leader grants no lease to another task of the slot while such a key exists.
2. The key is written only under a leader that checks these keys, or while none leads. A later one
   starts no singleton for as long as the key lasts. A sole manager checks once (`sole_lease.py`).
3. A node accepts a renewal only while it still holds the lease, so a late one revives nothing.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from dray.clock import Clock
from dray.cluster.node_messages import Grant, GrantClaim, GrantReply, GrantRequest
from dray.cluster.upgrade_rules import LEASE_EXTENSION_S
from dray.daemon.tasks import wait_for_first
from dray.errors import DrayError, Unavailable
from dray.model import SlotKey, StoreRevision
from dray.names import NodeId
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.core.singleton_leases import SingletonLeaseTable
from dray.scheduler.planning.reconcile.inputs.planning_context import SINGLETON_FAILOVER_WAIT_S
from dray.scheduler.store.core.keys import DEPUTY_LEASES_PREFIX, LEADER_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Store, Txn
from dray.scheduler.store.mirror import StoreCache

LEADER_CHECK_TIMEOUT_S: Final = 2.5  # a slow store stops no singleton; nodes retry by then
SECOND_CHECK_DELAY_S: Final = 0.5  # the store's client gives up its first attempt then
BATCH_WINDOW_S: Final = 0.05  # requests in this window share one leadership check


class _ReplySink(Protocol):
    """The stream to the node that sent a request."""

    def put(self, message: GrantReply) -> None: ...


class _SingleReply:
    """Receives the reply to a request that came without a stream."""

    def __init__(self) -> None:
        self.messages: asyncio.Queue[GrantReply] = asyncio.Queue(1)

    def put(self, message: GrantReply) -> None:
        self.messages.put_nowait(message)


class SingletonLeaseGranter:
    """The singleton leases of one leader term, and the pending requests for them."""

    def __init__(self, observations: Observations, started_s: float, clock: Clock) -> None:
        """Begin a term."""
        self._observations = observations
        self._leases = SingletonLeaseTable(started_s)
        self._clock = clock
        self._requests: dict[NodeId, tuple[_ReplySink, GrantRequest, float]] = {}
        self._has_requests = asyncio.Event()

    def enqueue_request(self, node_id: NodeId, link: _ReplySink, request: GrantRequest) -> None:
        """Queue a node's request, replacing a pending one."""
        self._requests[node_id] = (link, request, self._clock.monotonic_s())
        self._has_requests.set()

    async def renew_held(self, node_id: NodeId, claims: Iterable[GrantClaim]) -> GrantReply:
        """Renew the leases that a node without a stream still holds; release none.

        Raises:
            Unavailable: This scheduler could not confirm that it leads.
        """
        sink, held = _SingleReply(), tuple(claim for claim in claims if claim.is_held)
        self.enqueue_request(node_id, sink, GrantRequest(0, is_complete=False, claims=held))
        try:
            async with asyncio.timeout(2 * LEADER_CHECK_TIMEOUT_S):  # one may be under way
                return await sink.messages.get()
        except TimeoutError:
            raise Unavailable("etcd has not confirmed that this scheduler leads") from None

    async def run(
        self,
        store: Store,
        fence: Compare,
        mirror: StoreCache | None = None,
        has_sole_lease: Callable[[], bool] = bool,
    ) -> None:
        """Answer requests until cancelled.

        Args:
            mirror: Shows whether an upgrade extends the leases; None: none does.
            has_sole_lease: Returns whether it is certain that no other scheduler grants leases.
        """
        if mirror is not None:
            await mirror.wait_revision(fence.revision)  # all writes of earlier leaders
            if _may_have_extended_leases(mirror):
                self._leases.extend_earlier_leases(LEASE_EXTENSION_S)
                self._observations.earlier_lease_extension_s = LEASE_EXTENSION_S
        while True:
            await self._has_requests.wait()
            self._has_requests.clear()
            requests, self._requests = self._requests, {}
            claims = (claim for _, request, _ in requests.values() for claim in request.claims)
            others: list[GrantClaim] | None = []
            if not (is_leading := has_sole_lease()):
                is_leading, others = await asyncio.gather(
                    self._confirm_leadership(store, fence),
                    _read_deputy_leases(store, is_needed=not all(c.is_held for c in claims)),
                )
            if is_leading:
                extension_s = _read_extension_s(mirror)
                for node_id, (link, request, at_s) in requests.items():
                    reply = self._leases.handle_request(node_id, request, at_s, extension_s, others)
                    if any(not grant.wait_s for grant in reply.grants):
                        self._observations.record_lease_granted(node_id, at_s + extension_s)
                    link.put(reply)
            await self._clock.sleep(BATCH_WINDOW_S)

    async def _confirm_leadership(self, store: Store, fence: Compare) -> bool:
        """Return whether this scheduler certainly led when this was called.

        The transaction soon leaves a hung server for the next, and so never hears from servers that
        are all slow. The read waits for those.
        """

        async def compare_key() -> bool:
            response = await store.commit(Txn((fence,), (), is_safe_to_retry=True))
            return isinstance(response, Committed)

        async def read_key() -> bool:
            await self._clock.sleep(SECOND_CHECK_DELAY_S)
            item = (await store.get(fence.key)).item
            return item is not None and item.create_revision == fence.revision

        try:
            async with asyncio.timeout(LEADER_CHECK_TIMEOUT_S):
                return all((await wait_for_first(compare_key(), read_key())).values())
        except DrayError, TimeoutError:  # in doubt, no lease is granted
            return False


async def _read_deputy_leases(store: Store, *, is_needed: bool) -> list[GrantClaim] | None:
    """Return the leases that other managers have renewed; None: they are unknown."""
    try:
        async with asyncio.timeout(LEADER_CHECK_TIMEOUT_S):
            return await list_deputy_leases(store) if is_needed else None
    except DrayError, TimeoutError:  # the caller handles unknown leases
        return None


def _may_have_extended_leases(mirror: StoreCache) -> bool:
    try:
        upgrade = mirror.snapshot.upgrade
    except Unavailable:  # the mirror resyncs; assume the longer leases
        return True
    return upgrade is not None and upgrade.has_extended_leases


def _read_extension_s(mirror: StoreCache | None) -> float:
    try:
        upgrade = mirror.snapshot.upgrade if mirror else None
    except Unavailable:  # it is resyncing
        return 0.0
    return LEASE_EXTENSION_S if upgrade is not None and upgrade.extends_leases else 0.0


async def renew_as_deputy(
    store: Store, snapshot: Snapshot, node_id: NodeId, claims: Iterable[GrantClaim]
) -> GrantReply:
    """Renew the leases that a node holds for tasks that are still assigned to it.

    Raises:
        DrayError: None was renewed.
    """
    leader, assignment = snapshot.leader, snapshot.assignments.get(node_id)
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
