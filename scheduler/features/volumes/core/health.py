"""Tracks how a group's rounds go, and says why it is less protected than it should be."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from dray.cluster.ports import LEASE_PORT
from dray.cluster.replication import (
    LeaseState,
    PoolSnapshot,
    PoolVolume,
    ReplicaReport,
)
from dray.model import EventKind, EventLevel
from dray.names import NodeId
from dray.scheduler.features.volumes.core.leases import (
    find_lease_duration_s,
    lacks_third_node,
    measure_stopped_s,
)
from dray.scheduler.features.volumes.core.promotion import (
    choose_takeover,
    explain_blocked_failover,
    explain_excess_loss,
)
from dray.scheduler.planning.reconcile.data.copies import is_copy_unreadable, pinned_node_name
from dray.scheduler.planning.replication.drains import (
    explain_anonymous_data,
    explain_immovable,
    list_drain_targets,
)
from dray.scheduler.planning.replication.groups import (
    GroupVolume,
    VolumeGroup,
    lineage_of,
)
from dray.scheduler.planning.replication.nodes import ReplicationView, count_needed_managers
from dray.scheduler.planning.replication.successors import Role, Successor, list_successors
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.volume_records import is_armed
from dray.views import Replica, ReplicatedVolume

GRACE_S: Final = 30.0  # a restart of a daemon, or a new lease, takes less
FAILURES_UNTIL_REPORTED: Final = 2
FILES_WAIT_REPORTED_S: Final = 300.0  # an ordinary large upload takes less
POWER_OFF_S: Final = 60.0  # what a user needs to read the advice and to switch a host off
_PROBLEM_CHARS_MAX: Final = 500
_NO_FAILOVER: Final = "it would not fail over"
_NO_IMAGE: Final = "its services may not start after a failover"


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
        awaited_files: The volume that the running round waits for; empty: none.
        waits_since_s: When that wait began.
        awaits_database: Its files have asked for a database's round, which has not sent them yet.
        has_waiting_files: Files have asked for a round of this group.
    """

    taken_at_s: float | None = None
    is_synced: bool = False
    failures: int = 0
    holder_failures: int = 0
    error: str = ""
    due_at_s: float = 0.0
    awaited_files: str = ""
    waits_since_s: float = 0.0
    awaits_database: bool = False
    has_waiting_files: bool = False


@dataclass(slots=True)
class ImageCheck:
    """What a holder has of the images and other needs of a group's services.

    Attributes:
        confirmed: The services that could start there.
        failure: Why another one could not, as of the last attempt; empty: none is known.
        failures: Failed attempts in a row.
        due_at_s: When it is asked again.
        is_obstructed: The failure is that of this node alone, so another holder may do better.
        progress: That of the image which it is getting; empty: none.
        asked: The services of the last attempt, and whether the group's copy was lost then.
        settled_at: The same with the store's revision, at which those were still the services.
    """

    confirmed: frozenset[Successor] = frozenset()
    failure: str = ""
    failures: int = 0
    due_at_s: float = 0.0
    is_obstructed: bool = False
    progress: str = ""
    asked: tuple[Sequence[Successor], bool] | None = None
    settled_at: tuple[int, bool] | None = None


@dataclass(slots=True)
class GroupHealth:
    """What the leader remembers of one group's current copies.

    Attributes:
        holders: The rounds, by holder.
        image_checks: By holder.
        age_check_due_at_s: When the holders may next be asked, while its node is lost.
        operation: The move that was last tried; empty: none is due.
        operation_problem: Why it did not happen.
        operation_due_at_s: When the next one may be tried.
        delay_after_stop_s: The last back-off of one that failed after stopping the services.
        unarmed_since_s: Since when it lacks the lease that a failover needs; None: it does not.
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
    lease_error: str = ""

    @property
    def synced(self) -> list[NodeId]:
        """Return the holders whose last round succeeded."""
        return [node_id for node_id, holder in self.holders.items() if holder.is_synced]

    @property
    def obstructed(self) -> list[NodeId]:
        """Return the nodes that have reported why the services could not start there."""
        return [node_id for node_id, check in self.image_checks.items() if check.is_obstructed]


def find_problem(
    view: ReplicationView, group: VolumeGroup, health: GroupHealth, now_s: float
) -> str | None:
    """Return a group's most important problem; empty: it has none. None: too early to say."""
    if lacks_third_node(view.snapshot, group.node_id):
        group = replace(group, loss_max_s=0.0)  # that it cannot fail over is only a warning
    if problem := next(_list_problems(view, group, health, now_s), ""):
        return problem[:_PROBLEM_CHARS_MAX]
    if not view.is_connected(group.node_id) or not group.replicated:
        return None
    is_complete = len(health.synced) >= group.copies - 1 and health.unarmed_since_s is None
    if is_complete and group.loss_max_s:
        is_complete = not explain_no_failover(view, group, _measure_ages_s(health, now_s))
    return "" if is_complete else None


def _list_problems(
    view: ReplicationView, group: VolumeGroup, health: GroupHealth, now_s: float
) -> Iterator[str]:
    is_waiting = view.is_lost(group.node_id) and group.loss_max_s and group.running_services
    is_registered = group.node_id in view.snapshot.nodes  # else its services report the loss
    if is_waiting and is_registered:
        would_follow = _would_follow_power_off(view, group, _measure_ages_s(health, now_s))
        if reason := explain_blocked_failover(view, group, would_follow_power_off=would_follow):
            yield f"it has not failed over: {reason}"
    if health.operation_problem:
        yield health.operation_problem
    if not view.is_connected(group.node_id) or not group.replicated:
        return
    for volume in group.volumes:
        if is_copy_unreadable(view.observed.nodes, volume.pin):
            yield (
                f"the storage pool of {view.name_of(group.node_id)} is missing or lacks its files; "
                f"bring the disk back, or run `dray volume failover {volume.display_name}`"
            )
    if reason := explain_anonymous_data(group, view):
        yield f"{_NO_FAILOVER if group.loss_max_s else 'its replicas are incomplete'}: {reason}"
    if group.loss_max_s:  # before the replicas' problems: `describe_volumes` reads this one
        for node_id in filter(view.is_connected, group.holders):
            if failure := health.image_checks.get(node_id, ImageCheck()).failure:
                yield f"{_NO_IMAGE}: {view.name_of(node_id)} {failure}"
    yield from _list_replica_problems(view, group, health, now_s)
    if (
        view.is_drained(group.node_id)
        and group.holders
        and not list_drain_targets(view.snapshot, group)
    ):
        yield (
            "it stays on its drained node, since its replicas are beside other members of its "
            "set; `dray volume move` moves it anyway"
        )
    if group.loss_max_s and (reason := _explain_lasting_obstacle(view, group, health, now_s)):
        yield f"{_NO_FAILOVER}: {reason}"


def _would_follow_power_off(
    view: ReplicationView, group: VolumeGroup, ages_s: Mapping[NodeId, float]
) -> bool:
    """Return whether a replica would take over from a host that a user is about to switch off.

    Without its daemon the host goes on writing, while its replicas only get older.
    """
    has_fresh_replica = any(
        age_s + POWER_OFF_S <= group.loss_max_s
        and not view.explain_unsuitable(group, node_id, with_sidecars=False)
        for node_id, age_s in ages_s.items()
        if node_id in group.holders
    )
    return has_fresh_replica and not (
        explain_immovable(group)
        or explain_lost_quorum(view, group.node_id)
        or _explain_no_revocation(view, group)
    )


def _measure_ages_s(health: GroupHealth, now_s: float) -> dict[NodeId, float]:
    return {
        node_id: now_s - holder.taken_at_s
        for node_id, holder in health.holders.items()
        if holder.taken_at_s is not None
    }


def _list_replica_problems(
    view: ReplicationView, group: VolumeGroup, health: GroupHealth, now_s: float
) -> Iterator[str]:
    # With volume_loss, `_explain_lasting_obstacle` reports a lack of capacity.
    explain_unusable = view.explain_ineligible if group.loss_max_s else view.explain_misfit
    for node_id in group.holders:
        holder, name = health.holders.get(node_id, HolderHealth()), view.name_of(node_id)
        if not view.is_connected(node_id) and view.seconds_in_condition(node_id) > GRACE_S:
            yield f"its replica on {name} is not updated: the node does not respond"
        elif holder.failures >= FAILURES_UNTIL_REPORTED:
            yield f"its replica on {name} is not updated: {holder.error}"
        elif holder.awaited_files and now_s - holder.waits_since_s > FILES_WAIT_REPORTED_S:
            yield (
                f"its replica on {name} is not updated: "
                f"it waits for the transfer of {holder.awaited_files}"
            )
        elif reason := explain_unusable(group, node_id):
            yield f"its replica could not be used: {reason}"
        elif holder.is_synced and holder.error:  # a warning of the volume's node
            yield holder.error
    others = [node for node in view.snapshot.nodes if node not in (group.node_id, *group.holders)]
    reasons = [view.explain_unavailable(n) or view.explain_ineligible(group, n) for n in others]
    is_settled = view.seconds_in_condition(group.node_id) > GRACE_S or all(
        map(view.is_connected, others)
    )
    if len(group.holders) < group.copies - 1 and all(reasons) and is_settled:
        cause = "; ".join(reasons[:3]) or "there is no other node"
        yield f"it has {len(group.holders) + 1} of {group.copies} copies: {cause}"


def _explain_lasting_obstacle(
    view: ReplicationView, group: VolumeGroup, health: GroupHealth, now_s: float
) -> str:
    """Return why a group would not fail over, unless a restart or a first round explains it."""
    if reason := explain_immovable(group):
        return reason
    managers = (node_id for node_id, node in view.snapshot.nodes.items() if node.is_manager)
    witnesses = (node for v in group.volumes for x in v.state.leases for node in x.witnesses)
    if any(
        not view.is_connected(node_id) and view.seconds_in_condition(node_id) <= GRACE_S
        for node_id in (*managers, *witnesses, *group.holders)
    ):
        return ""
    if reason := explain_lost_quorum(view, group.node_id):
        return reason
    if health.unarmed_since_s is not None:
        cause = f"{view.name_of(group.node_id)} reaches no witness on UDP port {LEASE_PORT}"
        return (health.lease_error or cause) if now_s - health.unarmed_since_s > GRACE_S else ""
    ages_s = _measure_ages_s(health, now_s)
    if not health.synced or not ages_s.keys() >= set(group.holders):
        return ""
    lease_s = find_lease_duration_s(group)
    if min(ages_s.values()) + lease_s > group.loss_max_s + GRACE_S:
        return "sending a snapshot is stalled, or takes longer than volume_loss allows"
    return explain_no_failover(view, group, dict.fromkeys(ages_s, -lease_s))  # any age


def _explain_missing_image(
    view: ReplicationView,
    group: VolumeGroup,
    holders: Iterable[NodeId],
    checks: Mapping[NodeId, ImageCheck] | None,
) -> str:
    """Return a holder that lacks something that a service needs; a failover may choose any."""
    if checks is None:
        problem = group.volumes[0].state.problem
        return problem.removeprefix(f"{_NO_IMAGE}: ") if problem.startswith(_NO_IMAGE) else ""
    connected = (node for node in holders if node in group.holders and view.is_connected(node))
    reasons = (explain_unprepared(view, group, node_id, checks) for node_id in connected)
    return next(filter(None, reasons), "")


def explain_unprepared(
    view: ReplicationView,
    group: VolumeGroup,
    node_id: NodeId,
    checks: Mapping[NodeId, ImageCheck],
    roles: Collection[Role] = tuple(Role),
) -> str:
    """Return why the services in these roles could not all start on a holder; empty: they could."""
    check = checks.get(node_id, ImageCheck())
    for successor in list_successors(view, group, node_id):
        if successor.role in roles and successor not in check.confirmed:
            awaited = f"has yet to get the image of {successor.service.service}"
            return f"{view.name_of(node_id)} {check.failure or check.progress or awaited}"
    return ""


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
    view: ReplicationView,
    group: VolumeGroup,
    ages_s: Mapping[NodeId, float],
    activity: str,
    image_checks: Mapping[NodeId, ImageCheck] | None = None,
) -> Iterator[ReplicatedVolume]:
    """Yield a group's volumes for users.

    Args:
        ages_s: The ages of the known replicas, by holder.
        activity: What is being done with it.
        image_checks: By holder; None: only a failure that is the stored problem counts.
    """
    obstacle = ""
    if group.loss_max_s:
        obstacle = explain_no_failover(view, group, ages_s)
        obstacle = obstacle or _explain_missing_image(view, group, ages_s, image_checks)
    for volume in group.volumes:
        yield ReplicatedVolume(
            volume.pin.project,
            volume.spec.key,
            volume.pin.volume,
            pinned_node_name(view.snapshot, volume.pin),
            volume.spec.copies,
            tuple(Replica(view.name_of(node), ages_s.get(node)) for node in volume.state.holders),
            bool(group.loss_max_s) and not obstacle,
            activity or ("waiting for its conversion" if volume.needs_conversion else ""),
            volume.state.problem,
            obstacle[:_PROBLEM_CHARS_MAX],
            is_plain=not volume.state.is_pooled,
            needs_third_node=bool(obstacle) and lacks_third_node(view.snapshot, group.node_id),
        )


def explain_no_failover(
    view: ReplicationView, group: VolumeGroup, ages_s: Mapping[NodeId, float]
) -> str:
    """Return why a group with `volume_loss` would not fail over now; empty: it would.

    Args:
        group: The group, whose node is assumed to be lost at this moment.
        ages_s: The ages of the known replicas, by holder.
    """
    return (
        explain_blocked_failover(view, group)
        or explain_immovable(group)
        or explain_lost_quorum(view, group.node_id)
        or _explain_no_takeover(view, group, ages_s)
        or _explain_no_revocation(view, group)
    )


def explain_lost_quorum(view: ReplicationView, node_id: NodeId) -> str:
    """Return why the other nodes could not decide on a node's failover; empty: they could."""
    if reason := _explain_no_leader(view, node_id):
        return reason
    if lacks_third_node(view.snapshot, node_id):
        return "two nodes cannot tell a lost node from a broken link; add a third one"
    return ""


def _explain_no_leader(view: ReplicationView, node_id: NodeId) -> str:
    managers = [key for key, record in view.snapshot.nodes.items() if record.is_manager]
    if node_id not in managers:
        return ""
    if len(managers) == 1:
        return f"{view.name_of(node_id)} is the only manager"
    others = [key for key in managers if key != node_id]
    absent = sorted(view.name_of(key) for key in others if not view.is_connected(key))
    if len(others) - len(absent) >= count_needed_managers(view.snapshot):
        return ""
    cause = f"{', '.join(absent)} does not respond" if absent else "add a third one"
    return f"the managers have no quorum without {view.name_of(node_id)}; {cause}"


def _explain_no_takeover(
    view: ReplicationView, group: VolumeGroup, ages_s: Mapping[NodeId, float]
) -> str:
    def build_report(age_s: float | None) -> ReplicaReport:
        if age_s is None:
            return ReplicaReport()
        return ReplicaReport(
            tuple(
                PoolVolume(v.pin.volume, snapshots=(PoolSnapshot("", lineage_of(v.pin), age_s),))
                for v in group.volumes
            )
        )

    connected = filter(view.is_connected, group.holders)
    reports = {node_id: build_report(ages_s.get(node_id)) for node_id in connected}
    # A node that is cut off now writes for one more lease.
    takeover = choose_takeover(view, group, group.holders, reports, -find_lease_duration_s(group))
    return takeover if isinstance(takeover, str) else explain_excess_loss(view, group, takeover)


def _explain_no_revocation(view: ReplicationView, group: VolumeGroup) -> str:
    for leases in (volume.state.leases for volume in group.volumes):
        if not is_armed(leases):
            return f"{view.name_of(group.node_id)} has no write lease yet"
        revoked = {
            item.lease_id: LeaseState(item.lease_id, is_revoked=True, silent_s=math.inf)
            for item in leases
        }
        witnesses = {node_id for lease in leases for node_id in lease.witnesses}
        reports = dict.fromkeys(filter(view.is_connected, witnesses), revoked)
        if measure_stopped_s(leases, reports) is None:
            absent = ", ".join(sorted(map(view.name_of, witnesses - reports.keys())))
            return f"its witness {absent} does not respond"
    return ""
