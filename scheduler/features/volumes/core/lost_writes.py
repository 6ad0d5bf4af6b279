"""Reports the writes that failovers have lost, until a user dismisses them."""

from __future__ import annotations

import datetime
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.errors import NotFound
from dray.model import Availability
from dray.names import check_project_name
from dray.scheduler.access.core.policy.enforcement import check_tenant_volume
from dray.scheduler.commands.core.draft import Draft, WriteContext, add_pins
from dray.scheduler.features.volumes.core.backups.volumes import find_policy_volume
from dray.scheduler.features.volumes.core.operations import check_editable
from dray.scheduler.features.volumes.core.snapshots import name_diverged_suffix
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.state.core.symptoms import ProblemKey, Symptom, suggest
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import LostWrites
from dray.views import DismissLostWritesResponse, NextAction, Problem

_NAMED_SERVICES_MAX: Final = 10  # in one problem


def with_kept_volume(pin: VolumePin, generation: int, kept_keys: Sequence[str]) -> VolumePin:
    """Return a pin after a node has set an earlier copy aside.

    The node keeps nothing only if its copy equalled the promoted snapshot, so nothing was lost.
    """
    if pin.replication is None:
        return pin
    losses = []
    for loss in pin.replication.lost_writes:
        if loss.generation != generation or loss.kept_volume:
            losses.append(loss)
        elif kept_keys:
            losses.append(replace(loss, kept_volume=kept_keys[-1]))
    return replace(pin, replication=replace(pin.replication, lost_writes=tuple(losses)))


def dismiss_lost_writes(snapshot: Snapshot, project: str, name: str, call: WriteContext) -> Draft:
    """Forget what the failovers of a volume, or without `name` of a project, have lost.

    The volumes that have those writes stay.

    Raises:
        NotFound: No lost writes are reported.
    """
    check_project_name(project)
    pins = [pin for pin in snapshot.volume_pins.values() if pin.project == project]
    subject = project
    if name:
        volume = find_policy_volume(snapshot, project, name)
        check_tenant_volume(snapshot, call.user, project, volume.key.volume)
        pins, subject = [volume.pin] if volume.pin else [], volume.display_name
    dismissed = []
    for pin in pins:
        if pin.replication and pin.replication.lost_writes:
            check_tenant_volume(snapshot, call.user, project, pin.volume)
            check_editable(snapshot, pin)
            dismissed.append(replace(pin, replication=replace(pin.replication, lost_writes=())))
    if not dismissed:
        raise NotFound(f"no lost writes are reported for {subject}", hint="see `dray status`")
    draft = Draft((), (), snapshot, DismissLostWritesResponse(), project)
    return add_pins(snapshot, draft, dismissed)


def list_loss_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield a symptom for each loss; a project's losses in one failover count as one problem."""
    losses = [
        (pin, loss)
        for pin in snapshot.volume_pins.values()
        if pin.replication and not pin.is_removed
        for loss in pin.replication.lost_writes
    ]
    homes = _list_left_servers(snapshot) if losses else set()
    earlier_by_project: dict[str, list[tuple[LostWrites, Symptom]]] = {}
    for pin, loss in sorted(losses, key=lambda item: (item[0].project, item[0].volume)):
        earlier = earlier_by_project.setdefault(pin.project, [])
        first = next((item.key for other, item in earlier if _is_same_failover(loss, other)), None)
        redo = _list_completed_during(snapshot, pin.project, loss)
        name, is_home = volume_display_name(snapshot, pin), (pin.project, loss.node_name) in homes
        problem = _describe_loss(pin.project, name, loss, redo, should_return=is_home)
        topic = f"lost writes {loss.generation}"
        nodes = () if loss.kept_volume or loss.has_node_left else (loss.node_name,)
        advice = problem.actions[0] if nodes else None
        symptom = Symptom(
            topic, 0.0, problem, needed_nodes=nodes, node_advice=advice, shown_below=first
        )
        earlier.append((loss, symptom))
        yield symptom


def _list_left_servers(snapshot: Snapshot) -> set[tuple[str, str]]:
    """Return the projects whose data has left the directories of an active node, with its name."""
    return {
        (pin.project, node.name)
        for pin in snapshot.volume_pins.values()
        if pin.left_node_id and not pin.is_removed
        if (node := snapshot.nodes.get(pin.left_node_id))
        and node.availability is Availability.ACTIVE
    }


def find_return_problems(snapshot: Snapshot) -> dict[tuple[str, str], ProblemKey]:
    """Return the losses whose command also brings a project back, by project and node name."""
    homes, keys = _list_left_servers(snapshot), {}
    for symptom in list_loss_symptoms(snapshot) if homes else ():
        for project, node in homes if symptom.shown_below is None else ():
            if symptom.problem.actions[1].command == _format_return(project, node):
                keys[project, node] = symptom.key
    return keys


def _format_return(project: str, node: str) -> str:
    return f"dray volume move {project} {node} --dismiss"


def _list_completed_during(snapshot: Snapshot, project: str, loss: LostWrites) -> list[str]:
    """Return the services, such as migrations, that are done, but whose work may be lost."""
    keys = {
        slot.service_key
        for slot, result in snapshot.job_verdicts.items()
        if slot.project == project and result.exit_code == 0
        if result.ended_unix_s >= loss.since_unix_s and result.started_unix_s <= loss.until_unix_s
    }
    records = (snapshot.services.get(key) for key in sorted(keys))
    return [f"{project}/{r.spec.name}" for r in records if r and r.spec.dray.run is None]


def _is_same_failover(loss: LostWrites, other: LostWrites) -> bool:
    overlaps = loss.since_unix_s <= other.until_unix_s and other.since_unix_s <= loss.until_unix_s
    return overlaps and loss.node_name == other.node_name


def _describe_span(loss: LostWrites) -> str:
    """Return when the writes were made. A node that is only cut off writes until its lease ends."""
    since = datetime.datetime.fromtimestamp(loss.since_unix_s, datetime.UTC)

    def format_end(unix_s: float) -> str:
        end = datetime.datetime.fromtimestamp(math.ceil(unix_s), datetime.UTC)
        return f"{end:%T}" if end.date() == since.date() else f"{end:%F %T}"

    if loss.has_node_left:
        return f"after {since:%F %T} UTC"
    until = format_end(loss.until_unix_s)
    if not loss.unreachable_unix_s:
        return f"between {since:%F %T} and {until} UTC"
    return (
        f"between {since:%F %T} and {format_end(loss.unreachable_unix_s)} UTC "
        f"(until {until} if {loss.node_name} kept running while it was unreachable)"
    )


def _describe_loss(
    project: str, name: str, loss: LostWrites, completed: Sequence[str], *, should_return: bool
) -> Problem:
    writes = f"what was written {_describe_span(loss)}"
    dismiss = suggest(f"dray volume dismiss {project}", "stop reporting this; no data is removed")
    endings: tuple[NextAction, ...] = (dismiss,)
    if loss.kept_volume:
        kept = f"{project}/{loss.kept_volume}"
        summary = "lost writes in a failover"
        cause = f"{writes} was kept in volume {kept} on {loss.node_name}"
        recover = suggest(f"dray volume cp {kept}:/ ./diverged", "copy the old data")
        back = suggest(_format_return(project, loss.node_name), "also bring the project back")
        if should_return:  # its retired paths are a problem until then
            purpose = "bring the project back, and stop reporting this; no data is removed"
            endings = (replace(back, purpose=purpose),)
        else:
            endings += (back,)
    elif loss.has_node_left:
        summary = "may have lost writes in a failover"
        cause = f"{writes} is only on {loss.node_name}, which has left the cluster"
        recover = NextAction(purpose=f"copy what you need from the volumes on {loss.node_name}")
    else:
        summary = "may have lost writes in a failover"
        cause = (
            f"{writes} is only on {loss.node_name}, which keeps it as volume "
            f"{name}.{name_diverged_suffix(loss.generation)} if it returns with its disk"
        )
        recover = NextAction(purpose=f"bring {loss.node_name} back, to recover its last writes")
    if names := completed[:_NAMED_SERVICES_MAX]:
        # Below the problem of its node, only the cause is shown.
        command = f"dray restart {' '.join(names)}"
        cause += f"; {', '.join(names)} completed in that time; `{command}` repeats lost work"
    return Problem(
        ProblemKind.VOLUME,
        name,
        project,
        message=f"it {summary}: {cause}",
        next_step=f"{recover.command or recover.purpose}; then {endings[0].command}",
        headline=f"volume {name} {summary}",
        cause=cause,
        actions=(recover, *endings),
    )
