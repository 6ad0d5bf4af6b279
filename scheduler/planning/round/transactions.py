"""Packs a round's steps into etcd transactions, so that committing any prefix of them is safe.

Steps are taken in order into batches. A batch writes each changed assignment once, as it is after
the batch's steps; a later batch may write it again. So each transaction contains complete steps,
and the next plan can start from any number of committed ones.

Every transaction compares the leader key (no other leader since), the cluster record (no restore
since), and the mod revision of every key that it writes. After a conflict nothing more is written,
since the plan was made from outdated state.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final, assert_never

from dray.model import Assignment, Epoch, StoreRevision, TaskAssignment
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile import (
    DeleteAssignment,
    DeleteJobRun,
    DeleteProject,
    DeleteVerdict,
    StoreJobRun,
    StoreVerdict,
    VerdictChange,
)
from dray.scheduler.planning.reconcile.verdicts import store_key_of_change
from dray.scheduler.planning.round.steps import (
    AddTaskEdit,
    AssignmentEdit,
    AssignmentStep,
    RemoveTaskEdit,
    StopTaskEdit,
)
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import (
    CLUSTER_KEY,
    KeyKind,
    assignment_key,
    prefix_of,
    project_key,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.staging import split_into_transactions
from dray.scheduler.store.interface import (
    TXN_BYTES_MAX,
    TXN_KEYS_MAX,
    Compare,
    CompareField,
    Delete,
    Operation,
    Put,
    Txn,
)

BATCH_KEYS_MAX: Final = TXN_KEYS_MAX - 1  # leaves room for the comparisons of leader and cluster
BATCH_BYTES_MAX: Final = TXN_BYTES_MAX - 65_536  # a margin, since sizes are estimated
_ENCODED_TASK_BYTES: Final = 32  # slot, id and variant of a task, see store/core/assignments.py
_ENCODED_TASK_VARIANT_BYTES: Final = 21
_ENCODED_SERVICE_BYTES: Final = 8
_ASSIGNMENT_OVERHEAD_BYTES: Final = 256  # head, key and compare
_MERGED_BATCH_KEYS_MAX: Final = 32
_MERGED_BATCH_BYTES_MAX: Final = 65_536


@dataclass(frozen=True, slots=True)
class WriteBatch:
    """The writes of one transaction.

    Attributes:
        operations: Writes and deletes.
        assignments: The written assignments; their mod revision will be the transaction's.
        steps: The steps that they carry out.
    """

    operations: tuple[Operation, ...]
    assignments: tuple[Assignment, ...] = ()
    steps: tuple[AssignmentStep, ...] = ()

    def build_txn(self, fences: tuple[Compare, ...], revisions: Mapping[str, StoreRevision]) -> Txn:
        """Return the transaction. It changes what it compares, so it may be sent again.

        Args:
            fences: See `fences_of`.
            revisions: Current mod revision of every existing key.
        """
        compares = [
            Compare(
                operation.key,
                CompareField.MOD_REVISION,
                revisions.get(operation.key, StoreRevision(0)),
            )
            for operation in self.operations
        ]
        return Txn((*fences, *compares), self.operations, is_safe_to_retry=True)

    @property
    def put_keys(self) -> tuple[str, ...]:
        """The keys that it writes."""
        return tuple(operation.key for operation in self.operations if isinstance(operation, Put))


def fences_of(snapshot: Snapshot, leader: Compare) -> tuple[Compare, ...]:
    """Return the comparisons of every transaction of a round, beside those of its own keys."""
    cluster = snapshot.mod_revisions.get(CLUSTER_KEY, StoreRevision(0))
    return (leader, Compare(CLUSTER_KEY, CompareField.MOD_REVISION, cluster))


def verdict_batches(snapshot: Snapshot, changes: Iterable[VerdictChange]) -> Iterator[WriteBatch]:
    """Yield the transactions that change verdicts.

    A removed project's record is deleted after its revisions and contents, so that an interrupted
    removal is continued.
    """
    operations: list[Operation] = []
    for change in changes:
        operations += _operations_for_change(snapshot, change)
    yield from operation_batches(operations)


def merge_batches(verdicts: Iterable[WriteBatch], steps: Iterable[WriteBatch]) -> list[WriteBatch]:
    """Return the transactions of a round: verdicts, then steps; merged into one if small.

    Nodes learn of steps only after the commit, and each transaction waits for several disk syncs.
    """
    first, second = list(verdicts), list(steps)
    joined = join_if_small(first[0], second[0]) if len(first) == 1 and second else None
    return [joined, *second[1:]] if joined else [*first, *second]


def join_if_small(extra: WriteBatch, steps: WriteBatch) -> WriteBatch | None:
    """Return a batch of steps with further writes; None: they need a transaction of their own."""
    operations = (*extra.operations, *steps.operations)
    size_bytes = sum(len(operation.value) for operation in operations if isinstance(operation, Put))
    is_small = len(operations) <= _MERGED_BATCH_KEYS_MAX and size_bytes <= _MERGED_BATCH_BYTES_MAX
    if not is_small or len({operation.key for operation in operations}) < len(operations):
        return None
    return replace(steps, operations=operations)


def operation_batches(operations: Iterable[Operation]) -> Iterator[WriteBatch]:
    """Yield the transactions for single writes, in order; each key occurs once."""
    return map(WriteBatch, split_into_transactions(operations))


def _operations_for_change(snapshot: Snapshot, change: VerdictChange) -> list[Operation]:
    match change:
        case StoreVerdict(verdict):
            return [Put(store_key_of_change(change), encode(verdict))]
        case StoreJobRun(record):
            return [Put(store_key_of_change(change), encode(record))]
        case DeleteVerdict() | DeleteAssignment() | DeleteJobRun():
            return [Delete(store_key_of_change(change))]
        case DeleteProject(project):
            kinds = (
                KeyKind.RELEASE,
                KeyKind.REVISION,
                KeyKind.CONTENT,
                KeyKind.SCALING,
                KeyKind.USAGE,
            )  # its next revisions begin at 1
            below = tuple(prefix_of(kind, project) for kind in kinds)
            keys = sorted(key for key in snapshot.mod_revisions if key.startswith(below))
            return [*(Delete(key) for key in keys), Delete(project_key(project))]
        case _:
            assert_never(change)


def step_batches(
    snapshot: Snapshot,
    steps: Iterable[AssignmentStep],
    epoch: Epoch,
    *,
    keys_max: int = BATCH_KEYS_MAX,
) -> Iterator[WriteBatch]:
    """Yield the transactions that commit steps; committing any prefix of them is safe.

    Stops and removals come first, so that no task starts on capacity that a later transaction
    frees.

    Args:
        snapshot: The snapshot that the steps were planned from.
        epoch: The leader's term, for the written assignments.
        keys_max: The maximum number of keys in one transaction; a larger step gets its own.
    """
    builder = _BatchBuilder(snapshot, epoch, keys_max)
    for step in _sort_steps(steps):
        if not builder.try_add_step(step):
            yield builder.finish_batch()
            assert builder.try_add_step(step), "an empty batch takes any step"
    if builder.steps:
        yield builder.finish_batch()


def _sort_steps(steps: Iterable[AssignmentStep]) -> list[AssignmentStep]:
    """Return the steps sorted so that those of the same nodes are together.

    Ends come first, then steps of one node, then those of two, by their nodes.
    """

    def turn(step: AssignmentStep) -> tuple[bool, int, tuple[NodeId, ...]]:
        node_ids = step.node_ids
        return AddTaskEdit in map(type, step.edits), len(node_ids), node_ids

    return sorted(steps, key=turn)


@dataclass(slots=True)
class _BatchBuilder:
    """The batch that is being filled, and the assignments after it.

    Attributes:
        tasks_by_node: Tasks of every changed node of this round, by id.
        size_bytes: An upper bound of the bytes of this batch.
        volume_pin_puts: Other writes of this batch.
    """

    snapshot: Snapshot
    epoch: Epoch
    keys_max: int
    tasks_by_node: dict[NodeId, dict[TaskId, TaskAssignment]] = field(default_factory=dict)
    changed_nodes: set[NodeId] = field(default_factory=set)
    size_bytes: int = 0
    volume_pin_puts: list[Put] = field(default_factory=list)
    steps: list[AssignmentStep] = field(default_factory=list)

    def try_add_step(self, step: AssignmentStep) -> bool:
        """Apply a step; return False, without a change, if it does not fit in the batch."""
        new = [node_id for node_id in step.node_ids if node_id not in self.changed_nodes]
        added_bytes = sum([_estimate_edit_bytes(edit) for edit in step.edits])
        if new:
            added_bytes += sum(map(self._estimate_assignment_bytes, new))
        if step.volume_pins:
            pins = [Put(key, encode(pin)) for key, pin in step.volume_pins]
            added_bytes += sum(len(pin.key) + len(pin.value) for pin in pins)
        else:
            pins = []
        n_keys = len(self.changed_nodes) + len(new) + len(self.volume_pin_puts) + len(pins)
        has_room = n_keys <= self.keys_max and self.size_bytes + added_bytes <= BATCH_BYTES_MAX
        if self.steps and not has_room:
            return False
        self.changed_nodes.update(new)
        self.size_bytes += added_bytes
        for edit in step.edits:
            _apply_edit(edit, self._tasks_of_node(edit.node_id))
        self.volume_pin_puts += pins
        self.steps.append(step)
        return True

    def finish_batch(self) -> WriteBatch:
        """Return the batch, and start the next one."""
        assignments = tuple(
            self._build_assignment(node_id) for node_id in sorted(self.changed_nodes)
        )
        puts = (
            Put(assignment_key(assignment.node_id), encode(assignment))
            for assignment in assignments
        )
        batch = WriteBatch((*puts, *self.volume_pin_puts), assignments, tuple(self.steps))
        self.changed_nodes, self.volume_pin_puts, self.steps, self.size_bytes = set(), [], [], 0
        return batch

    def _tasks_of_node(self, node_id: NodeId) -> dict[TaskId, TaskAssignment]:
        tasks = self.tasks_by_node.get(node_id)
        if tasks is None:
            stored = self.snapshot.assignments.get(node_id)
            listed = () if stored is None else stored.tasks
            tasks = self.tasks_by_node[node_id] = {task.task_id: task for task in listed}
        return tasks

    def _estimate_assignment_bytes(self, node_id: NodeId) -> int:
        """Return an upper bound of what a node's assignment takes as it is now."""
        tasks = self._tasks_of_node(node_id).values()
        services = {(task.slot.project, task.slot.service) for task in tasks}
        names = sum(
            [len(project) + 4 * len(name) + _ENCODED_SERVICE_BYTES for project, name in services]
        )
        devices = sum([_estimate_gpu_ids_bytes(task) for task in tasks if task.gpu_ids])
        return (
            _ASSIGNMENT_OVERHEAD_BYTES
            + names
            + devices
            + len(tasks) * (_ENCODED_TASK_BYTES + _ENCODED_TASK_VARIANT_BYTES)
        )

    def _build_assignment(self, node_id: NodeId) -> Assignment:
        # As by `(slot, task_id)`, without the slow comparisons of dataclasses.
        order = attrgetter("slot.project", "slot.service", "slot.slot", "task_id")
        tasks = sorted(self._tasks_of_node(node_id).values(), key=order)
        cluster_id = self.snapshot.cluster.cluster_id
        return Assignment(cluster_id, node_id, self.epoch, StoreRevision(0), tuple(tasks))


def _apply_edit(edit: AssignmentEdit, tasks: dict[TaskId, TaskAssignment]) -> None:
    """Change a node's tasks. A task that is not there any more needs neither stop nor removal."""
    match edit:
        case AddTaskEdit(_, task):
            assert task.task_id not in tasks, f"task {task.task_id} is added twice"
            tasks[task.task_id] = task
        case StopTaskEdit(_, task_id, needs_successor):
            if task_id in tasks:
                tasks[task_id] = replace(tasks[task_id], stop=True, needs_successor=needs_successor)
        case RemoveTaskEdit(_, task_id):
            tasks.pop(task_id, None)
        case _:
            assert_never(edit)


def _estimate_edit_bytes(edit: AssignmentEdit) -> int:
    """Return an upper bound of the bytes that an edit adds."""
    if not isinstance(edit, AddTaskEdit):
        return 0
    slot = edit.task.slot
    names = len(slot.project) + 4 * len(slot.service) + _ENCODED_SERVICE_BYTES
    return (
        _ENCODED_TASK_BYTES
        + _ENCODED_TASK_VARIANT_BYTES
        + names
        + _estimate_gpu_ids_bytes(edit.task)
    )


def _estimate_gpu_ids_bytes(task: TaskAssignment) -> int:
    if not task.gpu_ids:
        return 0
    return sum(_ENCODED_SERVICE_BYTES + 4 * len(gpu_id) for gpu_id in task.gpu_ids)
