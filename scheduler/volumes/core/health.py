"""Tracks how a group's rounds go, and says why it is less protected than it should be."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.cluster.ports import LEASE_PORT
from dray.cluster.replication import WRITE_LEASE_S
from dray.model import EventKind, EventLevel
from dray.names import NodeId
from dray.scheduler.api.core.events import EventDraft
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.volumes.core.groups import GroupVolume, ServiceImage, VolumeGroup
from dray.scheduler.volumes.core.leases import is_armed
from dray.scheduler.volumes.core.nodes import ClusterView
from dray.scheduler.volumes.core.promotion import explain_immovable
from dray.views import Replica, ReplicatedVolume

__all__ = [
    "GroupHealth",
    "HolderHealth",
    "ImageCheck",
    "describe_problem_change",
    "describe_volumes",
    "find_problem",
]

GRACE_S: Final = 30.0  # a restart of a daemon, or a new lease, takes less
FAILURES_UNTIL_REPORTED: Final = 2
_PROBLEM_CHARS_MAX: Final = 500


@dataclass(slots=True)
class HolderHealth:
    """The rounds to one holder; times are on the leader's monotonic clock.

    Attributes:
        taken_at_s: When its newest replica was taken, at the earliest; None: it has none.
        is_synced: Its last round succeeded.
        failures: Failed rounds since then.
        holder_failures: Those in which the holder refused a snapshot.
        error: Why the last one failed.
        due_at_s: When the next one starts.
    """

    taken_at_s: float | None = None
    is_synced: bool = False
    failures: int = 0
    holder_failures: int = 0
    error: str = ""
    due_at_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ImageCheck:
    """The last attempt to have a holder pull the services' images.

    Attributes:
        images: Those that it was asked for.
        failure: Why it lacks one; empty: it has them all.
        failures: Failed attempts in a row.
        due_at_s: When it is asked again.
    """

    images: tuple[ServiceImage, ...] = ()
    failure: str = ""
    failures: int = 0
    due_at_s: float = 0.0


@dataclass(slots=True)
class GroupHealth:
    """What the leader remembers of one group's current copies.

    Attributes:
        holders: The rounds, by holder.
        image_checks: By holder.
        age_check_due_at_s: When the holders may next be asked, while its node is lost.
        operation: The conversion, move or failover that was last tried; empty: none is due.
        operation_problem: Why it did not happen.
        operation_due_at_s: When the next one may be tried.
        delay_after_stop_s: The last back-off of one that failed after stopping the services.
        unarmed_since_s: Since when it lacks the lease that a failover needs; None: it does not.
        failed_takeovers: The holders that could not be promoted since all were last tried.
        lease_error: Why its node did not accept its leases.
    """

    holders: dict[NodeId, HolderHealth] = field(default_factory=dict)
    image_checks: dict[NodeId, ImageCheck] = field(default_factory=dict)
    age_check_due_at_s: float = 0.0
    operation: str = ""
    operation_problem: str = ""
    operation_due_at_s: float = 0.0
    delay_after_stop_s: float = 0.0
    unarmed_since_s: float | None = None
    failed_takeovers: set[NodeId] = field(default_factory=set)
    lease_error: str = ""

    @property
    def synced(self) -> list[NodeId]:
        """Return the holders whose last round succeeded."""
        return [node_id for node_id, holder in self.holders.items() if holder.is_synced]


def find_problem(
    view: ClusterView, group: VolumeGroup, health: GroupHealth, now_s: float
) -> str | None:
    """Return a group's most important problem; empty: it has none. None: too early to say."""
    if health.operation_problem:
        return health.operation_problem[:_PROBLEM_CHARS_MAX]
    if not view.is_connected(group.node_id) or not group.replicated:
        return None
    problems = (
        *_list_replica_problems(view, group, health),
        *_list_failover_problems(view, group, health, now_s),
    )
    if problems:
        return problems[0][:_PROBLEM_CHARS_MAX]
    is_complete = len(health.synced) >= group.copies - 1 and health.unarmed_since_s is None
    return "" if is_complete else None


def _list_replica_problems(
    view: ClusterView, group: VolumeGroup, health: GroupHealth
) -> Iterator[str]:
    for node_id in group.holders:
        holder, name = health.holders.get(node_id, HolderHealth()), view.name_of(node_id)
        if not view.is_connected(node_id) and view.seconds_in_condition(node_id) > GRACE_S:
            yield f"its replica on {name} is not updated: the node does not respond"
        elif holder.failures >= FAILURES_UNTIL_REPORTED:
            yield f"its replica on {name} is not updated: {holder.error}"
        elif reason := view.explain_ineligible(group, node_id):
            yield f"its replica could not be used: {reason}"
    others = [node for node in view.snapshot.nodes if node not in (group.node_id, *group.holders)]
    reasons = [view.explain_unsuitable(group, node) for node in others]
    is_settled = view.seconds_in_condition(group.node_id) > GRACE_S or not others
    if len(group.holders) < group.copies - 1 and all(reasons) and is_settled:
        cause = "; ".join(reasons[:3]) or "there is no other node"
        yield f"it has {len(group.holders) + 1} of {group.copies} copies: {cause}"


def _list_failover_problems(
    view: ClusterView, group: VolumeGroup, health: GroupHealth, now_s: float
) -> Iterator[str]:
    if not group.loss_max_s:
        return
    prefix = "it would not fail over"
    managers = {node_id for node_id, node in view.snapshot.nodes.items() if node.is_manager}
    taken = [item.taken_at_s for item in health.holders.values() if item.taken_at_s is not None]
    if reason := explain_immovable(group):
        yield f"{prefix}: {reason}"
    elif managers == {group.node_id}:
        yield f"{prefix}: {view.name_of(group.node_id)} is the only manager"
    elif health.unarmed_since_s is not None and now_s - health.unarmed_since_s > GRACE_S:
        cause = f"{view.name_of(group.node_id)} reaches no witness on UDP port {LEASE_PORT}"
        yield f"{prefix}: {health.lease_error or cause}"
    elif (
        health.synced
        and now_s - max(taken, default=now_s) + WRITE_LEASE_S > group.loss_max_s + GRACE_S
    ):
        yield f"{prefix}: sending a snapshot takes longer than volume_loss allows"
    for node_id in group.holders:
        check, name = health.image_checks.get(node_id, ImageCheck()), view.name_of(node_id)
        if check.failures >= FAILURES_UNTIL_REPORTED:
            yield f"its services may not start after a failover: {name} {check.failure}"


def describe_problem_change(volume: GroupVolume, problem: str) -> EventDraft | None:
    """Return the event for a volume's new problem; None: at most its numbers have changed."""
    name = volume.display_name
    if re.sub(r"\b\d[\w.]*", "", problem) == re.sub(r"\b\d[\w.]*", "", volume.state.problem):
        return None
    if problem:
        text = f"volume {name}: {problem}"
        return EventDraft(EventKind.VOLUME, EventLevel.WARNING, name, text, "replication problem")
    text = f"volume {name} is replicated again"
    return EventDraft(EventKind.VOLUME, EventLevel.INFO, name, text, "replication recovered")


def describe_volumes(
    view: ClusterView, group: VolumeGroup, ages_s: Mapping[NodeId, float], activity: str
) -> Iterator[ReplicatedVolume]:
    """Yield a group's volumes for users; `ages_s` has the ages of the known replicas."""
    is_fenced = all(is_armed(volume.state.leases) for volume in group.volumes)
    has_replica = any(
        node_id in ages_s and ages_s[node_id] <= group.loss_max_s and view.is_connected(node_id)
        for node_id in group.holders
    )
    for volume in group.volumes:
        yield ReplicatedVolume(
            volume.pin.project,
            volume.spec.key,
            volume.pin.volume,
            pinned_node_name(view.snapshot, volume.pin),
            volume.spec.copies,
            tuple(Replica(view.name_of(node), ages_s.get(node)) for node in volume.state.holders),
            bool(group.loss_max_s) and is_fenced and has_replica,
            activity or ("waiting for its conversion" if volume.needs_conversion else ""),
            volume.state.problem,
        )
