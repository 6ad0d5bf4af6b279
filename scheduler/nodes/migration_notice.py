"""Sends nodes the new scheduler address and a join token during migration (`dray secure`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dray.addresses import parse_host_port
from dray.clock import Clock, sleep_in_step
from dray.cluster.node_messages import Rejoin
from dray.daemon.log import Logger
from dray.errors import DrayError, Unavailable
from dray.names import NodeId
from dray.scheduler.nodes.roles import scheduler_hosts
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.store.core.keys import MIGRATION_TARGET_KEY
from dray.scheduler.store.core.records import MoveRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Store, Txn

_POLL_INTERVAL_S: Final = 0.5


async def announce_migration(
    store: Store,
    snapshot_now: Callable[[], Snapshot],
    streams: NodeStreams,
    clock: Clock,
    log: Logger,
) -> None:
    """Notify all connected nodes, then delete the migration record, which its writer waits for."""
    sent_tokens: dict[NodeId, str] = {}  # notify once, since each message starts a `dray join`
    while True:
        await sleep_in_step(clock, _POLL_INTERVAL_S)
        try:
            snapshot = snapshot_now()
            if (move := snapshot.moving) is None:
                continue
            waiting = [
                node_id
                for node_id in streams.connected_nodes()
                if sent_tokens.get(node_id) != move.token
            ]
            notified = [
                node_id for node_id in waiting if _send_rejoin(snapshot, move, streams, node_id)
            ]
            sent_tokens |= dict.fromkeys(notified, move.token)
            log.info("nodes notified of the migration", address=move.scheduler, count=len(notified))
            await clock.sleep(_POLL_INTERVAL_S)  # let messages in flight arrive
            revision = snapshot.mod_revisions[MIGRATION_TARGET_KEY]
            compare = Compare(MIGRATION_TARGET_KEY, CompareField.MOD_REVISION, revision)
            await store.commit(Txn((compare,), (Delete(MIGRATION_TARGET_KEY),)))
        except Unavailable:  # the mirror is resyncing
            continue
        except DrayError as error:
            log.warning("cannot notify nodes of the migration; retrying", error=str(error))


def _send_rejoin(
    snapshot: Snapshot, move: MoveRecord, streams: NodeStreams, node_id: NodeId
) -> bool:
    """Ask a node to rejoin, unless it is the destination; return whether the message was queued."""
    info, destination = streams.observations.node_info(node_id), parse_host_port(move.scheduler)
    if info is None or info.advertise_address == destination.host:
        return False
    record = snapshot.nodes.get(node_id)
    identifiers = {info.advertise_address, record.name if record is not None else ""}
    # The stored role outlasts a scheduler that is restarting just now.
    has_role = record is not None and record.is_manager
    is_manager = has_role or not identifiers.isdisjoint(scheduler_hosts(snapshot))
    token = move.manager_token if is_manager else move.token
    return streams.send_rejoin(node_id, Rejoin(destination, token, is_manager))
