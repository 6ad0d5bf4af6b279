"""Chooses the nodes from which a task's image may be copied. Pure.

A copy must not give a project an image that it could not pull. So a project gets only an image that
its own tasks run, the pinned digest that the registry confirmed to it, or an image that evidently
belongs to it, such as the copy that the leader has made of the first kind. A tenant can send any
pin, so it gets only what its project has on other nodes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from itertools import chain, islice
from typing import Final

from dray.errors import PermissionDenied
from dray.images import (
    is_sent,
    registry_of,
    repository_of,
)
from dray.model import (
    AttemptReport,
    ContentKind,
    Platform,
    ServiceRecord,
    TaskAssignment,
)
from dray.names import NodeId, TaskId
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ImageLookup

KNOWN_SOURCES_MAX: Final = 8  # nodes whose tasks have the image
POSSIBLE_SOURCES_MAX: Final = 64  # nodes that may have it


def image_sources(
    snapshot: Snapshot,
    attempts: Mapping[TaskId, AttemptReport],
    connected: Mapping[NodeId, Platform],
    node_id: NodeId,
    task_id: TaskId,
    engines_away: Set[NodeId] = frozenset(),
) -> list[tuple[NodeId, ImageLookup]]:
    """Return the nodes to ask for the image of a task, the most promising first.

    Args:
        attempts: What nodes report of their tasks.
        connected: The nodes that can be asked, with their platforms.
        node_id: The node that needs the image.
        engines_away: Nodes whose Docker Engine does not respond; asking one would take minutes.

    Raises:
        PermissionDenied: The node has no such task.
    """
    record = find_task_record(snapshot, node_id, task_id)
    if record is None or node_id not in connected:
        node = snapshot.nodes.get(node_id)
        raise PermissionDenied(f"node {node.name if node else node_id} has no task {task_id}")
    reachable = {peer: on for peer, on in connected.items() if peer not in engines_away}
    reachable[node_id] = connected[node_id]
    return list_image_sources(snapshot, attempts, reachable, node_id, record)


def find_task_record(snapshot: Snapshot, node_id: NodeId, task_id: TaskId) -> ServiceRecord | None:
    """Return the revision of one of a node's tasks; None: it has no such task."""
    assignment = snapshot.assignments.get(node_id)
    tasks = assignment.tasks if assignment is not None else ()
    task = next((task for task in tasks if task.task_id == task_id), None)
    return None if task is None else find_effective_record(snapshot, task)


def list_image_sources(
    snapshot: Snapshot,
    attempts: Mapping[TaskId, AttemptReport],
    connected: Mapping[NodeId, Platform],
    node_id: NodeId,
    record: ServiceRecord,
) -> list[tuple[NodeId, ImageLookup]]:
    """Return the sources of a revision's image, as `image_sources` does."""
    image, node_platform = record.spec.pinned_image, connected[node_id]
    platform = image.platform or f"{node_platform.os}/{node_platform.architecture}"
    peers = [
        peer
        for peer, runs_on in connected.items()
        if peer != node_id
        and (image.platform or runs_on.architecture == node_platform.architecture)
    ]

    def holders() -> Iterator[tuple[NodeId, ImageLookup]]:
        for peer in peers:
            for other in snapshot.assignments[peer].tasks if peer in snapshot.assignments else ():
                report = attempts.get(other.task_id)
                if other.slot.project != record.project or not (report and report.image_digest):
                    continue
                peer_record = find_effective_record(snapshot, other)
                if peer_record and peer_record.local_image_names == record.local_image_names:
                    yield peer, ImageLookup(image.reference, report.image_digest, platform)
                    break

    sources = list(islice(holders(), KNOWN_SOURCES_MAX))
    if record.has_project_image:
        names = record.local_image_names
    else:
        own = image.reference if can_copy_by_name(snapshot, record) else ""
        names = (record.spare_image_name, own)
    for name in filter(None, names):
        by_name = ImageLookup(name, platform=platform)
        sources += [(peer, by_name) for peer in peers[:POSSIBLE_SOURCES_MAX]]
    return sources


def can_copy_by_name(snapshot: Snapshot, record: ServiceRecord) -> bool:
    """Return whether a service's image may be copied even when none of its tasks runs."""
    return (
        record.has_project_image
        or record.spec.image_pin is not None
        or is_sent(record.spec.pinned_image.reference)  # `dray up` gave it to all nodes
        or _belongs_to_project(snapshot, record.project, record.spec.pinned_image.reference)
    )


def _belongs_to_project(snapshot: Snapshot, project: str, reference: str) -> bool:
    """Return whether a project has a login for an image, and no other one names it."""
    record = snapshot.projects.get(project)
    login = (ContentKind.REGISTRY_AUTH, registry_of(reference))
    has_login = record is not None and any((ref.kind, ref.key) == login for ref in record.contents)
    if not has_login:
        return False
    others = {
        other.spec.task.container.image.reference
        for other in chain(snapshot.services.values(), snapshot.revisions.values())
        if other.project != project
    }
    return repository_of(reference) not in map(repository_of, others)


def find_effective_record(snapshot: Snapshot, task: TaskAssignment) -> ServiceRecord | None:
    """Return a task's service as its node has it: the newest revision, if that keeps the task."""
    key = task.slot.service_key
    record = snapshot.service_revision(key, task.service_revision)
    if record is None:
        return None
    newest = snapshot.services.get(key, record)
    return newest if newest.spec.keeps_tasks_of(record.spec) else record
