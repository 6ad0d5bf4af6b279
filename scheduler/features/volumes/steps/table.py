"""Maps each step to its function."""

from __future__ import annotations

from functools import partial

from dray.scheduler.features.volumes.attempt import Attempt, StepFunction
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.features.volumes.core.operations import Step
from dray.scheduler.features.volumes.steps import backups, pool, replicas, transfers

__all__ = ["build_steps"]


def build_steps(failover: replicas.Failover, jobs: BackupOperations) -> dict[str, StepFunction]:
    """Return the functions of one term."""
    return {
        Step.STOP: _confirm_stop,
        Step.PULL_IMAGES: replicas.pull_images,
        Step.CATCH_UP: replicas.catch_up,
        Step.SEND_LAST: replicas.send_last_changes,
        Step.PROMOTE: replicas.promote,
        Step.TAKE_OVER: failover.take_over,
        Step.PREPARE: pool.prepare_conversion,
        Step.CONVERT: pool.convert,
        Step.RECORD_PLACES: pool.record_places,
        Step.ROLL_BACK: pool.roll_back,
        Step.SNAPSHOT: pool.snapshot_source,
        Step.CLONE: pool.clone_source,
        Step.REMOVE_SNAPSHOT: pool.remove_source_snapshot,
        Step.CHECK_TARGET: transfers.check_target,
        Step.COPY: transfers.copy,
        Step.COMPARE: transfers.compare_and_switch,
        Step.REMOVE_SOURCE: transfers.remove_source,
        Step.REMOVE_COPY: transfers.remove_copy,
        Step.BACK_UP: partial(backups.back_up, jobs),
        Step.VERIFY: partial(backups.verify, jobs),
        Step.SAVE_OLD: partial(backups.save_replaced_data, jobs),
        Step.RESTORE: partial(backups.restore, jobs),
    }


async def _confirm_stop(attempt: Attempt) -> None:
    """The planner has stopped the tasks; the commit keeps it from starting one from an old view."""
    await attempt.finish()
