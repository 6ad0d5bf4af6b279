"""Tells the nodes where their cluster goes when it gets certificates (`dray secure`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dray.addresses import parse_host_port
from dray.clock import Clock, sleep_in_step
from dray.errors import DrayError, Unavailable
from dray.log import Logger
from dray.names import NodeId
from dray.node_messages import Rejoin
from dray.scheduler.nodes.roles import scheduler_hosts
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.store.core.keys import MOVING
from dray.scheduler.store.core.records import MoveRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Store, Txn

__all__ = ["tell_move"]

_LOOK_S: Final = 0.5


async def tell_move(
    store: Store,
    snapshot_now: Callable[[], Snapshot],
    streams: NodeStreams,
    clock: Clock,
    log: Logger,
) -> None:
    """Tell all nodes with a stream, then delete the record: whoever wrote it waits for that."""
    has: dict[NodeId, str] = {}  # the token that each was told: every message starts a `dray join`
    while True:
        await sleep_in_step(clock, _LOOK_S)
        try:
            snapshot = snapshot_now()
            if (move := snapshot.moving) is None:
                continue
            waiting = [each for each in streams.connected() if has.get(each) != move.token]
            told = [each for each in waiting if _tell(snapshot, move, streams, each)]
            has |= dict.fromkeys(told, move.token)
            log.info("nodes told where the cluster goes", address=move.scheduler, count=len(told))
            await clock.sleep(_LOOK_S)  # for what is on its way to them
            revision = snapshot.mod_revisions[MOVING]
            compare = Compare(MOVING, CompareField.MOD_REVISION, revision)
            await store.commit(Txn((compare,), (Delete(MOVING),)))
        except Unavailable:  # the store is being listed again
            continue
        except DrayError as error:
            log.warning("nodes are told again where the cluster goes", error=str(error))


def _tell(snapshot: Snapshot, move: MoveRecord, streams: NodeStreams, node_id: NodeId) -> bool:
    """Tell one node, unless it is where the cluster goes; return whether it was there."""
    info, goal = streams.observations.info(node_id), parse_host_port(move.scheduler)
    if info is None or info.advertise_address == goal.host:
        return False
    record = snapshot.nodes.get(node_id)
    own = {info.advertise_address, record.name if record is not None else ""}
    # The stored role outlasts a scheduler that is restarting just now.
    has_role = record is not None and record.is_manager
    is_manager = has_role or not own.isdisjoint(scheduler_hosts(snapshot))
    token = move.manager_token if is_manager else move.token
    return streams.rejoin(node_id, Rejoin(goal, token, is_manager))
