"""Records the slots whose tasks have left a node although nobody deployed their service.

Only a deployment discards a container's own files. So the node of such a slot keeps the old
container if it has changed files (`node/agent/tasks/replaced_containers.py`), and reports it. It
removes the container when the slot is no longer among those that it is sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from dray.cluster.changed_files import describe_kept_files
from dray.cluster.ingress import PROXY
from dray.cluster.node_messages import ReplacedContainer
from dray.model import GLOBAL_KINDS, EventKind, EventLevel, ServiceRevision, SlotKey, TaskAssignment
from dray.names import NodeId, TaskId, slot_name
from dray.scheduler.planning.reconcile import DeleteVerdict, ObservedState, StoreVerdict
from dray.scheduler.planning.rollout.advance import is_update_paused, target_revision
from dray.scheduler.planning.round.steps import AssignmentStep, RemoveTaskEdit
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.kept_records import ReplacedSlot, ReplacedSlots
from dray.scheduler.store.core.snapshot import Snapshot


def update_replaced_slots(
    snapshot: Snapshot, steps: Iterable[AssignmentStep]
) -> Iterator[StoreVerdict | DeleteVerdict]:
    """Yield the changes of the records, which must be committed no later than the steps."""
    removed: dict[NodeId, set[TaskId]] = {}
    for edit in (edit for step in steps for edit in step.edits):
        if isinstance(edit, RemoveTaskEdit) and edit.node_id in snapshot.nodes:
            removed.setdefault(edit.node_id, set()).add(edit.task_id)
    for node_id in sorted(removed.keys() | snapshot.replaced_slots.keys()):
        stored, task_ids = snapshot.replaced_slots.get(node_id), removed.get(node_id)
        new = {
            task.slot: snapshot.services[task.slot.service_key].revision
            for task in (snapshot.assignments[node_id].tasks if task_ids else ())
            if task_ids and task.task_id in task_ids and _is_still_deployed(snapshot, task)
        }
        current = _list_current(snapshot, node_id)
        if new:
            revisions = {item.slot: item.service_revision for item in current} | new
            slots = tuple(ReplacedSlot(*item) for item in sorted(revisions.items()))
            if (record := ReplacedSlots(node_id, slots)) != stored:
                yield StoreVerdict(record, "a task leaves without a deployment")
        elif stored is not None and next(current, None) is None:
            yield DeleteVerdict(stored, "its services were deployed or removed")


def list_replaced_slots(snapshot: Snapshot, node_id: NodeId) -> tuple[SlotKey, ...]:
    """Return the slots whose replaced containers a node is to keep."""
    return tuple(item.slot for item in _list_current(snapshot, node_id))


def _list_current(snapshot: Snapshot, node_id: NodeId) -> Iterator[ReplacedSlot]:
    stored = snapshot.replaced_slots.get(node_id)
    for item in stored.slots if stored and node_id in snapshot.nodes else ():
        # A service that cannot be read has not been removed.
        is_unknown = bool(snapshot.damaged) and item.slot.service_key not in snapshot.services
        if is_unknown or (_is_wanted(snapshot, item.slot) and not _was_deployed(snapshot, item)):
            yield item


def _is_wanted(snapshot: Snapshot, slot: SlotKey) -> bool:
    """Return whether a slot still exists, and its containers are meant to last."""
    record = snapshot.services.get(slot.service_key)
    if record is None or not record.spec.keeps_containers or slot.service_key == PROXY:
        return False
    mode = record.spec.mode
    return mode.kind in GLOBAL_KINDS or slot.slot <= max(mode.replicas, record.stopped_replicas)


def _is_still_deployed(snapshot: Snapshot, task: TaskAssignment) -> bool:
    """Return whether a task would have run on, but for its node or its volumes."""
    if not _is_wanted(snapshot, task.slot):
        return False
    key = task.slot.service_key
    newest, rollout = snapshot.services[key], snapshot.rollouts.get(key)
    if is_update_paused(newest, rollout):  # tasks of both revisions stay
        return True
    own = snapshot.service_revision(key, task.service_revision)
    target = snapshot.service_revision(key, target_revision(newest, rollout))
    return own is not None and target is not None and target.spec.keeps_tasks_of(own.spec)


def _was_deployed(snapshot: Snapshot, item: ReplacedSlot) -> bool:
    """Return whether a stored revision shows that the service's containers were replaced since."""
    key = item.slot.service_key
    newest = snapshot.services[key]
    for number in range(newest.revision - 1, item.service_revision - 1, -1):
        if (older := snapshot.service_revision(key, ServiceRevision(number))) is None:
            break
        if not newest.spec.keeps_tasks_of(older.spec):
            return True
    return newest.revision < item.service_revision  # revisions begin at 1 again after `down`


class ReplacedContainerEvents:
    """Names each reported container once in a leader's term, and again once it is archived."""

    def __init__(self) -> None:
        """Start with no history: an earlier leader may have died before it stored an event."""
        self._named_by_node: dict[NodeId, tuple[ReplacedContainer, ...]] = {}

    def collect_new_events(
        self, snapshot: Snapshot, observed: ObservedState
    ) -> Iterator[EventDraft]:
        """Yield an event for each container that a node has newly reported."""
        for node_id in snapshot.replaced_slots:
            node, named = observed.nodes.get(node_id), self._named_by_node.get(node_id, ())
            if node is None or not node.replaced_containers or node_id not in snapshot.nodes:
                continue
            self._named_by_node[node_id] = node.replaced_containers
            for item in () if node.replaced_containers is named else node.replaced_containers:
                if item not in named:
                    slot, where = item.slot, snapshot.nodes[node_id].name
                    subject = f"{slot.project}/{slot_name(slot.service, slot.slot)}"
                    text = describe_kept_files(subject, where, item)
                    yield EventDraft(
                        EventKind.TASK, EventLevel.WARNING, subject, text, "files left behind"
                    )
