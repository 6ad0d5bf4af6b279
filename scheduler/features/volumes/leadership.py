"""Assembles the loops that the leader runs for volumes during one term."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from dray.scheduler.features.volumes.backups.cluster_state import ClusterStateBackups
from dray.scheduler.features.volumes.backups.loop import BackupLoop
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.features.volumes.lease_sync import LeaseSync
from dray.scheduler.features.volumes.loop import ReplicationLoop
from dray.scheduler.features.volumes.runner import Runner
from dray.scheduler.features.volumes.steps.replicas import Failover
from dray.scheduler.features.volumes.steps.table import build_steps
from dray.scheduler.features.volumes.term import Term

__all__ = ["VolumeLeader"]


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
