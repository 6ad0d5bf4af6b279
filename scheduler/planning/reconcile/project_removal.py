"""Completes the removal of projects, and removes their volumes if that was requested.

A project's record is deleted when none of its tasks is assigned any more. With `remove_volumes` the
nodes remove its volumes first: those that it declares itself, that are not external, and that no
other project declares under the same name. Names with placeholders stand for any number of volumes:
those that nodes have made for the same key of the project. A node that is away keeps the project
until it has come back, or was removed for good. An adopted volume only loses the project's labels.

The record also stays until the connected nodes have released its volumes, so that `docker volume
rm` works as soon as it is gone.

A node protects a volume from `docker volume prune` until the leader releases it. That happens when
no deployed project has created or declares it. A removed project counts as deployed until its last
task is unassigned.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.directories import is_directory_key
from dray.cluster.node_messages import KeptVolumeReport, NodeVolume
from dray.model import NodeCondition, ServiceKey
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
from dray.scheduler.planning.reconcile.data.copies import current_copy, is_copy_gone
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT, could_expand_to, has_placeholders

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

    It would never remove one with another project's label, or an adopted one that it cannot
    release. It would delete a promoted replica of adopted data, which only the pin marks.
    """
    node = context.node_observation(node_id)
    if node is None or volume not in node.volumes:
        return False
    if node.volume_keys.get(volume, (project,))[0] != project:
        return True
    if volume in node.adopted_volumes:
        return not node.adopted_volumes[volume]
    pin = context.snapshot.volume_pins.get(VolumeKey(project, volume))
    return pin is not None and pin.is_adopted


def _is_volume_state_unknown(context: PlanningContext, pin: VolumePin) -> bool:
    """Return whether it is unknown if a node still has the volume that was pinned to it."""
    node = context.node_observation(pin.node_id)
    is_known = node is not None and node.has_reported_all_volumes
    return context.is_registered(pin.node_id) and not is_known and not pin.is_removed


@dataclass(frozen=True, slots=True)
class VolumeClaims:
    """What deployed projects have.

    Attributes:
        labels: "volume:NAME", "project:NAME" and "service:NAME" (of a standalone service).
        templates: Names with placeholders that no project's label covers.
    """

    labels: frozenset[str] = frozenset()
    templates: frozenset[str] = frozenset()

    def covers(self, volume: NodeVolume) -> bool:
        """Return whether a deployed project has the volume; Compose never prunes a directory."""
        if is_directory_key(volume.key):
            return True
        return not self.labels.isdisjoint(_list_labels(volume)) or any(
            could_expand_to(template, volume.name) for template in self.templates
        )


def _list_labels(volume: NodeVolume) -> Iterator[str]:
    yield f"volume:{volume.name}"
    yield f"project:{volume.project}"
    if volume.project == STANDALONE_SERVICES_PROJECT and (key := parse_anonymous_key(volume.key)):
        yield f"service:{key.service}"


def find_claims(snapshot: Snapshot, assigned: Iterable[ServiceKey]) -> VolumeClaims | None:
    """Return what deployed projects have; None: unknown, as a stored value cannot be read."""
    if snapshot.damaged:
        return None
    active = {key.project for key in assigned} | {key.project for key in snapshot.services}
    labels = {f"project:{name}" for name in active - {STANDALONE_SERVICES_PROJECT}}
    templates = set()
    for name, project in snapshot.projects.items():
        if project.is_removing and name not in active:
            continue
        volumes = project.spec.volumes
        # `docker service rm` frees a volume, although this project stays.
        if is_standalone := name == STANDALONE_SERVICES_PROJECT:
            specs = [r.spec for key, r in snapshot.services.items() if key.project == name]
            mounted = {mount.source for spec in specs for mount in spec.task.container.mounts}
            volumes = tuple(volume for volume in volumes if volume.key in mounted)
            labels |= {f"service:{spec.name}" for spec in specs}
        else:
            labels.add(f"project:{name}")
        for volume in volumes:
            labels.add(f"volume:{volume.name}")
            if (volume.external or is_standalone) and has_placeholders(volume.name):
                templates.add(volume.name)
    return VolumeClaims(frozenset(labels), frozenset(templates))


def list_releasing_nodes(
    observed: ObservedState, project: ProjectRecord, claims: VolumeClaims
) -> Iterator[NodeId]:
    """Yield the nodes that are about to release volumes of a removed project.

    A node that is away, or whose engine is, catches up later.
    """
    declared = {volume.name for volume in project.spec.volumes}
    for node_id, node in observed.nodes.items():
        is_up = node.condition is NodeCondition.READY and not node.engine_unresponsive_since_unix_s
        kept = node.kept_volumes.kept if is_up and node.kept_volumes else ()
        own = (v for v in kept if v.project == project.spec.name or v.name in declared)
        if not all(map(claims.covers, own)):
            yield node_id


@dataclass(slots=True)
class _NodeState:
    """A node's last report, its volumes' labels, and the last release request sent to it."""

    report: KeptVolumeReport
    labels: frozenset[str]
    released: frozenset[str]


class VolumeReleases:
    """Finds what to tell nodes, during one term.

    A node's volumes are examined only after a new report, or if a claim on one of them has changed.
    """

    def __init__(self) -> None:
        """Start without knowing any node."""
        self._inputs: tuple[object, ...] = ()
        self._claims = VolumeClaims()
        self._nodes: dict[NodeId, _NodeState] = {}

    def update(
        self, snapshot: Snapshot, observed: ObservedState, assigned: Iterable[ServiceKey]
    ) -> dict[NodeId, tuple[str, ...]]:
        """Return all volumes to release, for the nodes that need a new request."""
        before = self._claims
        inputs = (snapshot.projects, snapshot.services, snapshot.assignments, snapshot.damaged)
        if list(map(id, inputs)) != list(map(id, self._inputs)):
            if (claims := find_claims(snapshot, assigned)) is None:
                return {}
            self._inputs, self._claims = inputs, claims
        if self._claims.templates != before.templates:
            self._nodes = {}
        changed = frozenset() if self._claims is before else self._claims.labels ^ before.labels
        known, self._nodes, due = self._nodes, {}, {}
        for node_id, node in observed.nodes.items():
            if (report := node.kept_volumes) is None:
                continue
            state = known.get(node_id)
            if state is None or state.report is not report:  # a new stream brings a new report
                volumes = (*report.kept, *report.released)
                labels = frozenset(label for volume in volumes for label in _list_labels(volume))
                state = _NodeState(report, labels, frozenset(v.name for v in report.released))
            self._nodes[node_id] = state
            if state is known.get(node_id) and changed.isdisjoint(state.labels):
                continue
            volumes = (*report.kept, *report.released)
            names = frozenset(v.name for v in volumes if not self._claims.covers(v))
            if names != state.released:
                state.released, due[node_id] = names, tuple(sorted(names))
        return due
