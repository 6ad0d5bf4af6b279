"""Assembles the loops that the leader runs for volumes during one term."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from dray.scheduler.features.volumes.attempt import Attempt, StepFunction
from dray.scheduler.features.volumes.backups.cluster_state import ClusterStateBackups
from dray.scheduler.features.volumes.backups.loop import BackupLoop
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.features.volumes.core.operations import Step
from dray.scheduler.features.volumes.lease_sync import LeaseSync
from dray.scheduler.features.volumes.loop import ReplicationLoop
from dray.scheduler.features.volumes.runner import Runner
from dray.scheduler.features.volumes.steps import backups, pool, replicas, transfers
from dray.scheduler.features.volumes.steps.replicas import Failover
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.features.volumes.uploads import receive_file


class VolumeLeader:
    """The parts of one term.

    Attributes:
        loops: What runs until the term ends, by name.
    """

    def __init__(self, term: Term, jobs: BackupOperations, cluster: ClusterStateBackups) -> None:
        """Build the parts, without any I/O."""
        lease_sync = LeaseSync(term)
        self.term = term
        self.failover = Failover(term, lease_sync)
        self.runner = Runner(term, build_steps(self.failover, jobs))
        jobs.results.fence = term.fence
        self.loops: dict[str, Callable[[], Awaitable[None]]] = {
            "volume operations": self.runner.run,
            "replication": lambda: ReplicationLoop(self.runner, lease_sync).run(),
            "volume backups": lambda: BackupLoop(jobs, cluster, self.runner).run(),
        }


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
        Step.RECEIVE: receive_file,
        Step.RESTORE: partial(backups.restore, jobs),
    }


async def _confirm_stop(attempt: Attempt) -> None:
    """The planner has stopped the tasks; the commit keeps it from starting one from an old view."""
    await attempt.finish()
