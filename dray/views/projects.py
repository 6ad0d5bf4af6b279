"""Defines API responses about projects, services, rollouts and deployment plans."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.model import ProjectSource, ProjectSpec, PublishedPort, ServiceRecord, SlotKey
from dray.views.header import NO_HEADER, ResponseHeader
from dray.views.slots import SlotStateCount

__all__ = [
    "ApplyProjectResponse",
    "CanaryStatus",
    "ChangeKind",
    "DiffRevisionsResponse",
    "GetConfigResponse",
    "GetProjectResponse",
    "GetServiceResponse",
    "ListProjectsResponse",
    "ListRevisionsResponse",
    "ListServicesResponse",
    "NodeRefusal",
    "PendingExplanation",
    "PlannedAction",
    "PlannedActionKind",
    "Project",
    "PromoteServiceResponse",
    "RefusalCount",
    "RemoveProjectResponse",
    "RestartServicesResponse",
    "RevertProjectResponse",
    "RevertServiceResponse",
    "Rollout",
    "RolloutState",
    "ScaleServicesResponse",
    "SecretTime",
    "Service",
    "ServiceChange",
    "SpecChange",
]


class ChangeKind(enum.Enum):
    """The kind of change to a service."""

    UNCHANGED = 1
    CREATED = 2
    UPDATED = 3
    """It changed, its running tasks stay."""
    REPLACED = 4
    """It changed, its running tasks are replaced."""
    REMOVED = 5
    KEPT = 6
    """It is not in the file any more and stays."""


@dataclass(frozen=True, slots=True)
class SpecChange:
    """One difference between two specs.

    Attributes:
        path: In the words of the Compose file: "deploy.replicas", "environment.TOKEN".
        before: Its value before, for display; empty: it was not set. Secrets are never shown.
        after: Its value after.
        replaces_tasks: It replaces running tasks.
    """

    path: str
    before: str = ""
    after: str = ""
    replaces_tasks: bool = False


@dataclass(frozen=True, slots=True)
class ServiceChange:
    """The change that a write made to one service.

    Attributes:
        service: Its name.
        kind: What happened.
        revision: Its revision afterwards.
        old_revision: Its revision before; 0: none.
        changes: What differs, at most 100.
    """

    service: str
    kind: ChangeKind
    revision: int = 0
    old_revision: int = 0
    changes: tuple[SpecChange, ...] = ()


class PlannedActionKind(enum.Enum):
    """What a planned action does."""

    CREATE = 1
    STOP = 2
    MOVE = 3


@dataclass(frozen=True, slots=True)
class PlannedAction:
    """One action of a plan: a slot, its old and new node names (empty: none), and the reason."""

    kind: PlannedActionKind
    slot: SlotKey
    from_node: str = ""
    to_node: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class RefusalCount:
    """How many nodes placement rejected for one reason: a constant phrase, and a description."""

    reason: str
    nodes: int = 0
    text: str = ""


@dataclass(frozen=True, slots=True)
class NodeRefusal:
    """All reasons why placement rejected one node, with figures."""

    node: str
    reasons: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PendingExplanation:
    """Why slots are pending.

    Attributes:
        slots: The slots.
        summary: One sentence in the words of the Compose file.
        refusals: How many nodes were refused for what; each counts once, for its first reason.
        nodes: What each node lacks, nearest first, at most 100.
        smallest_change: The smallest change that would let all of them run, or how many of them;
            empty: none was found.
    """

    slots: tuple[SlotKey, ...] = ()
    summary: str = ""
    refusals: tuple[RefusalCount, ...] = ()
    nodes: tuple[NodeRefusal, ...] = ()
    smallest_change: str = ""


@dataclass(frozen=True, slots=True)
class Project:
    """A project at a glance.

    Attributes:
        name: Its name.
        revision: Store revision of its last change, for `if_revision`.
        created_unix_s: When it was first applied.
        updated_unix_s: When it was last applied.
        services: Number of services.
        slots: Number of slots in each state that occurs.
        is_removing: It goes when its last task has ended.
        ports: What its services publish, at most 51: lists show 50, and that there are more.
        source: The files that it was last deployed from; None: unknown.
    """

    name: str
    revision: int = 0
    created_unix_s: float = 0.0
    updated_unix_s: float = 0.0
    services: int = 0
    slots: tuple[SlotStateCount, ...] = ()
    is_removing: bool = False
    ports: tuple[PublishedPort, ...] = ()
    source: ProjectSource | None = None


class RolloutState(enum.Enum):
    """The state of a rolling update."""

    RUNNING = 1
    PAUSED = 2
    """It stopped after failures, as its policy says, and waits for an operator."""
    ROLLING_BACK = 3
    COMPLETED = 4
    ROLLED_BACK = 5


@dataclass(frozen=True, slots=True)
class CanaryStatus:
    """The progress of a canary update.

    Attributes:
        step: Number of the step, from 1.
        steps: Number of steps.
        percent: Percent of the traffic that the new revision gets now.
        until_unix_s: When the next step is due; 0: when all its tasks are ready, or on promotion.
        is_held: It waits for a user to promote it.
        old_requests: Requests that the cluster's proxies sent to the old revision, lately.
        old_errors: Those of them that failed.
        new_requests: Requests to the new revision.
        new_errors: Those of them that failed.
    """

    step: int
    steps: int
    percent: int = 0
    until_unix_s: float = 0.0
    is_held: bool = False
    old_requests: int = 0
    old_errors: int = 0
    new_requests: int = 0
    new_errors: int = 0


@dataclass(frozen=True, slots=True)
class Rollout:
    """The replacement of tasks of one revision by those of another.

    Attributes:
        state: How far.
        from_revision: Revision that is replaced.
        to_revision: Revision that replaces it.
        updated: Slots that run the new revision and are healthy.
        total: Slots in all.
        failed: New tasks that failed.
        started_unix_s: When it began.
        message: One sentence on how it stands, or why it stopped.
        canary: How it moves the traffic; None: task by task, or it is over.
    """

    state: RolloutState
    from_revision: int = 0
    to_revision: int = 0
    updated: int = 0
    total: int = 0
    failed: int = 0
    started_unix_s: float = 0.0
    message: str = ""
    canary: CanaryStatus | None = None


@dataclass(frozen=True, slots=True)
class Service:
    """A service's desired state and status.

    Attributes:
        record: The revision asked for.
        slots: Number of slots in each state that occurs.
        desired: Slots asked for; of a global service, nodes that fit.
        is_converged: Every slot runs the newest revision and is healthy, or, where nothing checks
            that, has run for the update's monitoring time, and no rollout is in progress. A slot
            that has completed counts when its restart policy leaves it at that; of a job, all must.
        rollout: The replacement of its tasks; None: there never was one.
        problems: Why slots are not as asked for, most frequent first, then what images they wait
            for; at most 10.
        watched_until_unix_s: If only the monitoring period keeps it from being converged: when that
            ends, by the scheduler's clock. Otherwise 0.
        failed: Slots that have failed and are not run again until the service is changed.
        blocked_reason: Why it cannot converge until a user acts: another program holds its port,
            its routes are rejected, or a dependency has ended for good. Empty: waiting may help.
        unpublished_nodes: Ready nodes that refuse one of its ports in ingress mode, or have not
            confirmed them.
    """

    record: ServiceRecord
    slots: tuple[SlotStateCount, ...] = ()
    desired: int = 0
    is_converged: bool = False
    rollout: Rollout | None = None
    problems: tuple[str, ...] = ()
    watched_until_unix_s: float = 0.0
    failed: int = 0
    blocked_reason: str = ""
    unpublished_nodes: int = 0


@dataclass(frozen=True, slots=True)
class ApplyProjectResponse:
    """The changes that a deployment made, or would make.

    Attributes:
        header: The response header.
        revision: The project's revision afterwards.
        services: One entry a service that the project has or had.
        actions: With `dry_run`: what the leader would do, as of now.
        unplaced: With `dry_run`: slots that fit on no node.
        is_repeated: The same `request_id` had been carried out before: this is its result.
    """

    header: ResponseHeader = NO_HEADER
    revision: int = 0
    services: tuple[ServiceChange, ...] = ()
    actions: tuple[PlannedAction, ...] = ()
    unplaced: tuple[PendingExplanation, ...] = ()
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class SecretTime:
    """When a project got the current content of the secret with this key."""

    key: str
    updated_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class GetProjectResponse:
    """One project's status and spec. Contents of secrets are empty; their times are on request."""

    header: ResponseHeader = NO_HEADER
    project: Project | None = None
    spec: ProjectSpec | None = None
    secret_times: tuple[SecretTime, ...] = ()


@dataclass(frozen=True, slots=True)
class GetConfigResponse:
    """The content of a config."""

    header: ResponseHeader = NO_HEADER
    content: bytes = b""


@dataclass(frozen=True, slots=True)
class ListProjectsResponse:
    """Projects by name; an empty token: this is the last page."""

    header: ResponseHeader = NO_HEADER
    projects: tuple[Project, ...] = ()
    next_page_token: str = ""


@dataclass(frozen=True, slots=True)
class RemoveProjectResponse:
    """What the removal does: how many tasks are being stopped, which volumes are removed."""

    header: ResponseHeader = NO_HEADER
    tasks: int = 0
    volumes: tuple[str, ...] = ()
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class GetServiceResponse:
    """One service."""

    header: ResponseHeader = NO_HEADER
    service: Service | None = None


@dataclass(frozen=True, slots=True)
class ListServicesResponse:
    """Services by project and name."""

    header: ResponseHeader = NO_HEADER
    services: tuple[Service, ...] = ()
    next_page_token: str = ""


@dataclass(frozen=True, slots=True)
class ScaleServicesResponse:
    """What scaling did: the project's revision afterwards, and one entry a service."""

    header: ResponseHeader = NO_HEADER
    revision: int = 0
    services: tuple[ServiceChange, ...] = ()
    actions: tuple[PlannedAction, ...] = ()
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class RestartServicesResponse:
    """What the restart did: the project's revision afterwards, and one entry a service."""

    header: ResponseHeader = NO_HEADER
    revision: int = 0
    services: tuple[ServiceChange, ...] = ()
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class ListRevisionsResponse:
    """A service's revision history, newest first."""

    header: ResponseHeader = NO_HEADER
    revisions: tuple[ServiceRecord, ...] = ()
    next_page_token: str = ""


@dataclass(frozen=True, slots=True)
class DiffRevisionsResponse:
    """What differs between two revisions of a service, by path."""

    header: ResponseHeader = NO_HEADER
    from_revision: int = 0
    to_revision: int = 0
    changes: tuple[SpecChange, ...] = ()


@dataclass(frozen=True, slots=True)
class PromoteServiceResponse:
    """The update that was promoted; `service.revision` is unchanged."""

    header: ResponseHeader = NO_HEADER
    service: ServiceChange | None = None
    actions: tuple[PlannedAction, ...] = ()
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class RevertServiceResponse:
    """What the revert did; `service.revision` is a new number."""

    header: ResponseHeader = NO_HEADER
    service: ServiceChange | None = None
    actions: tuple[PlannedAction, ...] = ()
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class RevertProjectResponse:
    """What the revert of a project did; the secrets with keys in `kept_secrets` did not change."""

    header: ResponseHeader = NO_HEADER
    revision: int = 0
    services: tuple[ServiceChange, ...] = ()
    actions: tuple[PlannedAction, ...] = ()
    is_repeated: bool = False
    kept_secrets: tuple[str, ...] = ()
