"""Computes the bin-packing score: the usable capacity that a node loses by taking a task.

The value of a node's free amounts is what the cluster's mix of tasks could still do with them. For
each kind of task in the mix, count how many of it would fit: the minimum, over the resources, of
free amount by demand, as a fraction, but zero below one whole task. That count times the kind's
size (in shares of an average node) times its share of the mix, summed over the kinds, is what the
node would hold if all new tasks were alike. Since new tasks are mixed, the same is computed for two
blends, the average GPU task and the average task without GPUs, which may also fit in part. The
node's value is the weighted mean of both, and the score is the loss of value.

This replaces several special rules of other schedulers: tasks without GPUs avoid nodes with free
GPUs while there are GPU tasks, unless such a node has CPU to spare; the rest of a node keeps the
proportions that the mix needs; the last room for a large task is preserved; room that no task can
use is used up first, since it has no value.

The loss is counted in steps of `SCORE_QUANTIZATION_STEP` of an average node. Nodes within one step
are equal, and the lowest row wins: smaller differences are noise, and following them would open
nodes everywhere.

Everything here is pure. The score of a row depends on that row, the task and the mix alone, so a
cached score stays valid until its row or the mix changes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.request import TaskDemand

TASK_KINDS_MAX: Final = 32
"""Kinds of task in a mix; the most frequent are kept."""

SCORE_QUANTIZATION_STEP: Final = 0.1
"""Losses within one step, in values of an average node, count as equal."""

MILLIS_PER_GPU: Final = 1000
"""The free part of an unused GPU."""

AVERAGE_TASK_WEIGHT: Final = 0.75
"""Weight of the blends in a node's value; that of the single kinds is the rest."""

SCORING_BATCH_ROWS: Final = 512
"""Rows whose value is computed at once, so that the arrays stay in the processor's cache."""

_ROUNDING_EPSILON: Final = 1e-9  # in steps: sums of floats must not fall under a step's edge
_UNLIMITED_TASK_COUNT: Final = 1e30  # a count that no other resource exceeds
_HALF_UNIT: Final = 0.5  # lets 0 free units stand for "enough" where nothing is asked


@dataclass(frozen=True, slots=True)
class ScoringColumns:
    """The columns of the cluster that the score uses.

    Attributes:
        capacity: int64[n_nodes, n_resources].
        free: int64[n_nodes, n_resources]; may be negative, or enormous where there is no limit.
        gpu_free: int64[n_nodes, n_devices], thousandths; -1 where the node has no such device.
            May have no columns at all.
        gpu_model: int64[n_nodes]; the number of the model, from 0 on (63 at most).
    """

    capacity: NDArray[np.int64]
    free: NDArray[np.int64]
    gpu_free: NDArray[np.int64]
    gpu_model: NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class TaskMix:
    """Kinds of task with their weights, prepared for scoring by `build_task_mix`.

    Attributes:
        tasks_per_resource_unit: float64[n_resources, n_kinds]; how many tasks one unit holds. The
            last two kinds are the blends.
        value_per_task: float64[n_kinds]; share of the mix times size.
        task_count_min: float64[n_kinds]; the count below which nothing counts: 1, of blends 0.
        tasks_per_gpu_milli: float64[n_kinds]; how many tasks one thousandth of a device holds.
        tasks_per_gpu: float64[n_kinds]; how many tasks a count of usable devices makes.
        non_gpu_task_allowance: float64[n_kinds]; enormous for kinds without GPUs, else 0.
        gpu_models: int64[n_kinds].
        has_gpus: Any kind asks for GPUs.
        has_gpu_model_constraints: Any kind asks for certain models.
    """

    tasks_per_resource_unit: NDArray[np.float64]
    value_per_task: NDArray[np.float64]
    task_count_min: NDArray[np.float64]
    tasks_per_gpu_milli: NDArray[np.float64]
    tasks_per_gpu: NDArray[np.float64]
    non_gpu_task_allowance: NDArray[np.float64]
    gpu_models: NDArray[np.int64]
    has_gpus: bool
    has_gpu_model_constraints: bool


def build_task_mix(
    columns: ScoringColumns, kinds: list[TaskDemand], weights: list[float]
) -> TaskMix:
    """Return the mix of these kinds on this cluster.

    Args:
        columns: The cluster; only capacities are used, not free amounts.
        kinds: Kinds of task; of more than `TASK_KINDS_MAX` the heaviest are kept, earlier ones
            first.
        weights: Of each kind: how many tasks of it there are or were, decayed or not.
    """
    weight = np.array(weights, dtype=np.float64) / max(float(sum(weights)), _ROUNDING_EPSILON)
    amounts = np.array([kind.amounts for kind in kinds], dtype=np.float64)
    amounts = amounts.reshape(len(kinds), columns.free.shape[1])
    counts = np.array([kind.gpu_count for kind in kinds], dtype=np.float64)
    millis = np.array([kind.gpu_millis for kind in kinds], dtype=np.float64)
    models = np.array([kind.gpu_models for kind in kinds], dtype=np.int64)
    kept = np.argsort(-weight, kind="stable")[:TASK_KINDS_MAX]
    groups = np.array([counts > 0, counts == 0]) * weight
    shares = groups.sum(axis=1)
    parts = groups * _safe_reciprocal(shares, 0.0)[:, None]
    kept_share = weight[kept] / max(float(weight[kept].sum()), _ROUNDING_EPSILON)
    amounts = np.concatenate([amounts[kept], parts @ amounts])
    millis = np.concatenate([millis[kept], parts @ (counts * millis)])
    counts = np.concatenate([counts[kept], shares * [1, 0] > 0])
    share = np.concatenate([kept_share * (1 - AVERAGE_TASK_WEIGHT), shares * AVERAGE_TASK_WEIGHT])
    average, average_gpus = _average_node_capacity(columns)
    sizes = (amounts * _safe_reciprocal(average, 0.0)).sum(axis=1)
    sizes += counts * millis / MILLIS_PER_GPU * _safe_reciprocal(average_gpus, 0.0)
    return TaskMix(
        tasks_per_resource_unit=np.ascontiguousarray(
            _safe_reciprocal(amounts, _UNLIMITED_TASK_COUNT).T
        ),
        value_per_task=share * sizes,
        task_count_min=np.concatenate([np.ones(len(kept)), np.zeros(len(shares))]),
        tasks_per_gpu_milli=_safe_reciprocal(millis, 0.0),
        tasks_per_gpu=_safe_reciprocal(counts, 0.0),
        non_gpu_task_allowance=np.where(counts > 0, 0.0, _UNLIMITED_TASK_COUNT),
        gpu_models=np.concatenate([models[kept], np.full(len(shares), -1)]),
        has_gpus=bool(counts.any()),
        has_gpu_model_constraints=bool((models[kept][counts[: len(kept)] > 0] != -1).any()),
    )


def choose_gpus(devices: NDArray[np.int64], demand: TaskDemand) -> NDArray[np.intp]:
    """Return the devices of one node that the task gets: intp[gpu_count].

    A share goes to the fullest device that has enough left; whole devices are the first unused
    ones.

    Args:
        devices: int64[n_devices] of a node on which the task fits.
    """
    if demand.gpu_count == 0:
        return np.zeros(0, dtype=np.intp)
    if demand.gpu_millis >= MILLIS_PER_GPU:
        return np.flatnonzero(devices == MILLIS_PER_GPU)[: demand.gpu_count]
    enough = np.where(devices >= demand.gpu_millis, devices, MILLIS_PER_GPU + 1)
    return np.array([enough.argmin()], dtype=np.intp)


def gpu_free_after_placement(
    devices: NDArray[np.int64], count: int, millis: int
) -> NDArray[np.int64]:
    """Return int64[n_rows, n_devices] after each row has taken a task, as by `choose_gpus`.

    Args:
        devices: int64[n_rows, n_devices], thousandths; -1 where there is none for the task.
        count: Devices of the task, at least 1.
        millis: Thousandths of each.
    """
    after = devices.copy()
    if millis >= MILLIS_PER_GPU:
        whole = devices == MILLIS_PER_GPU
        after[whole & (whole.cumsum(axis=1) <= count)] = 0
        return after
    enough = np.where(devices >= millis, devices, MILLIS_PER_GPU + 1)
    after[np.arange(len(after)), enough.argmin(axis=1)] -= millis
    return after


def quantize_value_loss(
    before: NDArray[np.float64], after: NDArray[np.float64]
) -> NDArray[np.int64]:
    """Return the loss of value in whole steps.

    A node has at most as much of a resource as all nodes together, so there are fewer steps than
    ten times nodes times resources, far below what a row's key has room for.
    """
    return ((before - after) * (1 / SCORE_QUANTIZATION_STEP) + _ROUNDING_EPSILON).astype(np.int64)


def free_amounts_for_scoring(free: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return free amounts in the form of `capacity_value`: float64 of the same shape."""
    room: NDArray[np.float64] = np.maximum(free, 0) + _HALF_UNIT
    return room


def capacity_value(
    room: NDArray[np.float64], devices: NDArray[np.int64], models: NDArray[np.int64], mix: TaskMix
) -> NDArray[np.float64]:
    """Return the value of free amounts for the mix: float64[n_rows].

    Args:
        room: float64[n_rows, n_resources] of `free_amounts_for_scoring`.
        devices: int64[n_rows, n_devices], thousandths; -1 where there is none.
        models: int64[n_rows], models of the devices.
        mix: The cluster's mix of tasks.
    """
    if len(room) <= SCORING_BATCH_ROWS:
        return _capacity_value_of_batch(room, devices, models, mix)
    blocks = [slice(at, at + SCORING_BATCH_ROWS) for at in range(0, len(room), SCORING_BATCH_ROWS)]
    return np.concatenate(
        [
            _capacity_value_of_batch(room[block], devices[block], models[block], mix)
            for block in blocks
        ]
    )


def _capacity_value_of_batch(
    room: NDArray[np.float64], devices: NDArray[np.int64], models: NDArray[np.int64], mix: TaskMix
) -> NDArray[np.float64]:
    counts = room[:, :1] * mix.tasks_per_resource_unit[0]
    for resource in range(1, len(mix.tasks_per_resource_unit)):
        np.minimum(
            counts, room[:, resource, None] * mix.tasks_per_resource_unit[resource], out=counts
        )
    if mix.has_gpus:
        shares = np.maximum(devices, 0)[:, :, None] * mix.tasks_per_gpu_milli
        usable = np.where(shares >= mix.task_count_min, shares, 0.0).sum(axis=1) * mix.tasks_per_gpu
        if mix.has_gpu_model_constraints:
            usable *= (mix.gpu_models >> models[:, None]) & 1
        np.minimum(counts, usable + mix.non_gpu_task_allowance, out=counts)
    counts *= counts >= mix.task_count_min  # below one whole task it is worth nothing
    value: NDArray[np.float64] = counts @ mix.value_per_task
    return value


def _average_node_capacity(
    columns: ScoringColumns,
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the capacity of an average node: float64[n_resources] and GPUs, float64[1]."""
    n_nodes = max(len(columns.capacity), 1)
    gpus = float((columns.gpu_free >= 0).sum())
    return columns.capacity.sum(axis=0, dtype=np.float64) / n_nodes, np.array([gpus / n_nodes])


def _safe_reciprocal(values: NDArray[np.float64], where_zero: float) -> NDArray[np.float64]:
    """Return 1 / values, and `where_zero` where a value is 0."""
    inverse = np.full(values.shape, where_zero)
    np.divide(1.0, values, out=inverse, where=values > 0)
    return inverse
