"""Completes the removal of projects, and removes their volumes if that was requested.

A project's record is deleted when none of its tasks is assigned any more. With `remove_volumes` the
nodes remove its volumes first: those that it declares itself, that are not external, and that no
other project declares under the same name. Names with placeholders stand for any number of volumes:
those that nodes have made for the same key of the project. A node that is away keeps the project
until it has come back, or was removed for good.

The record also stays until the connected nodes have released its volumes, so that `docker volume
rm` works as soon as it is gone.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.names import NodeId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.catch import call_catching_errors
from dray.scheduler.planning.reconcile.actions import (
    DeleteProject,
    DeleteVerdict,
    PlanningFailure,
    StatusNote,
    StoreVerdict,
    VerdictChange,
    VolumeRemoval,
)
from dray.scheduler.planning.reconcile.data.anonymous_volumes import index_anonymous_volumes
from dray.scheduler.planning.reconcile.data.copies import (
    current_copy,
    is_copy_gone,
    is_created_by_compose,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.volume_claims import (
    VolumeClaims,
    find_claims,
    list_releasing_nodes,
)
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.templates.swarm import could_expand_to, has_placeholders

VOLUME_REMOVAL_RETRY_S: Final = 5.0  # how often a node is told to remove a volume
VOLUME_NAMES_PER_MESSAGE_MAX: Final = 1_000  # of one message


@dataclass(slots=True)
class ProjectRemovals:
    """The parts of a plan that concern removed projects."""

    verdicts: list[VerdictChange] = field(default_factory=list)
    notes: list[StatusNote] = field(default_factory=list)
    volume_removals: list[VolumeRemoval] = field(default_factory=list)
    failures: list[PlanningFailure] = field(default_factory=list)


def plan_project_removals(context: PlanningContext) -> ProjectRemovals:
    """Plan the deletion of all removed projects that have no tasks left."""
    removals = ProjectRemovals()
    in_use: set[str] | None = None
    claims: VolumeClaims | None = None
    for name, project in sorted(context.snapshot.projects.items()):
        if not project.is_removing:
            continue
        if in_use is None:  # computed once, and only if needed
            in_use = {key.project for key in (*context.assigned_tasks, *context.snapshot.services)}
            claims = find_claims(context.snapshot, context.assigned_tasks)
        if name in in_use or name in context.corrupt_records.corrupt_key_by_project:
            continue
        error = call_catching_errors(
            partial(_plan_project_removal, context, name, project, claims, removals)
        )
        if error is not None:
            removals.failures.append(PlanningFailure(name, error))
    return removals


def _plan_project_removal(
    context: PlanningContext,
    name: str,
    project: ProjectRecord,
    claims: VolumeClaims | None,
    removals: ProjectRemovals,
) -> None:
    pins = [pin for key, pin in context.snapshot.volume_pins.items() if key.project == name]
    templates = _volume_name_templates(project) if project.remove_volumes else {}
    doomed = (
        _volumes_to_remove(context, name, project, templates)
        if project.remove_volumes
        else frozenset()
    )
    left = dict(_remaining_volumes(context, name, doomed))
    for node_id, names in sorted(left.items()):
        removals.volume_removals.append(
            VolumeRemoval(node_id, name, tuple(sorted(names)[:VOLUME_NAMES_PER_MESSAGE_MAX]))
        )
    away = {
        pin.node_id
        for pin in pins
        if _is_volume_state_unknown(context, pin)
        and _is_volume_to_be_removed(pin, doomed, templates)
    }
    if left or away:
        where = tuple(sorted(context.node_name(node_id) for node_id in {*left, *away}))
        removals.notes.append(StatusNote(name, reasons.VolumesBeingDeleted(where)))
    if left:
        context.request_wakeup_at(context.now_unix_s + VOLUME_REMOVAL_RETRY_S)
    elif away:
        return
    elif claims and (releasing := list(list_releasing_nodes(context.observed, project, claims))):
        where = tuple(sorted(map(context.node_name, releasing)))
        removals.notes.append(StatusNote(name, reasons.VolumesBeingReleased(where)))
        context.request_wakeup_at(context.now_unix_s + VOLUME_REMOVAL_RETRY_S)
    else:
        changes: list[VerdictChange] = []
        for pin in sorted(pins, key=lambda entry: entry.volume) if project.remove_volumes else ():
            if _must_stay(context, pin.node_id, name, pin.volume):
                continue  # the data stays, so the next `up` must find it
            is_doomed = _is_volume_to_be_removed(pin, doomed, templates)
            if is_doomed or not _is_undeclared_data(context, project, pin):
                changes += _pin_changes_after_removal(context, pin, is_doomed=is_doomed)
        removals.verdicts += changes or [DeleteProject(name, "project removed")]


def _is_undeclared_data(context: PlanningContext, project: ProjectRecord, pin: VolumePin) -> bool:
    """Return whether a volume that the project no longer declares may exist, and needs its pin."""
    if not pin.is_made or any(volume.name == pin.volume for volume in project.spec.volumes):
        return False
    node = context.node_observation(pin.node_id)
    is_reported = node is not None and pin.volume in node.volumes
    return is_reported or _is_volume_state_unknown(context, pin)


def _is_volume_to_be_removed(
    pin: VolumePin, doomed: frozenset[str], templates: Mapping[str, str]
) -> bool:
    return pin.volume in doomed or any(
        could_expand_to(template, pin.volume) for template in templates.values()
    )


def _pin_changes_after_removal(
    context: PlanningContext, pin: VolumePin, *, is_doomed: bool
) -> list[VerdictChange]:
    """Return the change of a pin after the project's volumes were removed.

    It stays while a copy may be left on a node that is away, so that no service resumes on it.
    """
    snapshot, nodes = context.snapshot, context.observed.nodes
    copies = list(pin.stale_copies)
    if is_doomed and pin.is_made and not context.is_registered(pin.node_id):
        copies.append(current_copy(snapshot, pin))
    left = tuple(copy for copy in copies if not is_copy_gone(snapshot, nodes, pin.volume, copy))
    if not left:
        return [DeleteVerdict(pin, "project removed with its volumes")]
    marked = replace(pin, is_made=False, is_given_up=False, is_removed=True, stale_copies=left)
    is_changed = is_doomed and marked != pin
    return [StoreVerdict(marked, "only stale copies are left")] if is_changed else []


def _volume_name_templates(project: ProjectRecord) -> dict[str, str]:
    """Return the names with placeholders that a project gives volumes, by key."""
    return {
        volume.key: volume.name
        for volume in project.spec.volumes
        if not volume.external and has_placeholders(volume.name)
    }


def _volumes_to_remove(
    context: PlanningContext, name: str, project: ProjectRecord, templates: Mapping[str, str]
) -> frozenset[str]:
    """Return the names of the Docker volumes that are removed with a project."""
    kept = {
        volume.name
        for other, record in context.snapshot.projects.items()
        if other != name
        for volume in record.spec.volumes
    }
    declared = {volume.name for volume in project.spec.volumes if not volume.external}
    kept |= {volume.name for volume in project.spec.volumes if volume.external} - declared
    for service, pinned in index_anonymous_volumes(context.snapshot).get(name, {}).items():
        if service not in project.kept_volume_owners:  # their node may be away
            declared |= {volume.key.volume for volume in pinned}
    for node in context.observed.nodes.values():
        declared |= {
            volume
            for volume, (owner, key) in node.volume_keys.items()
            if owner == name
            and (
                could_expand_to(templates[key], volume)
                if key in templates
                else (anonymous := parse_anonymous_key(key))
                and anonymous.service not in project.kept_volume_owners
            )
        }
    return frozenset(declared - kept)


def _remaining_volumes(
    context: PlanningContext, project: str, doomed: frozenset[str]
) -> Iterator[tuple[NodeId, frozenset[str]]]:
    """Yield the nodes that still have some of the volumes, with those."""
    if doomed:
        for node_id, node in context.observed.nodes.items():
            names = {
                n for n in node.volumes & doomed if not _must_stay(context, node_id, project, n)
            }
            if context.is_registered(node_id) and names:
                yield node_id, frozenset(names)


def _must_stay(context: PlanningContext, node_id: NodeId, project: str, volume: str) -> bool:
    """Return whether a node has a volume that it must not be asked to remove.

    It would never remove one with another project's label. As under Compose, a named volume that a
    user has created stays too; after a failover only its pin shows that.
    """
    node = context.node_observation(node_id)
    if node is None or volume not in node.volumes:
        return False
    owner, key = node.volume_keys.get(volume, (project, ""))
    if owner != project or parse_anonymous_key(key):
        return owner != project
    pin = context.snapshot.volume_pins.get(VolumeKey(project, volume))
    if pin is None:
        return not node.adopted_volumes.get(volume, True)
    is_adopted = pin.is_adopted or volume in node.adopted_volumes
    return is_adopted and not is_created_by_compose(node, pin)


def _is_volume_state_unknown(context: PlanningContext, pin: VolumePin) -> bool:
    """Return whether it is unknown if a node still has the volume that was pinned to it."""
    node = context.node_observation(pin.node_id)
    is_known = node is not None and node.has_reported_all_volumes
    return context.is_registered(pin.node_id) and not is_known and not pin.is_removed
