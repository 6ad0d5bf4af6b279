"""Finds a task that runs on a node which its service's placement rules no longer allow."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.model import JOB_KINDS, ServiceKey, ServiceRecord
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement.eligibility import ineligibility_reason
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.reconcile.data.users import list_all_data_mounts, strip_slot_suffix
from dray.scheduler.state.core.cluster import ClusterState
from dray.views import SlotState

_LASTING_REASONS: Final = (
    reasons.AnonymousVolumeStays,
    reasons.LayerDatabaseStays,
    reasons.VolumeCannotMove,
)
_PINNED_TEXT: Final = (
    "its data keeps it there; move that with `dray volume move`, or allow the node"
)


@dataclass(frozen=True, slots=True)
class Misplacement:
    """What is wrong with a task's node; `is_final`: the task stays there until a user acts."""

    text: str
    is_final: bool


def find_misplacement(state: ClusterState, record: ServiceRecord) -> Misplacement | None:
    """Return the first misplaced task of a service; a job's task may finish where it is."""
    memory, key = state.leader_state, ServiceKey(record.project, record.spec.name)
    if memory is None or record.spec.mode.kind in JOB_KINDS:
        return None
    for item in state.task_index.tasks_of_service(key):
        node, seen = state.snapshot.nodes.get(item.node_id), memory.observed.nodes.get(item.node_id)
        if item.task.stop or node is None or seen is None or seen.info is None:
            continue
        rule = ineligibility_reason(record.spec, node, seen.info)
        if not rule or state.task_view(item).state is not SlotState.RUNNING:
            continue
        text = f"node {node.name} {rule}"
        notes = memory.planning_notes.get(f"{key.project}/{key.service}", ())
        lasting = next((note for note in notes if isinstance(note, _LASTING_REASONS)), None)
        if (
            reason := lasting
            or memory.pending_reasons.get(item.task.slot)
            or next(iter(notes), None)
        ):
            return Misplacement(f"{text}; {describe(reason)}", lasting is not None)
        if _is_pinned(state, record, item):
            return Misplacement(f"{text}; {_PINNED_TEXT}", is_final=True)
        return Misplacement(text, is_final=False)
    return None


def _is_pinned(state: ClusterState, record: ServiceRecord, item: AssignedTask) -> bool:
    """Return whether a task mounts data that is pinned to its node."""
    mounts = list_all_data_mounts(state.snapshot, record)
    return any(
        mount.is_named(strip_slot_suffix(key.volume), [item.task.slot.slot])
        for key, pin in state.snapshot.volume_pins.items()
        if key.project == record.project and pin.node_id == item.node_id
        for mount in mounts
    )
