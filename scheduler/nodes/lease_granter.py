"""Serves nodes' requests for singleton leases, after confirming leadership with etcd.

A leader may have been deposed without knowing it yet. So it checks the store after a request
arrives, and responds only if its leader key is still there. Then no other leader existed when the
node sent the request, which is when the node starts counting the lease.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

from dray.clock import Clock
from dray.cluster.node_messages import GrantReply, GrantRequest
from dray.cluster.upgrades import LEASE_EXTENSION_S
from dray.errors import DrayError, Unavailable
from dray.names import NodeId
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.core.singleton_leases import SingletonLeaseTable
from dray.scheduler.store.interface import Committed, Compare, Store, Txn
from dray.scheduler.store.mirror import StoreCache

__all__ = ["SingletonLeaseGranter"]

LEADER_CHECK_TIMEOUT_S: Final = 2.0  # a slow store stops no singleton; nodes retry by then
BATCH_WINDOW_S: Final = 0.05  # requests in this window share one leadership check


class _ReplySink(Protocol):
    """The stream to the node that sent a request."""

    def put(self, message: GrantReply) -> None: ...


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

    async def run(self, store: Store, fence: Compare, mirror: StoreCache | None = None) -> None:
        """Answer requests until cancelled.

        Args:
            store: The store.
            fence: Holds while this scheduler leads.
            mirror: Shows whether an upgrade extends the leases; None: none does.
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
            if await self._confirm_leadership(store, fence):
                extension_s = _read_extension_s(mirror)
                for node_id, (link, request, at_s) in requests.items():
                    reply = self._leases.handle_request(node_id, request, at_s, extension_s)
                    if any(not grant.wait_s for grant in reply.grants):
                        self._observations.record_lease_granted(node_id, at_s + extension_s)
                    link.put(reply)
            await self._clock.sleep(BATCH_WINDOW_S)

    async def _confirm_leadership(self, store: Store, fence: Compare) -> bool:
        """Return whether this scheduler certainly led when this was called."""
        try:
            async with asyncio.timeout(LEADER_CHECK_TIMEOUT_S):
                response = await store.commit(Txn((fence,), (), is_safe_to_retry=True))
        except (DrayError, TimeoutError):
            return False
        return isinstance(response, Committed)


def _may_have_extended_leases(mirror: StoreCache) -> bool:
    try:
        upgrade = mirror.snapshot.upgrade
    except Unavailable:
        return True
    return upgrade is not None and upgrade.has_extended_leases


def _read_extension_s(mirror: StoreCache | None) -> float:
    try:
        upgrade = mirror.snapshot.upgrade if mirror else None
    except Unavailable:  # it is resyncing
        return 0.0
    return LEASE_EXTENSION_S if upgrade is not None and upgrade.extends_leases else 0.0
