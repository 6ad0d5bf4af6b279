"""Finds the projects and nodes with corrupt stored records, so that planning leaves them alone.

- A project with an unreadable record keeps running unchanged. Planned without that record, a
  service would look removed.
- A node with an unreadable assignment gets no new tasks, so that it is not overwritten. Any slot
  that seems empty may have a task there, unless its service is newer than that record.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.model import ServiceKey, StoreRevision
from dray.names import NodeId
from dray.scheduler.store.core.keys import KeyKind, assignment_key, parse_key, service_key
from dray.scheduler.store.core.snapshot import Snapshot

_PROJECT_KEY_KINDS: Final = frozenset(
    {
        KeyKind.PROJECT,
        KeyKind.SERVICE,
        KeyKind.REVISION,
        KeyKind.CONTENT,
        KeyKind.ENVIRONMENT,
        KeyKind.PENDING_CHANGE,
        KeyKind.JOB,
        KeyKind.VOLUME,
        KeyKind.ROLLOUT,
        KeyKind.CRON,
        KeyKind.SCALING,
        KeyKind.RUN,
    }
)


@dataclass(frozen=True, slots=True)
class CorruptRecords:
    """The projects and nodes that unreadable values belong to.

    Attributes:
        corrupt_key_by_project: The key of the first such value, by project.
        assignment_revision_by_node: Revision of the unreadable assignment, by node.
    """

    corrupt_key_by_project: Mapping[str, str] = field(default_factory=dict)
    assignment_revision_by_node: Mapping[NodeId, StoreRevision] = field(default_factory=dict)

    def node_with_unreadable_tasks(self, snapshot: Snapshot, service: ServiceKey) -> NodeId | None:
        """Return a node whose unreadable assignment may contain tasks of a service, or None."""
        record = snapshot.services.get(service)
        since = snapshot.mod_revisions.get(service_key(service), StoreRevision(0))
        is_first = record is not None and record.revision == 1
        return next(
            (
                node_id
                for node_id, revision in self.assignment_revision_by_node.items()
                if not (is_first and since > revision)
            ),
            None,
        )


_NO_DAMAGE: Final = CorruptRecords()


def find_corrupt_records(snapshot: Snapshot) -> CorruptRecords:
    """Return the projects and nodes with unreadable values."""
    if not snapshot.damaged:
        return _NO_DAMAGE
    projects: dict[str, str] = {}
    assignments: dict[NodeId, StoreRevision] = {}
    for name in sorted(snapshot.damaged):
        key = parse_key(name)
        if key is None:
            continue
        if key.kind in _PROJECT_KEY_KINDS:
            projects.setdefault(key.parts[0], name)
        elif key.kind is KeyKind.ASSIGNMENT:
            assignments[NodeId(key.parts[0])] = snapshot.mod_revisions.get(name, StoreRevision(0))
    return CorruptRecords(projects, assignments)


def describe_corrupt_record(snapshot: Snapshot, key: str) -> str:
    """Return the reason why a value cannot be read, with its key, for users."""
    reason = snapshot.damaged[key]
    return reason if key in reason else f"{key} cannot be read: {reason}"


def has_corrupt_assignment(snapshot: Snapshot, node_id: NodeId) -> bool:
    """Return whether a node's assignment cannot be read."""
    return bool(snapshot.damaged) and assignment_key(node_id) in snapshot.damaged
