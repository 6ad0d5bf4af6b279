"""Drafts the write that starts, stops or configures rebalancing, and describes its last run."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Final

from dray.errors import InvalidRequest
from dray.model import StoreRevision
from dray.names import RequestId
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import REBALANCING_SETTINGS_KEY
from dray.scheduler.store.core.records import (
    MovesRecord,
    MovesRun,
    RebalanceOrder,
    RebalancingRecord,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import (
    PlannedAction,
    PlannedActionKind,
    RebalanceGoal,
    RebalanceRun,
    RebalanceSettings,
    UpdateRebalancingResponse,
)

_MINUTES_PER_DAY: Final = 1_440


@dataclass(frozen=True, slots=True)
class RebalancingChange:
    """A requested change to rebalancing; None fields stay as they are.

    Attributes:
        settings: The automatic rebalancing settings.
        start_goal: The goal of a run to start.
        moves_max: The maximum number of moves in that run.
        stop: Start no further moves.
        avoids_pauses: See `RebalanceOrder`.
    """

    settings: RebalanceSettings | None = None
    start_goal: RebalanceGoal | None = None
    moves_max: int = 0
    stop: bool = False
    avoids_pauses: bool = False


def update_rebalancing(snapshot: Snapshot, change: RebalancingChange, call: WriteContext) -> Draft:
    """Start or stop a rebalancing run, or change the automatic rebalancing settings.

    Raises:
        InvalidRequest: A time of day is none, or moves cannot start and stop at once.
        RevisionConflict: The settings have another revision than `call.if_revision`.
    """
    if change.start_goal is not None and change.stop:
        raise InvalidRequest("moves cannot start and stop at once", context={"field": "stop"})
    settings = change.settings
    if settings is not None and not all(
        0 <= minute < _MINUTES_PER_DAY for minute in (settings.from_minute, settings.until_minute)
    ):
        raise InvalidRequest(
            f"a minute of the day is from 0 to {_MINUTES_PER_DAY - 1}",
            context={"field": "settings"},
        )
    revision = snapshot.mod_revisions.get(REBALANCING_SETTINGS_KEY, StoreRevision(0))
    check_revision("the rebalancing configuration", call.if_revision, revision)
    record = snapshot.rebalancing or RebalancingRecord()
    after = dataclasses.replace(record, settings=settings or record.settings)
    if change.start_goal is not None:
        order = RebalanceOrder(
            call.request_id, change.start_goal, change.moves_max, call.user, change.avoids_pauses
        )
        after = dataclasses.replace(after, order=order)
    if change.stop:
        after = dataclasses.replace(after, stopped=_latest_run_id(snapshot, record))
    unchanged = Compare(REBALANCING_SETTINGS_KEY, CompareField.MOD_REVISION, revision)
    return Draft(
        (unchanged,),
        () if after == record else (Put(REBALANCING_SETTINGS_KEY, encode(after)),),
        dataclasses.replace(snapshot, rebalancing=after),
        UpdateRebalancingResponse(
            settings=after.settings, run_id=None if change.start_goal is None else call.request_id
        ),
    )


def _latest_run_id(snapshot: Snapshot, record: RebalancingRecord) -> RequestId | None:
    """Return the id of the latest run, even if the leader has not started it yet; or None."""
    moves = snapshot.moves or MovesRecord()
    if record.order is not None and record.order.run_id != moves.order_id:
        return record.order.run_id
    return moves.run.run_id if moves.run is not None else None


def describe_rebalance_run(snapshot: Snapshot, run: MovesRun) -> RebalanceRun:
    """Return a run as users see it."""
    names = {node_id: record.name for node_id, record in snapshot.nodes.items()}
    moves = tuple(
        PlannedAction(
            PlannedActionKind.MOVE,
            move.slot,
            names.get(move.from_node, ""),
            names.get(move.to_node, ""),
            "its replacement is not running" if move.is_given_up else "",
        )
        for move in run.moves
    )
    return RebalanceRun(
        run.run_id,
        run.goal,
        run.reason,
        run.by,
        run.started_unix_s,
        run.ended_unix_s,
        run.moved,
        run.failed,
        moves,
    )
