"""Turns the planner's reasons into sentences for users."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final, assert_never

from dray.cluster.memory import format_memory
from dray.model import SlotKey
from dray.names import slot_name
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reasons import Absence, Awaited, Reason

_BUDGET_HINT: Final = "; to go on without that, raise x-dray.unavailable_max"
_PRESUMED_SET_HINT: Final = "; if they are independent, add `x-dray: {set: false}`"
_TEMPLATE_BY_AWAITED: Final = {
    Awaited.START: "{} to run",
    Awaited.HEALTH: "{} to run and its health check to succeed",
    Awaited.HEALTH_WITHOUT_CHECK: (
        "{} to be healthy, but that has no health check: add one, or "
        "write condition: service_started"
    ),
    Awaited.OTHER_REPLICAS: "the other replicas of {} to be healthy",
    Awaited.COMPLETION: "{} to complete",
    Awaited.RESTART: "the restart of {} to finish",
    Awaited.UPDATE: "the update of {} to finish",
    Awaited.FAILED_UPDATE: "{}, whose update has failed",
}
_TEMPLATE_BY_ABSENCE: Final = {
    Absence.COPY_REMOVED: "whose current copy was removed",
    Absence.NODE_REMOVED: "which is on {} (removed)",
    Absence.NODE_DOWN: "which is on {} (down)",
    Absence.DAEMON_DOWN: (
        "which is on {} (up without its dray daemon; its containers may still run)"
    ),
}


def describe_all(notes: Iterable[Reason]) -> str:
    """Return several reasons as one line; empty if there are none."""
    return "; ".join(map(describe, notes))


def describe(reason: Reason) -> str:
    """Return a reason as a sentence about its service or project."""
    if isinstance(reason, reasons.NodeReason):
        return _describe_node_reason(reason)
    if isinstance(reason, reasons.BudgetWait):
        return _describe_budget_wait(reason)
    if isinstance(reason, reasons.UpdateReason):
        return _describe_update_reason(reason)
    if isinstance(reason, reasons.DataReason):
        return _describe_data_reason(reason)
    if isinstance(reason, reasons.ProjectReason):
        return _describe_project_reason(reason)
    awaited = _TEMPLATE_BY_AWAITED[reason.awaited].format(reason.service)
    return f"waits for {awaited}" + (f" ({reason.via} depends on it)" if reason.via else "")


def _describe_budget_wait(reason: reasons.BudgetWait) -> str:
    match reason:
        case reasons.VisitorsLeaving(node):
            return f"visitors must leave {node} first; see `dray ingress status`"
        case reasons.ReplicasDown(service, slots):
            names = ", ".join(slot_name(service, number) for number in slots)
            return f"{names} must serve first{_BUDGET_HINT}"
        case reasons.RestartPending(service, slot):
            return f"the next replica restarts once {slot_name(service, slot)} serves again"
        case reasons.PrimaryUnknown(set_name):
            return f"set {set_name}: checking which member is the primary"
        case reasons.PrimaryGoesLast(set_name):
            return f"set {set_name}: the primary goes last"
        case reasons.SurplusMembers(set_name, members):
            return f"set {set_name}: {members} must stop first"
        case reasons.MemberDrained(set_name, member, node):
            return (
                f"set {set_name}: {member} is on a drained node; "
                f"to go on, run `dray node activate {node}`"
            )
        case reasons.MembersChanging(set_name, members):
            return f"set {set_name}: {members} must serve first"
        case reasons.MembersUnproven(set_name, members):
            return f"set {set_name}: {members} must stay healthy for a while first"
        case reasons.MembersDown(set_name, members, stopped, is_presumed):
            start = f" (`dray start {stopped.project}/{stopped.service}`)" if stopped else ""
            hint = _PRESUMED_SET_HINT if is_presumed else _BUDGET_HINT
            return f"set {set_name}: {members} must serve first{start}{hint}"
        case _:
            assert_never(reason)


def _describe_node_reason(reason: reasons.NodeReason) -> str:
    match reason:
        case reasons.NoSuitableNode(explanation, refusals):
            counts = (f"{count} × {cause.value}" for count, cause in refusals)
            return explanation or ", ".join(counts) or "there are no nodes"
        case reasons.MemoryShortage(node, missing_bytes):
            size = format_memory(missing_bytes)
            return f"{node} lacks {size} of memory, and no other node has room"
        case reasons.TooManyReplicas(untried, wanted):
            return (
                f"{untried} of its {wanted} replicas are not tried yet: the nodes "
                "lack the capacity for that many"
            )
        case reasons.FailoverDelay(node, due_unix_s):
            return (
                f"node {node} is down; its tasks are not replaced before "
                f"{_format_time(due_unix_s)} (failover delay)"
            )
        case reasons.OutcomeUnknown(service, node):
            return (
                f"node {node} is down, so its outcome is unknown, and it is not repeated; "
                f"`dray restart {service}` runs it again"
            )
        case reasons.RunsToItsEnd(service):
            hint = f"; `dray restart {service}` starts it anew elsewhere" if service else ""
            return f"it is not repeated, so it must end first{hint}"
        case reasons.HostStillResponds(node):
            return (
                f"dray on {node} is down; its tasks may still run, and stay with their project's "
                f"data; start dray on {node}"
            )
        case reasons.SingletonLease(node, until_unix_s):
            return (
                f"node {node} is unreachable and may run the task until "
                f"{_format_time(until_unix_s)}: no replacement starts before then"
            )
        case reasons.DrainOverBudget(count):
            return f"{count} of its tasks wait before leaving drained nodes (unavailable_max)"
        case reasons.KeptContainerWaits(node):
            hint = "`dray up --force-recreate` starts a new one"
            return f"waits for {node}, which has its container; {hint}"
        case reasons.ReplacementStarting(service, slot, node):
            return (
                f"{slot_name(service, slot)} replaces a lost task, and leaves {node} once it "
                "serves or fails; only `dray stop` stops it sooner"
            )
        case reasons.HostTieBroken(service, medium, node):
            return (
                f"cannot reach {service} through {medium}, as that runs on {node}; "
                "replace both with `dray up --force-recreate`, unless their data or constraints "
                "keep them apart"
            )
        case _:
            assert_never(reason)


def _describe_update_reason(reason: reasons.UpdateReason) -> str:
    match reason:
        case reasons.ImagePending(node, failure, progress):
            state = ", and ".join(filter(None, (failure, progress))) or "is pulling the image"
            way_out = ", except by `dray stop`" if failure else ""
            return f"{node} {state}; no task stops until it is there{way_out}"
        case reasons.ConfirmationPending(node):
            return (
                f"the update waits for {node} to confirm that its new tasks still run; "
                f"to go on without it, use `dray node drain {node}`"
            )
        case reasons.StopFirstRequired(cause):
            return f"the update stops old tasks first: {cause}"
        case reasons.OverlapDoesNotFit(refusal):
            return (
                f"the update stops old tasks first: old and new do not both fit ({refusal.value})"
            )
        case reasons.UpdatePaused(cause):
            return f"its update has stopped: {cause}"
        case reasons.RevisionUnproven(count, revision):
            return f"{count} of its tasks stop once revision {revision} is healthy elsewhere"
        case reasons.SurplusKept(count):
            return f"{count} of its surplus tasks stop once the remaining replicas are healthy"
        case _:
            assert_never(reason)


def _describe_data_reason(reason: reasons.DataReason) -> str:
    match reason:
        case reasons.VolumeLost():
            return _describe_lost_volume(reason)
        case reasons.CannotStartEmpty():
            return _describe_empty_start(reason)
        case reasons.VolumesNeedRecovery(losses):
            return describe_all(losses)
        case reasons.VolumeReverting(volume):
            return f"waits while the data of volume {volume} is reverted"
        case reasons.VolumeHeld(volume, step):
            return f"waits for an operation on volume {volume}" + (f": {step}" if step else "")
        case reasons.VolumeCannotMove(volume, problem):
            return f"volume {volume}: {problem}"
        case reasons.VolumeBlocksDrain(service, volume, node):
            return (
                f"volume {volume} keeps {service} on {node}, which is being drained. "
                f"Options: dray volume move {volume} NODE"
            )
        case reasons.DataSplit(locations):
            where = ", ".join(f"{volume} on {node}" for volume, node in locations)
            return (
                f"its data is on different nodes ({where}): move it to one node, or it cannot run"
            )
        case reasons.ReplicaDataSplit(slot, node, shared_node):
            return (
                f"the data of replica {slot} is on {node}, and the data that all replicas share "
                f"is on {shared_node}: it cannot run until both are on one node"
            )
        case (
            reasons.AnonymousVolumeStays()
            | reasons.AnonymousDatabaseLost()
            | reasons.ChangedFilesStay()
            | reasons.LayerDatabaseStays()
            | reasons.LayerUnknown()
        ):
            return _describe_unmovable_files(reason)
        case reasons.NetworkMountMissing():
            return (
                "its data is on a network file system that no other node has mounted: "
                "its tasks stay"
            )
        case reasons.ShareInUse(node, data):
            return (
                f"waiting for {node} (down), whose container may still write to "
                f"{_format_data(data)}; bring {node} back, or switch it off and run "
                f"`dray node rm --force {node}`"
            )
        case reasons.PredecessorWrites(writer, node, data):
            return (
                f"waits until {_format_slot(writer)} has stopped on {node}: "
                f"it still writes to {_format_data(data)}"
            )
        case reasons.SecondServerRefused(writer, data):
            return (
                "autoscaling adds no second database server: "
                f"{_format_slot(writer)} writes to {_format_data(data)}"
            )
        case _:
            assert_never(reason)


def _describe_unmovable_files(
    reason: reasons.AnonymousVolumeStays
    | reasons.AnonymousDatabaseLost
    | reasons.ChangedFilesStay
    | reasons.LayerDatabaseStays
    | reasons.LayerUnknown,
) -> str:
    """Describe a wait for files that are, or may be, outside a named volume."""
    match reason:
        case reasons.AnonymousVolumeStays(path, service):
            return (
                f"it has files in an anonymous volume at {path}, which cannot move; to start "
                f"empty on another node, run `dray up -V {service}`, or set "
                "x-dray.volume_loss: accept"
            )
        case reasons.ChangedFilesStay(paths):
            files = ", ".join(paths) or "they could not be read"
            return f"it is not rebalanced, because of the changed files in its container: {files}"
        case reasons.AnonymousDatabaseLost(path, node, is_in_container):
            place = "its container" if is_in_container else "an anonymous volume"
            return (
                f"waiting for {node} (down), which has its database in {place} at "
                f"{path}; to start empty on another node, set x-dray.volume_loss: accept, or run "
                f"`dray node rm --force {node}`"
            )
        case reasons.LayerDatabaseStays(path):
            return (
                f"a move would delete the database at {path}, which is in its container; "
                "`dray status` shows how to keep it, and `dray up --force-recreate` gives it up"
            )
        case reasons.LayerUnknown(node, problem):
            text = f"waiting for {node} to confirm that the container to stop holds no database"
            way_out = "to move it anyway, set x-dray.volume_loss: accept on its service"
            return f"{text}: {problem}; {way_out}" if problem else text
        case _:
            assert_never(reason)


def _describe_project_reason(reason: reasons.ProjectReason) -> str:
    match reason:
        case reasons.RecordUnreadable(key, is_about_service):
            owner = " of its project" if is_about_service else ""
            return f"keeps running unchanged: {key}{owner} cannot be read"
        case reasons.AssignmentUnreadable(node):
            return f"may have tasks on node {node}, whose stored assignment cannot be read: waiting"
        case reasons.ComposeStillRuns(node):
            return f"waits until the containers of `docker compose` on {node} have stopped"
        case reasons.ScheduleInvalid(error):
            return f"does not run: {error}"
        case reasons.ProjectFailing(failure):
            return f"its project {failure}"
        case reasons.VolumesBeingDeleted(nodes):
            return f"will be removed once its volumes are deleted from {', '.join(nodes)}"
        case reasons.VolumesBeingReleased(nodes):
            return f"will be removed once its volumes are released on {', '.join(nodes)}"
        case _:
            assert_never(reason)


def describe_volume_loss(reason: reasons.VolumeLost) -> str:
    """Return where a lost volume is and which copies it has, without the options."""
    text = _describe_need(reason.service, reason.volume)
    if (delay_s := reason.fails_over_after_s) is not None:
        text += f"; it fails over to {' or '.join(reason.holders)} automatically"
        text += f" if the node stays down for {delay_s:.0f} s" if delay_s else ""
    elif reason.holders:
        holders = ", ".join(reason.holders)
        text += f"; {reason.problem or f'it is replicated to {holders}'}"
    elif reason.refusing_service:
        text += f"; {reason.refusing_service} shares its volumes and does not accept their loss"
    elif reason.starts_empty_after_s is not None:
        text += f"; it starts empty if the node stays down for {reason.starts_empty_after_s:.0f} s"
    if reason.has_rejoined:
        text += f"; {reason.volume.node} has joined again, with a copy"
    elif not (reason.holders or reason.has_backup):
        text += (
            "; it has no replica, and no backup is confirmed, but one may have been under way"
            if reason.may_have_backup
            else "; it has no replica and no backup"
        )
    return text


def _describe_lost_volume(reason: reasons.VolumeLost) -> str:
    name, node = reason.volume.name, reason.volume.node
    options = f"dray volume failover {name}"
    if reason.has_rejoined:
        options += f" --from {node}"
    elif reason.has_backup and not reason.holders:
        options = f"dray volume restore {name} --at latest, or {options} to start empty"
    elif not reason.holders:
        options += " to give up its data and start empty"
        if reason.may_have_backup:
            options = f"dray volume list-backups {name} to find one to restore, or {options}"
        options = f"bring {node} back, or {options}" if reason.volume.may_return else options
    return f"{describe_volume_loss(reason)}. Options: {options}"


def _describe_empty_start(reason: reasons.CannotStartEmpty) -> str:
    name, node = reason.volume.name, reason.stale_node
    text = _describe_need(reason.service, reason.volume)
    text += ", and no suitable node can start it empty"
    if node:
        text += f": {node} has a stale copy. Options: dray volume failover {name} --from {node}"
        if not reason.is_bind_mount:
            text += f", or dray volume rm {name} --node {node}"
    return text


def _describe_need(service: str, volume: reasons.AbsentVolume) -> str:
    location = _TEMPLATE_BY_ABSENCE[volume.absence].format(volume.node)
    return f"{service} needs volume {volume.name}, {location}"


def _format_time(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%H:%M:%S} UTC"


def _format_slot(slot: SlotKey) -> str:
    return f"{slot.project}/{slot.service}.{slot.slot}"


def _format_data(name: str) -> str:
    return name if name.startswith("/") else f"volume {name}"
