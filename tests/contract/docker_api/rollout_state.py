"""Stores a rollout's state as a leader would."""

from __future__ import annotations

from dray.model import ServiceKey, ServiceRevision
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.interface import Put
from dray.views import RolloutState
from tests.contract.client.rig import Cluster


async def write_rollout(made: Cluster, state: RolloutState, old: int, new: int) -> None:
    """Store the leader's verdict on a rollout of shop/web."""
    key = ServiceKey("shop", "web")
    verdict = RolloutVerdict(key, state, ServiceRevision(old), ServiceRevision(new))
    await made.write(Put(keys.rollout_key(key), encode(verdict)))
