"""Decides which volumes the nodes hold, so that Docker neither removes nor prunes them.

As under Compose, a volume is held while a service mounts it, whether that runs or not. A service
also holds what a rollback of its update would mount. A project holds the data that dray has set
aside for it, and all its volumes while it is being imported. Local directories are always held.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.directories import is_directory_key
from dray.cluster.node_messages import KeptVolumeReport, NodeVolume
from dray.cluster.volume_selection import is_replaced_data
from dray.model import MountKind, NodeCondition, ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot
from dray.templates.swarm import could_expand_to, has_placeholders
from dray.views import RolloutState


@dataclass(frozen=True, slots=True)
class VolumeClaims:
    """What services have.

    Attributes:
        labels: See `_list_labels`.
        templates: The names with placeholders of external volumes.
        ending: Labels of the projects whose removed services still have tasks. Nobody knows what
            those mount, so no further volume of these projects is released yet.
    """

    labels: frozenset[str] = frozenset()
    templates: frozenset[str] = frozenset()
    ending: frozenset[str] = frozenset()

    def covers(self, volume: NodeVolume) -> bool:
        """Return whether a volume must be held; Compose never prunes a directory."""
        if is_directory_key(volume.key):
            return True
        return not self.labels.isdisjoint(_list_labels(volume)) or any(
            could_expand_to(template, volume.name) for template in self.templates
        )

    def may_release(self, volume: NodeVolume) -> bool:
        """Return whether a volume that is held now no longer needs to be."""
        return not self.covers(volume) and self.ending.isdisjoint(_list_labels(volume))


def _list_labels(volume: NodeVolume) -> Iterator[str]:
    yield f"volume:{volume.name}"
    yield f"key:{volume.project}/{volume.key}"
    yield f"all:{volume.project}"
    if anonymous := parse_anonymous_key(volume.key):
        yield f"service:{volume.project}/{anonymous.service}"
    if is_replaced_data(volume.key):
        yield f"replaced:{volume.project}"


def find_claims(snapshot: Snapshot, assigned: Iterable[ServiceKey]) -> VolumeClaims | None:
    """Return what services have; None: unknown, as a stored value cannot be read."""
    if snapshot.damaged:
        return None
    parts = (snapshot.projects, snapshot.services, snapshot.rollouts, snapshot.takeovers)
    ending = set()
    for name in {key.project for key in assigned if key not in snapshot.services}:
        project = snapshot.projects.get(name)
        ending.add(f"all:{name}")
        ending.update(f"volume:{v.name}" for v in (project.spec.volumes if project else ()))
    return replace(_find_stored_claims(IndexKey(snapshot, parts)), ending=frozenset(ending))


@lru_cache(maxsize=1)
def _find_stored_claims(identity: IndexKey) -> VolumeClaims:
    snapshot, templates = identity.snapshot, set()
    labels = {f"all:{name}" for name, item in snapshot.takeovers.items() if item.is_running}
    labels |= {f"replaced:{name}" for name, p in snapshot.projects.items() if not p.is_removing}
    labels |= {f"service:{key.project}/{key.service}" for key in snapshot.services}
    declared = {
        (name, volume.key): volume
        for name, project in snapshot.projects.items()
        for volume in project.spec.volumes
    }
    older = (record for record in snapshot.revisions.values() if _may_return(snapshot, record))
    for record in (*snapshot.services.values(), *older):
        for mount in record.spec.task.container.mounts:
            if mount.kind not in (MountKind.VOLUME, MountKind.CLUSTER) or not mount.source:
                continue
            volume = declared.get((record.project, mount.source))
            if volume is not None and not has_placeholders(volume.name):
                labels.add(f"volume:{volume.name}")
            elif volume is not None and volume.external:
                templates.add(volume.name)
            else:
                labels.add(f"key:{record.project}/{mount.source}")
    return VolumeClaims(frozenset(labels), frozenset(templates))


def _may_return(snapshot: Snapshot, record: ServiceRecord) -> bool:
    """Return whether tasks may still have a kept revision, or get it in a rollback."""
    key = ServiceKey(record.project, record.spec.name)
    if (rollout := snapshot.rollouts.get(key)) is None:
        return key in snapshot.services
    is_complete = rollout.state is RolloutState.COMPLETED
    oldest = rollout.to_revision if is_complete else rollout.from_revision
    return key in snapshot.services and record.revision >= oldest


def list_releasing_nodes(
    observed: ObservedState, project: ProjectRecord, claims: VolumeClaims
) -> Iterator[NodeId]:
    """Yield the nodes that are about to release volumes of a project.

    A node that is away, or whose engine is, catches up later.
    """
    declared = {volume.name for volume in project.spec.volumes}
    for node_id, node in observed.nodes.items():
        is_up = node.condition is NodeCondition.READY and not node.engine_unresponsive_since_unix_s
        kept = node.kept_volumes.kept if is_up and node.kept_volumes else ()
        own = (v for v in kept if v.project == project.spec.name or v.name in declared)
        if any(map(claims.may_release, own)):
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
        inputs = (
            *(snapshot.projects, snapshot.services, snapshot.rollouts, snapshot.takeovers),
            *(snapshot.assignments, snapshot.damaged),
        )
        if list(map(id, inputs)) != list(map(id, self._inputs)):
            if (claims := find_claims(snapshot, assigned)) is None:
                return {}
            self._inputs, self._claims = inputs, claims
        if self._claims.templates != before.templates:
            self._nodes = {}
        changed = self._claims.ending ^ before.ending
        if self._claims.labels is not before.labels:
            changed |= self._claims.labels ^ before.labels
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
            names = frozenset(v.name for v in report.kept if self._claims.may_release(v))
            names |= {v.name for v in report.released if not self._claims.covers(v)}
            if names != state.released:
                state.released, due[node_id] = names, tuple(sorted(names))
        return due
