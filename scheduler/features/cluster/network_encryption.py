"""Advances changes of the network's encryption, and starts the periodic rotation of its keys."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.clock import sleep_in_step
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.model import NO_KEY, EncryptionPhase, EventKind, EventLevel, NetworkEncryption
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.nodes.core.encryption import (
    ConnectedNode,
    advance_change,
    list_encrypted_networks,
)
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, Put

POLL_INTERVAL_S: Final = 1.0
STABLE_POLL_INTERVAL_S: Final = 600.0  # for the rotation, since a poll visits all nodes


async def run_encryption_changes(
    environment: SchedulerEnvironment, observations: Observations, fence: Compare
) -> None:
    """Poll until cancelled. All progress is stored, so the next leader continues a change."""
    clock, step, since_s = environment.clock, 0, 0.0
    while True:
        await sleep_in_step(clock, POLL_INTERVAL_S)
        with log_failure(environment.log, "encryption state not checked", DrayError):
            snapshot = environment.mirror.snapshot
            if (state := snapshot.cluster.encryption) is None:
                continue
            if state.step != step:
                step, since_s = state.step, clock.monotonic_s()
            waited_s = clock.monotonic_s() - since_s
            if state.phase is EncryptionPhase.STABLE:
                if waited_s < STABLE_POLL_INTERVAL_S:
                    continue
                since_s = clock.monotonic_s()
            nodes, now_unix_s = _list_nodes(snapshot, observations), clock.unix_s()
            after = advance_change(
                state, nodes, list_encrypted_networks(snapshot), now_unix_s, waited_s
            )
            if after != state:
                put = Put(CLUSTER_KEY, encode(replace(snapshot.cluster, encryption=after)))
                events = _list_events(after) if after.phase is EncryptionPhase.STABLE else ()
                await commit_with_events(
                    environment.store, snapshot, fence, now_unix_s, (put,), events
                )


def _list_nodes(snapshot: Snapshot, observations: Observations) -> dict[str, ConnectedNode | None]:
    return {
        record.name: ConnectedNode(observations.get_encryption_report(node_id))
        if observations.is_connected(node_id)
        else None
        for node_id, record in snapshot.nodes.items()
    }


def _list_events(ended: NetworkEncryption) -> tuple[EventDraft, ...]:
    level, reason = EventLevel.INFO, "encryption changed"
    message = f"container traffic is encrypted with key {ended.key_number}"
    if ended.plain_zones:
        message += f", except inside {', '.join(ended.plain_zones)}"
    if ended.failure:
        level, reason, message = EventLevel.WARNING, "encryption change failed", ended.failure
    elif ended.key_number == NO_KEY:
        level, message = EventLevel.WARNING, "container traffic is no longer encrypted"
    return (EventDraft(EventKind.CLUSTER, level, "network", message, reason),)
