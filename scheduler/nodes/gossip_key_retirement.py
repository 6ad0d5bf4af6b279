"""Retires old gossip keys after a rotation, locking out hosts that have only those.

A key is rotated by `dray node rotate-key`, or when a node is removed. Old keys are deleted once
every node is either connected, and so has the new keyring, or down, and gets it when it reconnects.
Any other node keeps the old keys in use: without them its peers would take it for dead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DrayError, Unavailable
from dray.model import NodeCondition
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import GOSSIP_KEYRING_KEY
from dray.scheduler.store.core.records import KeyringRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Store, Txn

RETIREMENT_DELAY_S: Final = (
    10.0  # the keyring must be unchanged, and nodes connected, for this long
)
_POLL_INTERVAL_S: Final = 1.0


async def retire_gossip_keys(
    store: Store,
    snapshot_now: Callable[[], Snapshot],
    streams: NodeStreams,
    clock: Clock,
    log: Logger,
) -> None:
    """Delete replaced keys when no node needs them any more, until cancelled."""
    ring: object = None
    since_s = 0.0
    while True:
        await sleep_in_step(clock, _POLL_INTERVAL_S)
        try:
            snapshot = snapshot_now()
        except Unavailable:  # the mirror is resyncing
            continue
        if len(snapshot.keyring) < 2:
            continue
        if snapshot.keyring != ring or not _are_all_connected_or_down(snapshot, streams):
            ring, since_s = snapshot.keyring, clock.monotonic_s()
        elif clock.monotonic_s() - since_s >= RETIREMENT_DELAY_S:
            try:
                await _delete_old_keys(store, snapshot, log)
            except DrayError as error:
                log.warning("replaced gossip keys stay in use", error=str(error))


def _are_all_connected_or_down(snapshot: Snapshot, streams: NodeStreams) -> bool:
    """Return whether each node has a stream, or is down."""
    missing = snapshot.nodes.keys() - set(streams.connected_nodes())
    if not missing:
        return True
    observed = streams.observations.observed().nodes
    return all(
        node_id in observed and observed[node_id].condition is NodeCondition.DOWN
        for node_id in missing
    )


async def _delete_old_keys(store: Store, snapshot: Snapshot, log: Logger) -> None:
    kept = tuple(key for key in snapshot.keyring if key.primary)
    compare = Compare(
        GOSSIP_KEYRING_KEY, CompareField.MOD_REVISION, snapshot.mod_revisions[GOSSIP_KEYRING_KEY]
    )
    put = Put(GOSSIP_KEYRING_KEY, encode(KeyringRecord(kept)))
    if isinstance(await store.commit(Txn((compare,), (put,), is_safe_to_retry=True)), Committed):
        log.info("replaced gossip keys deleted", count=len(snapshot.keyring) - len(kept))
