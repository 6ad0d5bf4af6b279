"""The singletons of a simulated node, and the guard that ends them without its daemon.

What is decided is the product's own (`LeaseTable`). The node's clock runs a little too fast or too
slow, and begins again with each boot; the guard looks now and then, and is a little late.
"""

from __future__ import annotations

import random
from collections.abc import Collection

from dray.cluster.node_messages import GrantReply, GrantRequest
from dray.model import SlotKey
from dray.names import TaskId
from dray.node.agent.core.leases import LeaseTable

__all__ = ["GUARD_LATE_S", "SINGLETON", "SimSingletons"]

SINGLETON = "one"  # the name of the service that is one
START_LEFT_S = 4.0
GUARD_LATE_S = 0.5
RATES = (0.97, 1.0, 1.03)  # a clock that is off by 3 % would be noticed within a minute


class SimSingletons:
    """What a node knows of its grants, and what its guard does."""

    def __init__(self, rng: random.Random) -> None:
        """Describe a machine that is off."""
        self._rng = rng
        self._rate = rng.choice(RATES)
        self._booted_s = 0.0
        self._until_s: dict[TaskId, float] = {}  # the guard's file
        self._grants = LeaseTable()

    def boot(self, now_s: float) -> None:
        """Start the machine, of which nothing runs yet."""
        self._booted_s = now_s - self._rng.uniform(1.0, 100.0)
        self._until_s = {}

    def start_daemon(self, running: Collection[tuple[TaskId, SlotKey]]) -> None:
        """Start the daemon, which adopts what runs."""
        self._grants = LeaseTable()
        for task_id, slot in running:
            self._grants.add_claim(task_id, slot, self._until_s.get(task_id, 0.0))

    def claim(self, task_id: TaskId, slot: SlotKey) -> None:
        """Ask for a slot from now on."""
        self._grants.add_claim(task_id, slot)

    def may_start(self, task_id: TaskId, now_s: float) -> bool:
        """Return whether a container may start."""
        claim = self._grants.claims.get(task_id)
        return claim is not None and claim.expires_at_s - self._clock_s(now_s) >= START_LEFT_S

    def request(self, alive: Collection[TaskId], now_s: float) -> GrantRequest | None:
        """Return what is asked now, given the tasks that are not over; None: nothing."""
        claims = self._grants.claims
        if not claims:
            return None
        self._grants.drop_claims([each for each in claims if each not in alive])
        return self._grants.build_request(self._clock_s(now_s), is_complete=True)

    def take(self, reply: GrantReply) -> None:
        """Take the leader's reply, and tell the guard."""
        self._grants.apply_reply(reply)
        self._until_s = {key: each.expires_at_s for key, each in self._grants.claims.items()}

    def ends(self, task_id: TaskId, now_s: float) -> bool:
        """Return whether the guard ends a container now."""
        return self._clock_s(now_s) >= self._until_s.get(task_id, 0.0)

    def _clock_s(self, now_s: float) -> float:
        return (now_s - self._booted_s) * self._rate
