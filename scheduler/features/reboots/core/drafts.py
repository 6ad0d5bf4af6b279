"""Turns a step of a rolling reboot into one write, with the drain or the rebalancing it starts."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.model import StoreRevision
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.features.cluster.core.nodes import NodeChange, update_node
from dray.scheduler.features.rebalancing.core import RebalancingChange, update_rebalancing
from dray.scheduler.features.reboots.core.machine import RebootStep
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import REBOOT_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import RebalanceGoal, UpdateRebootResponse

_MOVES_MAX: Final = 10_000  # every task may have moved


def draft_step(
    snapshot: Snapshot,
    step: RebootStep,
    call: WriteContext,
    observed: ObservedState | None = None,
) -> Draft:
    """Return the write of a step; only the leader has `observed`."""
    call = replace(call, if_revision=None)
    draft = Draft((), (), snapshot, UpdateRebootResponse())
    if step.availability and step.availability[0] in snapshot.nodes:
        node_id, availability = step.availability
        draft = update_node(
            snapshot, node_id, NodeChange(availability=availability), call, observed
        )
    elif step.starts_rebalancing:
        change = RebalancingChange(None, RebalanceGoal.EVEN, _MOVES_MAX, avoids_pauses=True)
        draft = update_rebalancing(snapshot, change, call)
    revision = snapshot.mod_revisions.get(REBOOT_KEY, StoreRevision(0))
    return replace(
        draft,
        compares=(*draft.compares, Compare(REBOOT_KEY, CompareField.MOD_REVISION, revision)),
        operations=(*draft.operations, Put(REBOOT_KEY, encode(step.reboot))),
        snapshot_after=replace(draft.snapshot_after, reboot=step.reboot),
    )
