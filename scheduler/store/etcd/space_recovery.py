"""Watches for etcd's NOSPACE alarm, and frees space when it is raised.

A full etcd grants no lease, so the cluster may have no leader. Every scheduler runs this loop, and
acts while it leads or nobody does. A defragmentation pauses a server, so it runs only once etcd
rejects writes anyway.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError, PermissionDenied
from dray.scheduler.store.etcd.store import EtcdStore
from dray.utils.backoff import Backoff

POLL_INTERVAL_S: Final = 10.0  # on average; jitter keeps schedulers without a leader apart
# Current values may fill the quota by themselves. Then the alarm returns, and attempts back off.
PAUSE_MIN_S: Final = 30.0
PAUSE_MAX_S: Final = 900.0
_PERMISSION_HINT: Final = (
    "give dray's etcd user the role root, or run `etcdctl defrag --cluster` and "
    "`etcdctl alarm disarm` as etcd's root user"
)


async def run_space_recovery(
    store: EtcdStore,
    is_responsible: Callable[[], bool],
    *,
    clock: Clock,
    rng: random.Random,
    log: Logger,
) -> None:
    """Free space whenever etcd is full, until cancelled.

    Args:
        is_responsible: Returns whether this scheduler leads, or none does.
    """
    pause_s, recurs_before_s = PAUSE_MIN_S, float("-inf")
    while True:
        if is_responsible() and await _is_known_to_be_full(store):
            has_recurred = clock.monotonic_s() < recurs_before_s
            pause_s = Backoff(PAUSE_MIN_S, PAUSE_MAX_S).step_after_s(pause_s if has_recurred else 0)
            await _reclaim_and_log(store, log)
            recurs_before_s = clock.monotonic_s() + pause_s + PAUSE_MAX_S
            await clock.sleep(pause_s)
        await clock.sleep(POLL_INTERVAL_S * rng.uniform(0.5, 1.5))


async def _is_known_to_be_full(store: EtcdStore) -> bool:
    try:
        return await store.is_out_of_space()
    except DrayError:  # the mirror reports an etcd that does not respond
        return False


async def _reclaim_and_log(store: EtcdStore, log: Logger) -> None:
    log.warning("etcd has reached its quota; compacting and defragmenting it")
    try:
        await store.reclaim_space()
    except DrayError as error:
        hint = _PERMISSION_HINT if isinstance(error, PermissionDenied) else "this is retried"
        log.error("cannot free space in etcd", error=error.message, hint=hint)
    else:
        log.info("etcd is defragmented and its alarm is disarmed")
