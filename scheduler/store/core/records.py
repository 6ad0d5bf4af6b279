"""Defines the records that only the scheduler stores, in addition to those of `dray.model`.

A "verdict" is a result that the leader has determined and stored, such as a job's exit code.
`codec` encodes the records. The messages of the same names are in
`proto/scheduler/store/v1/records.proto`: a new field goes into both.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import ClassVar

from dray.model import (
    ContentRef,
    EnvVar,
    Event,
    GossipKey,
    JobRun,
    ProjectSource,
    ProjectSpec,
    RequestCounts,
    ServiceKey,
    ServiceRevision,
    SlotKey,
)
from dray.names import ClusterId, NodeId, RequestId, SchedulerId, TaskId
from dray.scheduler.store.core.build_records import SyncImage
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.scheduler.store.core.preview_records import PreviewBranch, PreviewOrigin
from dray.scheduler.store.core.status_records import ReportedStatus
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from dray.views import (
    DeployKey,
    JoinToken,
    RebalanceGoal,
    RebalanceSettings,
    RolloutState,
    SyncBuild,
    SyncSpec,
)


@dataclass(frozen=True, slots=True)
class LeaderRecord:
    """The elected leader. Its generation and its key's create revision form the epoch.

    Attributes:
        generation: Generation of the cluster when it was elected.
        address: Where nodes and users reach it, "10.0.0.1:7400".
        node_id: Node id of its host; None: it runs on a host that is no node.
        version: Its version of dray.
        since_unix_s: When it was elected.
        lease: Its lease, which another scheduler revokes once it has proof that it is dead.
        sole_lease: The long lease of a sole manager, which the key is attached to instead; 0: none.
        checks_deputy_leases: Always true. Without it, a manager of 904913595 renews no leases.
        restarts_in_place: Always true. Without it, a manager of 904913595 refuses such a restart.
    """

    scheduler_id: SchedulerId
    cluster_id: ClusterId
    generation: int
    address: str
    node_id: NodeId | None = None
    version: str = ""
    since_unix_s: float = 0.0
    lease: int = 0
    sole_lease: int = 0
    checks_deputy_leases: bool = False
    restarts_in_place: bool = False


@dataclass(frozen=True, slots=True)
class SchedulerRecord:
    """A running scheduler; the key is on a lease.

    Attributes:
        address: Where nodes and users reach it, "10.0.0.1:7400".
        version: Its version of dray.
        node_id: Node id of its host; None: it runs on a host that is no node.
        since_unix_s: When it started.
        reads: Always 1. With less, a manager of 904913595 refuses large changes.
        backup_problem: Why its last backup of the cluster failed; empty: it did not, or makes none.
        store_signer: Id of the CA that signed the certificate of its host's etcd; empty: there is
            no managed etcd there, or an older release started it.
        store_trusted: Ids of the CAs that this etcd trusts until it restarts.
        wire_minor: The minor version of the wire protocol that it speaks.
    """

    scheduler_id: SchedulerId
    address: str
    version: str = ""
    node_id: NodeId | None = None
    since_unix_s: float = 0.0
    reads: int = 0
    backup_problem: str = ""
    store_signer: str = ""
    store_trusted: tuple[str, ...] = ()
    wire_minor: int = 0


@dataclass(frozen=True, slots=True)
class KeyringRecord:
    """The keys of gossip: all of them decrypt, the primary one encrypts. At most 8."""

    keys: tuple[GossipKey, ...] = ()


@dataclass(frozen=True, slots=True)
class RevisionCounter:
    """The highest revision number that a service has had, and its last write's grace period."""

    service: str
    service_revision: ServiceRevision
    stop_grace_s: float | None = None


@dataclass(frozen=True, slots=True)
class Promotion:
    """A user's request to promote a canary update.

    Attributes:
        service: Name of the service.
        service_revision: The revision that it is updated to.
        step: The step that it leaves, which makes a repeated request idempotent.
    """

    service: str
    service_revision: ServiceRevision
    step: int


@dataclass(frozen=True, slots=True)
class ServiceUndo:
    """The previous state of one service that an apply changed.

    Attributes:
        service: Name of the service.
        service_revision: Its revision before; 0: the apply created it.
        replicas: The number of replicas that the apply gave it.
    """

    service: str
    service_revision: int = 0
    replicas: int = 0


@dataclass(frozen=True, slots=True)
class ApplyUndo:
    """What an apply of 904913595 or earlier replaced in a project. It is only read.

    Attributes:
        parts: The earlier form of the networks, volumes and configs that it changed or removed.
        services: The services that it changed, sorted by name.
        contents: The earlier contents of those configs.
        source: The project's earlier source; None: unknown.
        snapshot_id: The snapshot of the replicated volumes from before it; empty: there is none.
    """

    parts: ProjectSpec
    services: tuple[ServiceUndo, ...] = ()
    contents: tuple[ContentRef, ...] = ()
    source: ProjectSource | None = None
    snapshot_id: str = ""


@dataclass(frozen=True, slots=True)
class BorrowedName:
    """A name that a project uses and another project owns.

    Attributes:
        kind: "network", "volume", "config", "secret" or "host".
        name: The full name.
        owner: The project that owns it.
    """

    kind: str
    name: str
    owner: str


@dataclass(frozen=True, slots=True)
class ProjectRecord:
    """A project, without its services and contents. Its revision is the key's mod revision.

    Attributes:
        spec: Its specification, with `services` empty and without the bytes of configs and secrets.
        contents: Its configs, secrets and registry credentials; each is stored under its digest.
        created_unix_s: When it was first applied.
        updated_unix_s: When it was last applied.
        is_removing: Its services are deleted; the record is deleted once its last task stops.
        remove_volumes: Its volumes go with it.
        counters: The last revision number of each service that it ever had, sorted by name, so
            that a service which is added again goes on counting. At most 10,000.
        request_id: The call that wrote it last, or None.
        by: The user who made that call; empty: unknown.
        promotions: Requested promotions, at most one per service, sorted by its name.
        undo: What undoes the last apply of a scheduler without releases; every write clears it.
        source: The files that it was last deployed from; None: unknown.
        borrowed: The names that it uses and other projects own, sorted.
        kept_volume_owners: The services whose anonymous volumes stay despite `remove_volumes`.
        release: The number of its newest release; 0: none, or an earlier scheduler wrote this.
    """

    spec: ProjectSpec
    contents: tuple[ContentRef, ...] = ()
    created_unix_s: float = 0.0
    updated_unix_s: float = 0.0
    is_removing: bool = False
    remove_volumes: bool = False
    counters: tuple[RevisionCounter, ...] = ()
    request_id: RequestId | None = None
    by: str = ""
    promotions: tuple[Promotion, ...] = ()
    undo: ApplyUndo | None = None
    source: ProjectSource | None = None
    borrowed: tuple[BorrowedName, ...] = ()
    kept_volume_owners: tuple[str, ...] = ()
    release: int = 0


@dataclass(frozen=True, slots=True)
class ContentRecord:
    """The bytes of a config, a secret or credentials; they never show in `repr`.

    Attributes:
        content: The bytes; encrypted for secrets and credentials.
        salt: Salt of the digest; empty for configs.
        sealed_by: Number of the key that encrypted it; 0: it is not encrypted.
        created_unix_s: When it was stored.
        history: Fingerprints of a secret's earlier values, encrypted like `content`; empty: none
            are recorded.
    """

    ref: ContentRef
    content: bytes = b""
    salt: bytes = b""
    sealed_by: int = 0
    created_unix_s: float = 0.0
    history: bytes = b""

    def __repr__(self) -> str:
        """Return what it is and its size, never its bytes."""
        return f"ContentRecord(ref={self.ref!r}, content=<{len(self.content)} bytes>)"


@dataclass(frozen=True, slots=True)
class EnvironmentRecord:
    """A large environment, stored once for all revisions that use it; see `shared_environments`."""

    variables: tuple[EnvVar, ...] = ()


@dataclass(frozen=True, slots=True)
class StagedWrite:
    """One write of a change that is too large for one transaction; without a value, a deletion."""

    key: str
    value: bytes | None = None


@dataclass(frozen=True, slots=True)
class StagedRecord:
    """A part of such a change. It has no effect until a `PendingRecord` names the change."""

    writes: tuple[StagedWrite, ...] = ()


@dataclass(frozen=True, slots=True)
class PendingRecord:
    """Marks a staged project change as committed, while its writes are being applied."""

    change_id: RequestId


@dataclass(frozen=True, slots=True)
class RequestRecord:
    """The stored response to a write, which makes retries with its id idempotent.

    Attributes:
        request_id: The call.
        method: Name of the method; the same id with another method is refused.
        request_sha256: Digest of the request; the same id with another request is refused.
        reply: The reply, serialised.
        answered_unix_s: When it was answered.
    """

    request_id: RequestId
    method: str
    request_sha256: bytes = b""
    reply: bytes = b""
    answered_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class EventBatch:
    """The events in one slot of the event ring buffer, by sequence."""

    events: tuple[Event, ...] = ()


@dataclass(frozen=True, slots=True)
class JobVerdict:
    """The final result of one slot of a job, or of another service that is not restarted.

    Attributes:
        service_revision: The revision that it ran.
        exit_code: 0: it completed.
        reason: The reason that its node reported, for display; may be empty.
        node_id: The node that it ran on, and has its output; None: unknown.
        started_unix_s: When its container started; 0: it never did, or unknown.
        ended_unix_s: When it ended; 0: unknown.
        task_id: The task that ran it; None: unknown.
        attempt: The number of that task's last container; 0: unknown.
    """

    slot: SlotKey
    service_revision: ServiceRevision
    exit_code: int
    reason: str = ""
    node_id: NodeId | None = None
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    task_id: TaskId | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class VolumeCopy:
    """A stale copy of a volume, which another copy has replaced.

    Attributes:
        node_name: Name of that node; empty: not known.
        generation: Its generation; 0: not known.
        is_made: Its node had reported it, so a report without it shows that it is gone.
        is_given_up: A user gave it up, and the volume started empty.
    """

    node_id: NodeId
    node_name: str = ""
    generation: int = 0
    is_made: bool = False
    is_given_up: bool = False


@dataclass(frozen=True, slots=True)
class VolumePin:
    """The node that holds the current copy of a volume's data.

    Attributes:
        volume: Name of the Docker volume, or path of the bind mount.
        since_unix_s: When it was pinned.
        is_made: The node has reported the volume, so it is never created again, which would lose
            its data.
        export: The network file system that holds the data, "nfs4 files:/srv/shop": any node that
            mounts it at that path qualifies. Empty: the data is on the node.
        generation: Generation of the current copy; it grows when another copy replaces it.
        node_name: Name of the node, for when it is removed; empty: not known.
        stale_copies: Replaced copies that may still exist, oldest first.
        is_given_up: A user has given up the current copy while its node was lost.
        is_removed: The current copy no longer exists: the next task starts with an empty one.
        replication: None: this copy was never replicated.
        operation: The running operation on it, or the last one; None: there was none.
        is_external: The project has only found the volume there, and does not own it.
        is_adopted: The project took the data over, so only `is_from_compose` lets it be deleted.
        unused_copy_node_ids: Other nodes that have a database of this name which no project uses.
        host_path: The host's directory that became this volume in place; empty: none.
        anonymous_key: Of an anonymous volume that its replica needs: SERVICE.SLOT.TASK@PATH.
        left_host_path: The `host_path` that it had before its data went to another node.
        left_node_id: The node of `left_host_path`.
        first_pinned_unix_s: When its data was first pinned, if another copy has replaced that one;
            otherwise 0.
        is_forgotten: It `is_removed` because a user has removed it with Docker, on `node_id`.
        is_from_compose: It `is_adopted`, and Compose created it for this project.
    """

    project: str
    volume: str
    node_id: NodeId
    since_unix_s: float = 0.0
    is_made: bool = False
    export: str = ""
    generation: int = 1
    node_name: str = ""
    stale_copies: tuple[VolumeCopy, ...] = ()
    is_given_up: bool = False
    is_removed: bool = False
    replication: VolumeReplication | None = None
    operation: VolumeOperation | None = None
    is_external: bool = False
    is_adopted: bool = False
    unused_copy_node_ids: tuple[NodeId, ...] = ()
    host_path: str = ""
    anonymous_key: str = ""
    left_host_path: str = ""
    left_node_id: NodeId | None = None
    first_pinned_unix_s: float = 0.0
    is_forgotten: bool = False
    is_from_compose: bool = False

    @property
    def running_operation(self) -> VolumeOperation | None:
        """Its operation, unless that has ended."""
        return self.operation if self.operation is not None and self.operation.step else None

    @property
    def is_held(self) -> bool:
        """Whether an operation or a pending revert keeps all tasks from it."""
        return (self.operation is not None and self.operation.is_holding) or self.is_reverting

    @property
    def is_reverting(self) -> bool:
        """Whether a snapshot has yet to replace its data."""
        return bool(self.replication and self.replication.reverting_to) and not self.is_removed


@dataclass(frozen=True, slots=True)
class NodeVerdict:
    """The leader's stored record that a node is down or was removed.

    Attributes:
        down_since_unix_s: When it went down or was removed; 0: it is not down, or was just removed.
        by: The user who has just removed it; empty: nobody has, or unknown.
    """

    node_id: NodeId
    down_since_unix_s: PlannerTime = NO_TIME
    by: str = ""


@dataclass(frozen=True, slots=True)
class RolloutBatch:
    """Slots that a rollout replaces together.

    Attributes:
        slots: Their numbers, ascending.
        settled_unix_s: When the new tasks of all slots had become healthy or failed; 0: not yet.
    """

    slots: tuple[int, ...] = ()
    settled_unix_s: PlannerTime = NO_TIME


@dataclass(frozen=True, slots=True)
class CanaryVerdict:
    """The progress of a canary update.

    Attributes:
        step: Number of the step, from 1; 0: the steps are over.
        percent: Percent of the traffic that the new revision gets.
        since_unix_s: Since when it gets what the step gives it; 0: its tasks are not ready yet.
        based_unix_s: When the current error measurement window began.
        old_requests: Requests to the old revision that had been counted by then.
        old_errors: Those of them that had failed.
        new_requests: Requests to the new revision.
        new_errors: Those of them that had failed.
        step_successes: Its successful requests that had been counted when the step got its share.
        closed_since_unix_s: Since when a running task of the step has not listened on a port that
            it needs; 0: all do.
    """

    step: int
    percent: int = 0
    since_unix_s: PlannerTime = NO_TIME
    based_unix_s: PlannerTime = NO_TIME
    old_requests: int = 0
    old_errors: int = 0
    new_requests: int = 0
    new_errors: int = 0
    step_successes: int = 0
    closed_since_unix_s: PlannerTime = NO_TIME

    @property
    def old_baseline_counts(self) -> RequestCounts:
        """The old revision's request counts at the start of the window."""
        return RequestCounts(self.old_requests, self.old_errors)

    @property
    def new_baseline_counts(self) -> RequestCounts:
        """The new revision's request counts at the start of the window."""
        return RequestCounts(self.new_requests, self.new_errors)

    def with_new_baseline(
        self, old: RequestCounts, new: RequestCounts, now_unix_s: PlannerTime
    ) -> CanaryVerdict:
        """Return a copy whose error measurement window starts now."""
        return replace(
            self,
            based_unix_s=now_unix_s,
            old_requests=old.requests,
            old_errors=old.errors,
            new_requests=new.requests,
            new_errors=new.errors,
        )

    @property
    def traffic_percent(self) -> int | None:
        """The new revision's traffic percentage for nodes; None: no traffic split."""
        return self.percent if self.step else None


@dataclass(frozen=True, slots=True)
class ErrorComparison:
    """The comparison of two revisions' error rates. The counts are totals at the start of a sample.

    Attributes:
        suspected_unix_s: When the new revision first seemed to fail more often; 0: it does not.
        sampled_unix_s: When the sample of a suspected revision began.
        is_cleared: A suspicion was dismissed, which ends the comparison.
        percent: The new revision's share of the traffic; 0: the traffic is not split.
    """

    old_requests: int = 0
    old_errors: int = 0
    new_requests: int = 0
    new_errors: int = 0
    suspected_unix_s: PlannerTime = NO_TIME
    sampled_unix_s: PlannerTime = NO_TIME
    is_cleared: bool = False
    percent: int = 0


@dataclass(frozen=True, slots=True)
class RolloutVerdict:
    """The state of a service's rollout to another revision.

    Attributes:
        from_revision: The revision that is replaced, and restored when the rollout fails.
        to_revision: The revision that replaces it.
        started_unix_s: When it began.
        batches: The batches whose tasks are still monitored, oldest first.
        failed_slots: Slots whose new task failed, ascending.
        message: One sentence on its progress, or on why it stopped.
        canary: How it moves the traffic; None: task by task.
        is_proven: A new task has outlived `monitor_s`.
        broken_slots: Members of a set that were broken before it began.
        comparison: How the requests to the two revisions compare; None: they are not compared.
        was_steady: The old tasks had been running without failures when it began.
        has_conflict: It failed because an old task did not tolerate a new one beside it.
        stop_first_reason: Why old tasks stop before their successors start; empty: they do not, or
            the file says so.
    """

    service: ServiceKey
    state: RolloutState
    from_revision: ServiceRevision
    to_revision: ServiceRevision
    started_unix_s: float = 0.0
    batches: tuple[RolloutBatch, ...] = ()
    failed_slots: tuple[int, ...] = ()
    message: str = ""
    canary: CanaryVerdict | None = None
    is_proven: bool = False
    broken_slots: tuple[int, ...] = ()
    comparison: ErrorComparison | None = None
    was_steady: bool = False
    has_conflict: bool = False
    stop_first_reason: str = ""

    @property
    def has_failed_requests(self) -> bool:
        """Whether it is paused because its requests went wrong, which no running task disproves."""
        is_suspected = self.comparison is not None and bool(self.comparison.suspected_unix_s)
        return is_suspected and self.state is RolloutState.PAUSED

    @property
    def traffic_percent(self) -> int | None:
        """The new revision's share of the traffic; None: the traffic is not split."""
        if self.canary is not None:
            return self.canary.traffic_percent
        is_running = self.state is RolloutState.RUNNING
        return self.comparison.percent or None if self.comparison and is_running else None


@dataclass(frozen=True, slots=True)
class CronVerdict:
    """The progress of a job's cron schedule.

    Attributes:
        tick_unix_s: All scheduled times up to this one have been handled.
        schedule: The schedule that it refers to, with its time zone. A changed schedule starts from
            when it is first seen.
        waits_unix_s: The scheduled time of a run that waits for the previous one; 0: none.
        skipped_unix_s: The last scheduled time that was skipped; 0: none.
        skipped_reason: Why it did not.
    """

    service: ServiceKey
    tick_unix_s: float
    schedule: str = ""
    waits_unix_s: float = 0.0
    skipped_unix_s: float = 0.0
    skipped_reason: str = ""


@dataclass(frozen=True, slots=True)
class RunVerdict:
    """The result of one run of a job. The last `RUN_HISTORY_MAX` of each job are kept.

    Attributes:
        job: The job, or the service that it was made from.
        run: The run as its service had it.
        created_unix_s: When it was created.
        started_unix_s: When its first container started; 0: none did.
        ended_unix_s: When its last container ended.
        exit_code: 0: all of it completed; else that of the first slot that failed.
        reason: Why that one failed, for display; may be empty.
        node_ids: The nodes that have its output, at most 100.
        by: Who asked for it, or applied the job; empty: unknown.
    """

    job: ServiceKey
    run: JobRun
    created_unix_s: float
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    exit_code: int = 0
    reason: str = ""
    node_ids: tuple[NodeId, ...] = ()
    by: str = ""


@dataclass(frozen=True, slots=True)
class ScalingVerdict:
    """The replica count that the autoscaler chose for a service.

    Attributes:
        service_revision: The revision that it applies to; a newer one starts with its own count.
        replicas: Overrides the revision's replica count.
        since_unix_s: When that was decided.
        reason: Why, for display.
    """

    service: ServiceKey
    service_revision: ServiceRevision
    replicas: int
    since_unix_s: float = 0.0
    reason: str = ""


@dataclass(frozen=True, slots=True)
class SigningKey:
    """A CA's certificate and encrypted private key.

    Attributes:
        certificate: Its certificate, PEM.
        private_key: PEM, encrypted; empty: the CA is still trusted but no longer signs.
        sealed_by: Number of the key that encrypted it.
        created_unix_s: When it was created.
    """

    certificate: bytes
    private_key: bytes = b""
    sealed_by: int = 0
    created_unix_s: float = 0.0

    def __repr__(self) -> str:
        """Return when it was made, never the key."""
        return f"SigningKey(created_unix_s={self.created_unix_s})"


@dataclass(frozen=True, slots=True)
class AuthorityRecord:
    """The CAs of a cluster that issues its own certificates.

    Attributes:
        cluster: For nodes and users. The first signs; all are trusted. At most 8.
        store: For etcd's members and the schedulers' etcd clients. The first signs.
        retired_cross_signatures: Certificates (PEM) in which retired CAs sign their successors,
            newest first. Deploy keys that pin such a CA verify the cluster through them.
    """

    cluster: tuple[SigningKey, ...] = ()
    store: tuple[SigningKey, ...] = ()
    retired_cross_signatures: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class DeployKeyRecord:
    """A deploy key.

    Attributes:
        key: Its metadata.
        certificate: Its own CA (PEM), which verifies its holders' certificates.
        user_created_unix_s: Distinguishes its user from a later one of the same name.
    """

    key: DeployKey
    certificate: bytes = b""
    user_created_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class TokenRecord:
    """A join token, and its CA certificate (PEM), which verifies its holders' certificates."""

    token: JoinToken
    certificate: bytes = b""


@dataclass(frozen=True, slots=True)
class SealedKey:
    """An encryption key of secrets. Schedulers keep the plain keys in a file.

    Attributes:
        number: The beginning of its digest, as in `ContentRecord.sealed_by`.
        content: The key, encrypted with an older one; empty: all schedulers have it.
        sealed_by: Number of the key that encrypted it.
        created_unix_s: When it was created; 0: with the cluster.
    """

    number: int
    content: bytes = b""
    sealed_by: int = 0
    created_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class SealingRecord:
    """The state of secret key rotation. Schedulers drop unlisted keys from their files.

    Attributes:
        keys: The newest first, at most 8.
        sealing: Number of the current key, which encrypts new data.
        holders: Ids of the schedulers that have the newest in their file.
    """

    keys: tuple[SealedKey, ...] = ()
    sealing: int = 0
    holders: tuple[SchedulerId, ...] = ()


@dataclass(frozen=True, slots=True)
class SyncedService:
    """A service as a sync applied it.

    Attributes:
        service_revision: Its revision after the apply.
        request_id: The call that created that revision; numbers start again after `dray down`.
        fingerprint: Digest of what counts as drift; the revision itself may be pruned.
    """

    name: str
    service_revision: int
    request_id: RequestId
    fingerprint: bytes


@dataclass(frozen=True, slots=True)
class SyncDeployment:
    """The last apply of a sync, stored in the same transaction as the project.

    Attributes:
        commit: The newest commit with this content.
        digest: Salted digest of the loaded project.
        deployed_unix_s: When it was applied.
        services: The services of the commit; at most 1,000.
        warnings: The loader's warnings; at most 20.
        request_id: The `SyncRecord.request_id` with whose settings it was loaded.
        files: Paths of the Compose files and of their variables in the repository.
    """

    commit: str
    digest: bytes
    deployed_unix_s: float = 0.0
    services: tuple[SyncedService, ...] = ()
    warnings: tuple[str, ...] = ()
    request_id: RequestId | None = None
    files: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SyncRecord:
    """A project that follows a git branch.

    Attributes:
        request_id: The call that set `spec`, `user` and `credentials`.
        user: The user whose rights it has; empty in a cluster without users.
        user_created_unix_s: Distinguishes that user from a later one of the same name.
        credentials: A `SyncCredentials`, encrypted.
        sealed_by: Number of the key that encrypted them; 0: they are not encrypted.
        salt: Salt of `SyncDeployment.digest`.
        is_paused: Nothing is fetched or applied.
        requested_run: Number of the last run that a user or a webhook requested.
        finished_run: Number of the last requested run that has finished.
        forced_run: Number of the last run that was requested with `force`.
        head_commit: The newest commit that was seen on the branch; empty: none.
        problem: Why the last run failed; empty: it did not.
        deployment: The last apply, if there was one.
        rolled_back_commits: Commits that are not retried, oldest first; at most 100.
        preview: Set if another sync created it for a branch.
        branches: The branches that match `spec.previews`, with or without a preview; at most 500.
        build: The latest build, if there was one.
        images: For each image name, the newest build and the deployed one.
        credentials_user: The user who last gave it a password, key or login; empty: unknown.
        has_webhook: It has a webhook secret, so the ingress serves its webhook.
        reported: The last commit status, if one was sent.
    """

    project: str
    spec: SyncSpec
    request_id: RequestId
    user: str = ""
    user_created_unix_s: float = 0.0
    credentials: bytes = field(default=b"", repr=False)
    sealed_by: int = 0
    salt: bytes = b""
    is_paused: bool = False
    requested_run: int = 0
    finished_run: int = 0
    forced_run: int = 0
    head_commit: str = ""
    problem: str = ""
    deployment: SyncDeployment | None = None
    rolled_back_commits: tuple[str, ...] = ()
    preview: PreviewOrigin | None = None
    branches: tuple[PreviewBranch, ...] = ()
    build: SyncBuild | None = None
    images: tuple[SyncImage, ...] = ()
    credentials_user: str = ""
    has_webhook: bool = False
    reported: ReportedStatus | None = None


@dataclass(frozen=True, slots=True)
class IngressKey:
    """An ingress certificate, ACME account or local CA, with its private key.

    Attributes:
        name: Host name that the certificate is for; `ACCOUNT`, `AUTHORITY`, or `ORDER` and a host.
        public: The certificate chain, PEM, or an account's or order's URL. Empty: none yet.
        private_key: PEM, encrypted.
        sealed_by: Number of the key that encrypted it; 0: it is not encrypted.
        issuer: Who issued it, or is asked to.
        begins_unix_s: Start of the certificate's validity.
        ends_unix_s: Its expiry.
        problem: Why the last attempt to obtain a certificate failed; empty: it did not.
        failures: Consecutive failed attempts.
        failed_unix_s: When the last one failed.
        certificate_issuer: Who issued `public`, while attempts at another `issuer` fail. Empty:
            `issuer`.
        retry_after_unix_s: The CA's Retry-After of the last failure; 0: none.
        suggested_renewal_unix_s: When the CA suggests renewing (RFC 9773); 0: it does not.
        requested_unix_s: When a user asked for an attempt that has not finished yet; 0: none.
        expiry_reported_unix_s: When the last event about its expiry was recorded; 0: never.
    """

    ACCOUNT: ClassVar[str] = "@account"
    """Name of the ACME account's key."""
    AUTHORITY: ClassVar[str] = "@authority"
    """Name of the key that signs certificates for names that are not public."""
    ORDER: ClassVar[str] = "@order:"
    """Prefix of the key of an ACME order that is being finalized."""

    name: str
    public: bytes = b""
    private_key: bytes = field(default=b"", repr=False)
    sealed_by: int = 0
    issuer: str = ""
    begins_unix_s: float = 0.0
    ends_unix_s: float = 0.0
    problem: str = ""
    failures: int = 0
    failed_unix_s: float = 0.0
    certificate_issuer: str = ""
    retry_after_unix_s: float = 0.0
    suggested_renewal_unix_s: float = 0.0
    requested_unix_s: float = 0.0
    expiry_reported_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class MoveRecord:
    """The target of a cluster's migration to mTLS. The leader notifies all nodes, then deletes it.

    Attributes:
        scheduler: Address of the scheduler to rejoin.
        token: Join token for workers.
        manager_token: Join token for managers.
    """

    scheduler: str
    token: str = field(repr=False)
    manager_token: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class RebalanceOrder:
    """A user's request to rebalance.

    Attributes:
        goal: What it aims at.
        moves_max: Most moves.
        by: Who asked; empty: unknown.
        avoids_pauses: It pauses no service to move its data, unless that says `rebalance: on`.
    """

    run_id: RequestId
    goal: RebalanceGoal
    moves_max: int
    by: str = ""
    avoids_pauses: bool = False


@dataclass(frozen=True, slots=True)
class RebalancingRecord:
    """The rebalancing settings and requests of users.

    Attributes:
        settings: Automatic rebalancing settings.
        order: The last rebalancing request, or None.
        stopped: Id of a run that was told to start no more moves, or None.
    """

    settings: RebalanceSettings = RebalanceSettings()
    order: RebalanceOrder | None = None
    stopped: RequestId | None = None


@dataclass(frozen=True, slots=True)
class TaskMove:
    """One task that rebalancing moves to another node.

    Attributes:
        task_id: The task that stops once its replacement runs.
        to_node: The node of its successor.
        since_unix_s: When this was decided.
        is_given_up: The replacement failed to run: it is stopped, and the task stays.
        is_with_data: The replication loop moves the task's volumes, and stops it first.
        has_data_arrived: It has done that; `since_unix_s` is then when that was seen.
    """

    slot: SlotKey
    task_id: TaskId
    from_node: NodeId
    to_node: NodeId
    since_unix_s: PlannerTime
    is_given_up: bool = False
    is_with_data: bool = False
    has_data_arrived: bool = False


@dataclass(frozen=True, slots=True)
class MovesRun:
    """One rebalancing operation and its progress.

    Attributes:
        goal: What it aims at.
        is_automatic: The cluster began it by itself.
        reason: Why it began.
        by: Who asked for it; empty: nobody, or unknown.
        started_unix_s: When it began.
        ended_unix_s: When it ended; 0: it goes on.
        moves_left: How many further moves it may begin.
        moved: Tasks that have moved.
        failed: Tasks whose successor did not run.
        left_alone: Services that it skips from now on, because one of their moves failed.
        is_relief: It only relieves nodes that are out of memory.
        avoids_pauses: See `RebalanceOrder`.
    """

    run_id: RequestId
    goal: RebalanceGoal
    is_automatic: bool = False
    reason: str = ""
    by: str = ""
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    moves_left: int = 0
    moved: int = 0
    failed: int = 0
    moves: tuple[TaskMove, ...] = ()
    left_alone: tuple[ServiceKey, ...] = ()
    is_relief: bool = False
    avoids_pauses: bool = False


@dataclass(frozen=True, slots=True)
class MovesRecord:
    """The leader's rebalancing state.

    Attributes:
        run: The last run, or None.
        order_id: The last request that was started, or None.
        node_ids: The nodes at the last rebalancing; any other node is new or has returned.
        looked_unix_s: When the daily check last ran; 0: never.
        reliefs: The moves of the last day that relieved a node's memory, dated by their end.
        is_usage_reviewed: The tasks were placed by usage, or a rebalancing was considered after the
            upgrade to that.
        is_grouping_reviewed: The same for the placement that keeps projects together.
    """

    run: MovesRun | None = None
    order_id: RequestId | None = None
    node_ids: tuple[NodeId, ...] = ()
    looked_unix_s: float = 0.0
    reliefs: tuple[TaskMove, ...] = ()
    is_usage_reviewed: bool = False
    is_grouping_reviewed: bool = False
