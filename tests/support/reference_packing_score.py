"""Computes the bin-packing score for one task at a time, as a reference for the scheduler."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dray.scheduler.planning.placement.columns.request import TaskDemand
from dray.scheduler.planning.placement.score import (
    ScoringColumns,
    TaskMix,
    capacity_value,
    free_amounts_for_scoring,
    gpu_free_after_placement,
    quantize_value_loss,
)

__all__ = ["score_rows", "value_rows"]


def value_rows(
    columns: ScoringColumns, rows: NDArray[np.intp], mix: TaskMix
) -> NDArray[np.float64]:
    """Return the value of the free amounts of these rows for the mix: float64[len(rows)]."""
    room = free_amounts_for_scoring(columns.free[rows])
    return capacity_value(room, columns.gpu_free[rows], columns.gpu_model[rows], mix)


def score_rows(
    columns: ScoringColumns,
    rows: NDArray[np.intp],
    demand: TaskDemand,
    mix: TaskMix,
    values: NDArray[np.float64] | None = None,
) -> NDArray[np.int64]:
    """Return the loss, in whole steps, of each row that takes the task: int64[len(rows)].

    `placement_state` computes the same for many tasks, from columns that it keeps.

    Args:
        columns: The cluster.
        rows: Rows on which the task fits; the score of another row means nothing.
        demand: The task.
        mix: The cluster's mix of tasks.
        values: `value_rows` of these rows, if the caller has them.
    """
    devices = columns.gpu_free[rows]
    if demand.gpu_count:
        devices = gpu_free_after_placement(devices, demand.gpu_count, demand.gpu_millis)
    left = free_amounts_for_scoring(columns.free[rows] - demand.amounts)
    before = value_rows(columns, rows, mix) if values is None else values
    return quantize_value_loss(before, capacity_value(left, devices, columns.gpu_model[rows], mix))
