"""The records that the scheduler stores beside the values of `dray.model`.

`codec` encodes them. The messages of the same names are in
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
    ProjectSpec,
    RequestCounts,
    ServiceKey,
    ServiceRevision,
    SlotKey,
)
from dray.names import ClusterId, NodeId, RequestId, SchedulerId, TaskId
from dray.views import JoinToken, RebalanceGoal, RebalanceSettings, RolloutState

__all__ = [
    "ApplyUndo",
    "AuthorityRecord",
    "CanaryVerdict",
    "ContentRecord",
    "CronVerdict",
    "EnvironmentRecord",
    "EventBatch",
    "IngressKey",
    "JobVerdict",
    "KeyringRecord",
    "LeaderRecord",
    "MoveRecord",
    "MovesRecord",
    "MovesRun",
    "NodeVerdict",
    "PendingRecord",
    "ProjectRecord",
    "Promotion",
    "RebalanceOrder",
    "RebalancingRecord",
    "RequestRecord",
    "RevisionCounter",
    "RolloutBatch",
    "RolloutVerdict",
    "RunVerdict",
    "ScalingVerdict",
    "SchedulerRecord",
    "SealedKey",
    "SealingRecord",
    "ServiceUndo",
    "SigningKey",
    "StagedRecord",
    "StagedWrite",
    "TaskMove",
    "TokenRecord",
    "VolumeCopy",
    "VolumePin",
]


@dataclass(frozen=True, slots=True)
class LeaderRecord:
    """The leader. The create revision of its key is the other half of the epoch.

    Attributes:
        scheduler_id: The scheduler.
        cluster_id: Its cluster.
        generation: Generation of the cluster when it was elected.
        address: Where nodes and users reach it, "10.0.0.1:7400".
        node_id: Node id of its host; None: it runs on a machine that is no node.
        version: Its version of dray.
        since_unix_s: When it was elected.
        lease: Its lease, which a scheduler that has proof of its death revokes.
    """

    scheduler_id: SchedulerId
    cluster_id: ClusterId
    generation: int
    address: str
    node_id: NodeId | None = None
    version: str = ""
    since_unix_s: float = 0.0
    lease: int = 0


@dataclass(frozen=True, slots=True)
class SchedulerRecord:
    """A running scheduler; the key is on a lease.

    Attributes:
        scheduler_id: The scheduler.
        address: Where nodes and users reach it, "10.0.0.1:7400".
        version: Its version of dray.
        node_id: Node id of its host; None: it runs on a machine that is no node.
        since_unix_s: When it started.
        reads: Its `codec.READS`: the newest records of the store that it can read.
        backup_problem: Why its last backup of the cluster failed; empty: it did not, or makes none.
        store_signer: Id of the authority that has signed what its machine's etcd shows; empty: dray
            does not run one there, or an older release started it.
        store_trusted: Ids of the authorities that this etcd trusts until it starts again.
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


@dataclass(frozen=True, slots=True)
class KeyringRecord:
    """The keys of gossip: all of them decrypt, the primary one encrypts. At most 8."""

    keys: tuple[GossipKey, ...] = ()


@dataclass(frozen=True, slots=True)
class RevisionCounter:
    """The highest revision number that a service has had."""

    service: str
    service_revision: ServiceRevision


@dataclass(frozen=True, slots=True)
class Promotion:
    """Somebody has said that a canary update is to go on.

    Attributes:
        service: Name of the service.
        service_revision: The revision that it is updated to.
        step: The step that it is to leave: said twice, it counts once.
    """

    service: str
    service_revision: ServiceRevision
    step: int


@dataclass(frozen=True, slots=True)
class ServiceUndo:
    """What an apply replaced of one service.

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
    """What an apply replaced in a project.

    Attributes:
        parts: The earlier form of the networks, volumes and configs that it changed or removed.
        services: The services that it changed, sorted by name.
        contents: The earlier contents of those configs.
    """

    parts: ProjectSpec
    services: tuple[ServiceUndo, ...] = ()
    contents: tuple[ContentRef, ...] = ()


@dataclass(frozen=True, slots=True)
class ProjectRecord:
    """A project, without its services and contents. Its revision is the key's mod revision.

    Attributes:
        spec: Its specification, with `services` empty and without the bytes of configs and secrets.
        contents: Its configs, secrets and registry credentials; each is stored under its digest.
        created_unix_s: When it was first applied.
        updated_unix_s: When it was last applied.
        is_removing: Its services are gone; the record goes when its last task has ended.
        remove_volumes: Its volumes go with it.
        counters: The last revision number of each service that it ever had, sorted by name, so
            that a service which is added again goes on counting. At most 10,000.
        request_id: The call that wrote it last, or None.
        by: The user who made that call; empty: it is not known.
        promotions: Updates that are to go on, at most one a service, sorted by its name.
        undo: What undoes the last apply; None: there is nothing to undo.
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


@dataclass(frozen=True, slots=True)
class ContentRecord:
    """The bytes of a config, a secret or credentials; they never show in `repr`.

    Attributes:
        ref: What it is.
        content: The bytes; sealed for secrets and credentials.
        salt: Salt of the digest; empty for configs.
        sealed_by: Number of the key that sealed it; 0: it is not sealed.
        created_unix_s: When it was stored.
    """

    ref: ContentRef
    content: bytes = b""
    salt: bytes = b""
    sealed_by: int = 0
    created_unix_s: float = 0.0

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
    """A change of a project that holds, and whose writes are still being carried out."""

    change_id: RequestId


@dataclass(frozen=True, slots=True)
class RequestRecord:
    """The answer to a call that may be repeated.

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
    """The events in one slot of the ring, by sequence."""

    events: tuple[Event, ...] = ()


@dataclass(frozen=True, slots=True)
class JobVerdict:
    """The final result of one slot of a job.

    Attributes:
        slot: The slot.
        service_revision: The revision that it ran.
        exit_code: 0: it completed.
        reason: The reason that its node reported, for people; may be empty.
        node_id: The node that it ran on, and has its output; None: it is not known.
        started_unix_s: When its container started; 0: it never did, or it is not known.
        ended_unix_s: When it ended; 0: it is not known.
    """

    slot: SlotKey
    service_revision: ServiceRevision
    exit_code: int
    reason: str = ""
    node_id: NodeId | None = None
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class VolumeCopy:
    """A copy of a volume that another one has replaced.

    Attributes:
        node_id: Its node.
        node_name: Name of that node; empty: not known.
        generation: Its generation; 0: not known.
        is_made: Its node had reported it, so a report without it shows that it is gone.
    """

    node_id: NodeId
    node_name: str = ""
    generation: int = 0
    is_made: bool = False


@dataclass(frozen=True, slots=True)
class VolumePin:
    """The node that holds the current copy of a volume's data.

    Attributes:
        project: The project.
        volume: Name of the Docker volume, or path of the bind mount.
        node_id: The node.
        since_unix_s: When it was pinned.
        is_made: The node has reported the volume, so it is never created again, which would lose
            its data.
        export: Data on a network file system, "nfs4 files:/srv/shop": any node that has the same at
            that path will do. Empty: the data is on the node.
        generation: Generation of the current copy; it grows when another copy replaces it.
        node_name: Name of the node, for when it is removed; empty: not known.
        stale_copies: Replaced copies that may still exist, oldest first.
        is_given_up: A user has given up the current copy while its node was lost.
        is_removed: The current copy no longer exists: the next task starts with an empty one.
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


@dataclass(frozen=True, slots=True)
class NodeVerdict:
    """The leader's lasting conclusion about a node.

    Attributes:
        node_id: The node.
        down_since_unix_s: When it went down or was removed; 0: it is not down, or was just removed.
        by: The user who has just removed it; empty: nobody has, or it is not known.
    """

    node_id: NodeId
    down_since_unix_s: float = 0.0
    by: str = ""


@dataclass(frozen=True, slots=True)
class RolloutBatch:
    """Slots that a rollout replaces together.

    Attributes:
        slots: Their numbers, ascending.
        settled_unix_s: When the new tasks of all slots had become healthy or failed; 0: not yet.
    """

    slots: tuple[int, ...] = ()
    settled_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class CanaryVerdict:
    """How far a canary update is.

    Attributes:
        step: Number of the step, from 1; 0: the steps are over.
        percent: Per cent of the traffic that the new revision gets.
        since_unix_s: Since when it gets what the step gives it; 0: its tasks are not ready yet.
        based_unix_s: When the present look at its errors began.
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
    since_unix_s: float = 0.0
    based_unix_s: float = 0.0
    old_requests: int = 0
    old_errors: int = 0
    new_requests: int = 0
    new_errors: int = 0
    step_successes: int = 0
    closed_since_unix_s: float = 0.0

    @property
    def old_base(self) -> RequestCounts:
        """What had been counted of the old revision when the look began."""
        return RequestCounts(self.old_requests, self.old_errors)

    @property
    def new_base(self) -> RequestCounts:
        """The same of the new one."""
        return RequestCounts(self.new_requests, self.new_errors)

    def based_on(self, old: RequestCounts, new: RequestCounts, now_unix_s: float) -> CanaryVerdict:
        """Return it with a look at errors that begins now."""
        return replace(
            self,
            based_unix_s=now_unix_s,
            old_requests=old.requests,
            old_errors=old.errors,
            new_requests=new.requests,
            new_errors=new.errors,
        )

    @property
    def share(self) -> int | None:
        """What nodes are told of the new revision: its per cent; None: it is like any other."""
        return self.percent if self.step else None


@dataclass(frozen=True, slots=True)
class RolloutVerdict:
    """The state of a service's rollout to another revision.

    Attributes:
        service: The service.
        state: Its state.
        from_revision: The revision that is replaced, and restored when the rollout fails.
        to_revision: The revision that replaces it.
        started_unix_s: When it began.
        batches: The batches whose tasks are still monitored, oldest first.
        failed_slots: Slots whose new task failed, ascending.
        message: One sentence on its progress, or on why it stopped.
        canary: How it moves the traffic; None: task by task.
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


@dataclass(frozen=True, slots=True)
class CronVerdict:
    """How far the clock of a job has come.

    Attributes:
        service: The job.
        tick_unix_s: It was decided of every tick up to this time.
        schedule: The schedule that this was counted by, with its time zone. Another one is counted
            from the time at which it is first seen.
        waits_unix_s: A tick that waits for the end of the run before it; 0: none does.
        skipped_unix_s: The last tick that the job did not run for; 0: there was none.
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
    """How one run of a job ended. The last `RUNS_KEPT` of each job are kept.

    Attributes:
        job: The job, or the service that it was made from.
        run: The run as its service had it.
        created_unix_s: When it was made.
        started_unix_s: When its first container started; 0: none did.
        ended_unix_s: When its last container ended.
        exit_code: 0: all of it completed; else that of the first slot that failed.
        reason: Why that one failed, for people; may be empty.
        node_ids: The nodes that have its output, at most 100.
        by: Who asked for it, or applied the job; empty: it is not known.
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
    """How many replicas the leader has decided on for a service that is scaled automatically.

    Attributes:
        service: The service.
        service_revision: The revision that it holds for: a newer one starts with its own number.
        replicas: What it has instead of the revision's number.
        since_unix_s: When that was decided.
        reason: Why, for people.
    """

    service: ServiceKey
    service_revision: ServiceRevision
    replicas: int
    since_unix_s: float = 0.0
    reason: str = ""


@dataclass(frozen=True, slots=True)
class SigningKey:
    """A key that signs certificates, with its own certificate.

    Attributes:
        certificate: Its certificate, PEM.
        private_key: PEM, sealed; empty: what it signed is trusted, and it signs no more.
        sealed_by: Number of the key that sealed it.
        created_unix_s: When it was made.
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
    """The authorities of a cluster that issues its own certificates.

    Attributes:
        cluster: For machines and people. The first signs; all are trusted. At most 8.
        store: For the store's members, and for schedulers at the store. The first signs.
    """

    cluster: tuple[SigningKey, ...] = ()
    store: tuple[SigningKey, ...] = ()


@dataclass(frozen=True, slots=True)
class TokenRecord:
    """A token, and its certificate (PEM), which signs those that its users show."""

    token: JoinToken
    certificate: bytes = b""


@dataclass(frozen=True, slots=True)
class SealedKey:
    """A key that secrets are sealed with. Schedulers have the keys themselves in a file.

    Attributes:
        number: The beginning of its digest, as in `ContentRecord.sealed_by`.
        content: The key, sealed with an older one; empty: all schedulers have it.
        sealed_by: Number of the key that sealed it.
        created_unix_s: When it was made; 0: with the cluster.
    """

    number: int
    content: bytes = b""
    sealed_by: int = 0
    created_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class SealingRecord:
    """The keys that schedulers have, once one was replaced. Others in their files are forgotten.

    Attributes:
        keys: The newest first, at most 8.
        sealing: Number of the one that seals.
        holders: Ids of the schedulers that have the newest in their file.
    """

    keys: tuple[SealedKey, ...] = ()
    sealing: int = 0
    holders: tuple[SchedulerId, ...] = ()


@dataclass(frozen=True, slots=True)
class IngressKey:
    """A private key of the cluster's proxies, and what belongs to it.

    Attributes:
        name: Host name that the certificate is for; `ACCOUNT` or `AUTHORITY`.
        public: The certificate and those between it and its authority, PEM; of an account its
            address. Empty: there is none yet.
        private_key: PEM, sealed.
        sealed_by: Number of the key that sealed it; 0: it is not sealed.
        issuer: Who issued it, or is asked to.
        begins_unix_s: From when on the certificate holds.
        ends_unix_s: Until when.
        problem: Why the last try to get another one failed; empty: it did not.
        failures: Tries that have failed in a row.
        failed_unix_s: When the last one failed.
    """

    ACCOUNT: ClassVar[str] = "@account"
    """Name of the key of the account at a certificate authority."""
    AUTHORITY: ClassVar[str] = "@authority"
    """Name of the key that signs certificates for names that are not public."""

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


@dataclass(frozen=True, slots=True)
class MoveRecord:
    """Where a cluster goes that gets certificates. The leader tells all nodes, then deletes it.

    Attributes:
        scheduler: Address of the scheduler that will answer there.
        token: For workers.
        manager_token: For machines that have a scheduler.
    """

    scheduler: str
    token: str = field(repr=False)
    manager_token: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class RebalanceOrder:
    """Moves that a user has asked for.

    Attributes:
        run_id: Id of the run.
        goal: What it aims at.
        moves_max: Most moves.
        by: Who asked; empty: it is not known.
    """

    run_id: RequestId
    goal: RebalanceGoal
    moves_max: int
    by: str = ""


@dataclass(frozen=True, slots=True)
class RebalancingRecord:
    """What users have said about moving tasks to even out the nodes.

    Attributes:
        settings: What the cluster does by itself.
        order: The last moves that were asked for, or None.
        stopped: Id of the run that begins no further moves, or None.
    """

    settings: RebalanceSettings = RebalanceSettings()
    order: RebalanceOrder | None = None
    stopped: RequestId | None = None


@dataclass(frozen=True, slots=True)
class TaskMove:
    """One task that is to go to another node.

    Attributes:
        slot: Its slot.
        task_id: The task that ends once its successor runs.
        from_node: Its node.
        to_node: The node of its successor.
        since_unix_s: When this was decided.
        is_given_up: The successor does not run: it ends, and the task stays.
    """

    slot: SlotKey
    task_id: TaskId
    from_node: NodeId
    to_node: NodeId
    since_unix_s: float
    is_given_up: bool = False


@dataclass(frozen=True, slots=True)
class MovesRun:
    """Moves that belong together.

    Attributes:
        run_id: Its id.
        goal: What it aims at.
        is_automatic: The cluster began it by itself.
        reason: Why it began.
        by: Who asked for it; empty: nobody, or it is not known.
        started_unix_s: When it began.
        ended_unix_s: When it ended; 0: it goes on.
        moves_left: How many further moves it may begin.
        moved: Tasks that have moved.
        failed: Tasks whose successor did not run.
        moves: Tasks on the move.
        left_alone: Services that it leaves alone from now on, since a move of theirs failed.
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


@dataclass(frozen=True, slots=True)
class MovesRecord:
    """What the leader does to even out the nodes.

    Attributes:
        run: The last run, or None.
        order_id: The last order that was taken up, or None.
        node_ids: The nodes that tasks were evened out over: another one is new, or is back.
        looked_unix_s: When the daily look was taken last; 0: never.
    """

    run: MovesRun | None = None
    order_id: RequestId | None = None
    node_ids: tuple[NodeId, ...] = ()
    looked_unix_s: float = 0.0
