"""Decides which volumes the nodes no longer protect from `docker volume prune`.

A node protects a volume until the leader releases it. That happens when no deployed project has
created or declares it. A removed project counts as deployed until its last task is unassigned.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.node_messages import KeptVolumeReport, NodeVolume
from dray.model import NodeCondition, ServiceKey
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT, could_expand_to, has_placeholders

__all__ = ["VolumeClaims", "VolumeReleases", "find_claims", "list_releasing_nodes"]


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
        """Return whether a deployed project has the volume."""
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
