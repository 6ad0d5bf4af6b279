"""Opens a backup target's repository for jobs on nodes, and tracks who uses it."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.backup_jobs import BackupJob, BackupReport, SnapshotQuery, StoredSnapshot
from dray.convert import from_bytes
from dray.errors import DrayError, NotLeader, ResourceExhausted, Unavailable
from dray.model import NodeCondition, NodeRecord
from dray.names import NodeId
from dray.restic.failures import Failure, has_failure
from dray.restic.location import derive_node_password, parse_location
from dray.scheduler.features.volumes.backups.node_jobs import run_node_job
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.utils.timeouts import cancel_and_wait
from dray.views import BackupCredentials, TransferProgress

SNAPSHOTS_MAX: Final = 200_000  # in one listing
_NODES_TRIED_MAX: Final = 3  # for a job that any node can run
_CACHED_PASSWORDS_MAX: Final = 64
_CONNECTED: Final = (NodeCondition.READY, NodeCondition.ISOLATED)

OnProgress = Callable[[TransferProgress], None]


class Repositories:
    """Gives jobs their target's credentials, and runs them."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        self._environment = environment
        self._node_passwords: dict[str, str] = {}  # by passphrase; deriving one takes 0.1 s

    def observe_nodes(self) -> NodeObservations:
        """Return what the leader knows of the nodes.

        Raises:
            NotLeader: This scheduler does not lead.
        """
        state = self._environment.leadership.leader_state()
        if state is None:
            raise NotLeader("this scheduler is no longer the leader", hint="try again")
        return state.observed.nodes

    def read_credentials(self, target: BackupTargetRecord) -> BackupCredentials:
        """Decrypt a target's credentials."""
        unsealed = self._environment.sealer.unseal(target)
        return from_bytes(unsealed.credentials, BackupCredentials)

    async def derive_node_password(self, passphrase: str) -> str:
        """Return the password that nodes get: the passphrase would also open the cluster's keys."""
        if (password := self._node_passwords.get(passphrase)) is None:
            password = await asyncio.to_thread(derive_node_password, passphrase)
            if len(self._node_passwords) >= _CACHED_PASSWORDS_MAX:
                self._node_passwords.clear()
            self._node_passwords[passphrase] = password
        return password

    async def prepare_job(self, target: BackupTargetRecord) -> BackupJob:
        """Return a job for a target, which still lacks what it is to do."""
        credentials = self.read_credentials(target)
        password = await self.derive_node_password(credentials.passphrase)
        return BackupJob(target.spec.url, replace(credentials, passphrase=password))

    async def run(
        self,
        node: NodeRecord,
        job: BackupJob,
        on_progress: OnProgress,
        on_result: Callable[[BackupReport], None] = lambda _: None,
        archive: AsyncIterator[bytes] | None = None,
    ) -> None:
        """Run a job on a node.

        Raises:
            DrayError: It failed.
        """

        def handle(report: BackupReport) -> None:
            if report.progress is not None:
                on_progress(report.progress)
            else:
                on_result(report)

        await run_node_job(self._environment, node, job, handle, archive)

    async def list_snapshots(
        self, nodes: Sequence[NodeRecord], job: BackupJob, tags: tuple[str, ...]
    ) -> tuple[NodeRecord, list[StoredSnapshot]]:
        """Return the first of some nodes that can read a repository, and its snapshots with tags.

        Raises:
            DrayError: None can; the error is the first node's.
        """
        snapshots: list[StoredSnapshot] = []

        def collect(report: BackupReport) -> None:
            snapshots.extend(report.snapshots)
            if len(snapshots) > SNAPSHOTS_MAX:
                raise ResourceExhausted(f"the repository has more than {SNAPSHOTS_MAX:,} backups")

        errors: list[DrayError] = []
        for node in nodes[:_NODES_TRIED_MAX]:
            snapshots.clear()
            try:
                await self.run(
                    node, replace(job, query=SnapshotQuery(tags)), lambda _: None, collect
                )
            except DrayError as error:
                errors.append(error)
            else:
                return node, sorted(snapshots, key=lambda snapshot: snapshot.unix_s)
        raise errors[0] if errors else Unavailable("no node is ready", hint="see `dray node ls`")

    def rank_nodes(self, url: str, preferred: NodeId | None = None) -> list[NodeRecord]:
        """Return the connected nodes: the repository's own, the preferred one, then managers."""
        snapshot, observed = self._environment.mirror.snapshot, self.observe_nodes()
        storing = parse_location(url).node
        connected = (
            node
            for node_id, node in snapshot.nodes.items()
            if node_id in observed and observed[node_id].condition in _CONNECTED
        )
        return sorted(
            connected,
            key=lambda node: (
                node.name != storing,
                node.node_id != preferred,
                not node.is_manager,
                node.name,
            ),
        )


class Activity:
    """The running operations.

    Attributes:
        users_by_target: The number of operations on each target, apart from expiry.
        expiry_tasks: The running expiries, by target. restic needs the repository to itself.
        changed_targets: Targets that got a backup after their last expiry began.
        full_targets: Those that the next expiry prunes: a backup ran out of space, or was deleted.
    """

    def __init__(self) -> None:
        """Start without operations."""
        self.users_by_target: Counter[str] = Counter()
        self.expiry_tasks: dict[str, asyncio.Task[None]] = {}
        self.changed_targets: set[str] = set()
        self.full_targets: set[str] = set()

    def note_failure(self, target: str, error: DrayError) -> None:
        """Request an expiry if a backup has filled its target; its partial upload stays there."""
        if has_failure(error, Failure.TARGET_FULL):
            self.changed_targets.add(target)
            self.full_targets.add(target)

    @contextlib.asynccontextmanager
    async def share(self, target: str) -> AsyncIterator[None]:
        """Use a target. Its expiry is interrupted, which is safe, so that a restore never waits."""
        self.users_by_target[target] += 1
        try:
            if (expiry := self.expiry_tasks.get(target)) is not None:
                await cancel_and_wait(expiry)
            yield
        finally:
            self.users_by_target[target] -= 1
