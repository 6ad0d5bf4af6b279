"""Formats the lists of projects, nodes, gossip members, events, revisions and orphan containers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from dray.cli.views.encryption_and_nat import describe_paths, paths_to_json
from dray.cli.views.problems import describe_failures
from dray.cli.views.tables import Table
from dray.cli.views.taints import taints_to_json
from dray.cli.views.tasks import commit_to_json, task_revision
from dray.cli.views.text import (
    FAILING_STATES,
    capacity_to_json,
    format_age,
    format_condition,
    format_fault,
    format_reserved_cpu_and_memory,
    format_timestamp,
    format_used_cpu_and_memory,
    list_faults,
    ports_to_json,
)
from dray.cluster.revisions import (
    judge_revisions,
    list_changed_files,
    may_have_served_traffic,
    name_state_change,
)
from dray.images import abbreviate_digests
from dray.model import ContentKind, ContentRef, Event, RevisionOutcome, ServiceRecord
from dray.views.text import enum_name, format_commit, format_ports, format_slot_counts, pluralize

if TYPE_CHECKING:
    from dray.views import (
        GossipMember,
        Node,
        Orphan,
        Problem,
        Project,
        Rollout,
        SlotStateCount,
        Task,
    )


PORTS_SHOWN_MAX: Final = 50  # of a project

# How a failed update is described, by the name of its state.
_FAILED_ROLLOUT_TEXTS: Final = {
    "PAUSED": "update paused",
    "ROLLING_BACK": "being rolled back",
    "ROLLED_BACK": "rolled back",
}


def _format_slot_counts(slots: Sequence[SlotStateCount]) -> str:
    return format_slot_counts(slots) or "nothing"


@dataclass(frozen=True, slots=True)
class ProjectsView:
    """Projects at a glance; `now_s` is the wall clock, and `problems` are the diagnosed ones."""

    projects: Sequence[Project]
    now_s: float
    problems: Sequence[Problem] = ()

    def table(self) -> Table:
        """Return one row per project."""
        failures = describe_failures(self.problems)
        rows = tuple(
            (
                project.name,
                str(project.services),
                "being removed"
                if project.is_removing
                else "; ".join(
                    filter(None, (_format_slot_counts(project.slots), failures.get(project.name)))
                ),
                format_age(project.updated_unix_s, self.now_s),
                str(sum(count.restarts for count in project.slots)),
                format_ports(project.ports[:PORTS_SHOWN_MAX])
                + (", …" if len(project.ports) > PORTS_SHOWN_MAX else ""),
            )
            for project in self.projects
        )
        return Table(
            ("PROJECT", "SERVICES", "REPLICAS", "CHANGED", "RESTARTS", "PORTS"),
            rows,
            has_notes_column=True,
            failing_cells=frozenset(
                (number, "REPLICAS")
                for number, project in enumerate(self.projects)
                if project.name in failures
                or any(
                    count.crash_looping or count.state.name in FAILING_STATES
                    for count in project.slots
                )
            ),
            empty_text="no projects; `dray up` deploys the Compose file of this directory",
        )

    def to_json(self) -> object:
        """Return one object per project."""
        failures = describe_failures(self.problems)
        return [
            {
                "name": project.name,
                "services": project.services,
                "slots": {enum_name(count.state): count.count for count in project.slots},
                "is_removing": project.is_removing,
                "is_failing": project.name in failures,
                "created": format_timestamp(project.created_unix_s),
                "updated": format_timestamp(project.updated_unix_s),
                "revision": project.revision,
                "ports": ports_to_json(project.ports),
                "restarts": sum(count.restarts for count in project.slots),
                "crash_looping": sum(count.crash_looping for count in project.slots),
            }
            for project in self.projects
        ]


@dataclass(frozen=True, slots=True)
class NodesView:
    """Nodes of the cluster."""

    nodes: Sequence[Node]

    def table(self) -> Table:
        """Return one row per node."""
        has_paths = any(node.paths for node in self.nodes)
        return Table(
            (
                *("NODE", "ROLE", "CONDITION", "AVAILABILITY", "ADDRESS"),
                *(("PATH",) if has_paths else ()),
                *("TASKS", "CPU RESERVED", "MEMORY RESERVED", "CPU USED", "MEMORY USED", "FAULTS"),
            ),
            tuple(self._table_row(node, has_paths=has_paths) for node in self.nodes),
            has_notes_column=True,
            optional_columns=(
                *("CPU RESERVED", "MEMORY RESERVED", "CPU USED", "MEMORY USED", "TASKS", "ROLE"),
            ),
            failing_cells=frozenset(
                (number, "CONDITION")
                for number, node in enumerate(self.nodes)
                if node.condition.name != "READY" or list_faults(node)
            ),
        )

    def _table_row(self, node: Node, *, has_paths: bool) -> tuple[str, ...]:
        info = node.info
        return (
            node.record.name,
            _node_role(node),
            format_condition(node.condition),
            enum_name(node.record.availability),
            info.advertise_address if info else "",
            *((describe_paths(node.paths),) if has_paths else ()),
            str(node.tasks),
            *format_reserved_cpu_and_memory(node.reserved, info.capacity if info else None),
            *format_used_cpu_and_memory(node),
            ", ".join(map(format_fault, list_faults(node))),
        )

    def to_json(self) -> object:
        """Return one object per node; its keys are stable across versions."""
        return [self._node_to_json(node) for node in self.nodes]

    def _node_to_json(self, node: Node) -> dict[str, object]:
        info, usage = node.info, node.usage
        used = None
        if usage is not None:
            used = {
                "cpu_millis": usage.cpu_millis,
                "memory_bytes": usage.memory_bytes,
                "disk_bytes": usage.disk_bytes,
                "pids": usage.pids,
                "other_cpu_millis": usage.other_cpu_millis,
                "other_memory_bytes": usage.other_memory_bytes,
            }
        return {
            "id": node.record.node_id,
            "name": node.record.name,
            "address": info.advertise_address if info else "",
            "condition": enum_name(node.condition),
            "faults": list(list_faults(node)),
            "availability": enum_name(node.record.availability),
            "labels": dict(node.record.labels),
            "capacity": capacity_to_json(info.capacity if info else None),
            "reserved": capacity_to_json(node.reserved),
            "used": used,
            "version": info.version if info else "",
            "role": _node_role(node),
            "engine_labels": dict(info.engine_labels) if info else {},
            "taints": taints_to_json(node.record.taints),
            "paths": paths_to_json(node.paths),
        }


def _node_role(node: Node) -> str:
    """Return a node's role, as constraints on `node.role` name it."""
    return "manager" if node.record.is_manager else "worker"


@dataclass(frozen=True, slots=True)
class MembersView:
    """The members in one node's gossip table."""

    members: Sequence[GossipMember]

    def table(self) -> Table:
        """Return one row per member."""
        return Table(
            ("MEMBER", "STATE", "SEEN", "HEARD", "CONTACT", "RTT", "BOOT", "INC", "FLAPS"),
            tuple(
                (
                    member.name or member.node_id,
                    enum_name(member.state),
                    enum_name(member.seen),
                    enum_name(member.heard),
                    "" if member.last_contact_s is None else f"{member.last_contact_s:.1f} s",
                    "" if member.rtt_s is None else f"{member.rtt_s * 1000:.1f} ms",
                    str(member.life),
                    str(member.incarnation),
                    str(member.flaps),
                )
                for member in self.members
            ),
        )

    def to_json(self) -> object:
        """Return one object per member."""
        return [
            {
                "id": member.node_id,
                "name": member.name,
                "address": str(member.address or ""),
                "life": member.life,
                "incarnation": member.incarnation,
                "state": enum_name(member.state),
                "seen": enum_name(member.seen),
                "heard": enum_name(member.heard),
                "heard_from": member.heard_from or "",
                "last_contact_s": member.last_contact_s,
                "rtt_s": member.rtt_s,
                "flaps": member.flaps,
                "since_s": member.since_s,
            }
            for member in self.members
        ]


@dataclass(frozen=True, slots=True)
class EventsView:
    """Cluster events, oldest first; `now_s` is the wall clock.

    Attributes:
        shows_times: Times stand in place of ages, which tell past events apart only roughly.
    """

    events: Sequence[Event]
    now_s: float
    shows_times: bool = False

    def table(self) -> Table:
        """Return one row per event."""
        return Table(
            ("TIME" if self.shows_times else "AGE", "LEVEL", "SUBJECT", "WHAT"),
            tuple(
                (
                    f"{datetime.fromtimestamp(event.unix_s, UTC).astimezone():%b %d %H:%M:%S}"
                    if self.shows_times
                    else format_age(event.unix_s, self.now_s),
                    enum_name(event.level),
                    event.subject,
                    f"{event.message} (by {event.by})" if event.by else event.message,
                )
                for event in self.events
            ),
            failing_cells=frozenset(
                (number, "LEVEL")
                for number, event in enumerate(self.events)
                if event.level.name in ("WARNING", "ERROR")
            ),
            empty_text="no events",
        )

    def to_json(self) -> list[dict[str, object]]:
        """Return one object per event."""
        return [
            {
                "sequence": event.sequence,
                "time": format_timestamp(event.unix_s),
                "kind": enum_name(event.kind),
                "level": enum_name(event.level),
                "subject": event.subject,
                "message": event.message,
                "reason": event.reason,
                "by": event.by,
                "fields": dict(event.fields),
            }
            for event in self.events
        ]


@dataclass(frozen=True, slots=True)
class HistoryView:
    """The stored revisions of a service, newest first.

    Attributes:
        now_s: The wall clock.
        rollout: Its last update; None if there never was one.
        without_image: The revisions whose built image is gone.
    """

    revisions: Sequence[ServiceRecord]
    now_s: float
    tasks: Sequence[Task] = ()
    rollout: Rollout | None = None
    without_image: Sequence[int] = ()

    def table(self) -> Table:
        """Return one row per revision."""
        return Table(
            ("REVISION", "RELEASE", "AGE", "BY", "IMAGE", "REPLICAS", "NOTE"),
            tuple(
                (
                    str(revision.revision),
                    str(revision.release or ""),
                    format_age(revision.created_unix_s, self.now_s),
                    revision.by,
                    abbreviate_digests(revision.spec.pinned_image.reference),
                    str(revision.spec.mode.replicas),
                    ", ".join(self._revision_notes(revision)),
                )
                for revision in self.revisions
            ),
            has_notes_column=True,
            optional_columns=("BY", "RELEASE", "IMAGE"),
        )

    def _revision_notes(self, record: ServiceRecord) -> list[str]:
        before = next((old for old in self.revisions if old.revision == record.revision - 1), None)
        notes = [change] if (change := name_state_change(before, record)) else []
        if running := self._task_count(record):
            notes.append(f"in use by {pluralize(running, 'container')}")
        if (share := self._traffic_percent(record)) is not None:
            notes.append(f"gets {share} % of the traffic")
        if failure := self._describe_failed_rollout(record):
            notes.append(f"failed, {failure}")
        elif self._is_failed(record):
            notes.append("failed")
        elif record is not self.revisions[0] and not may_have_served_traffic(
            record, self.revisions
        ):
            notes.append("never served")
        if record.revision in self.without_image:
            notes.append("cannot be restored: its image is gone")
        if changed := self._list_new_files(record):
            more = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
            notes.append(f"changed {changed[0]}{more}")
        if record.reverted_from:
            notes.append(f"reverted to {record.reverted_from}")
        if record.source_commit:
            notes.append(f"commit {format_commit(record.source_commit, with_subject=True)}")
        if record.image_commit:
            notes.append(f"image from {format_commit(record.image_commit, with_subject=True)}")
        return notes

    def _list_new_files(self, record: ServiceRecord) -> list[str]:
        """Return where a revision mounts another content than the one before it."""
        before = next((other for other in self.revisions if other.revision < record.revision), None)
        changed = list_changed_files(before.files, record.files) if before else ()
        return [target for target, ref in _index_files(record).items() if ref in changed]

    def _task_count(self, record: ServiceRecord) -> int:
        return sum(
            task.task_id is not None and task_revision(task) == record.revision
            for task in self.tasks
        )

    def _traffic_percent(self, record: ServiceRecord) -> int | None:
        """Return the share of the traffic of a revision, during a canary update."""
        shares = [
            task.traffic_percent for task in self.tasks if task_revision(task) == record.revision
        ]
        return shares[0] if shares else None

    def _is_failed(self, record: ServiceRecord) -> bool:
        outcomes = (record.outcome, judge_revisions(self.revisions)[record.revision])
        return RevisionOutcome.FAILED in outcomes or bool(self._describe_failed_rollout(record))

    def _describe_failed_rollout(self, record: ServiceRecord) -> str:
        """Return what became of the update to a revision that has failed; else an empty text."""
        rollout = self.rollout
        if rollout is None or rollout.to_revision != record.revision:
            return ""
        return _FAILED_ROLLOUT_TEXTS.get(rollout.state.name, "")

    def to_json(self) -> object:
        """Return one object per revision."""
        return [
            {
                "project": revision.project,
                "service": revision.spec.name,
                "revision": int(revision.revision),
                "created": format_timestamp(revision.created_unix_s),
                "by": revision.by,
                "git_commit": revision.git_commit,
                "commit": commit_to_json(revision.source_commit),
                "image_commit": commit_to_json(revision.image_commit),
                "release": revision.release or None,
                "image": revision.spec.task.container.image.reference,
                "image_digest": revision.spec.image_pin.digest if revision.spec.image_pin else None,
                "files": {
                    target: f"sha256:{ref.digest.hex()}" if ref.digest else None
                    for target, ref in _index_files(revision).items()
                },
                "mode": enum_name(revision.spec.mode.kind),
                "replicas": revision.spec.mode.replicas,
                "reverted_from": revision.reverted_from,
                "vip": revision.vip,
                "tasks": self._task_count(revision),
                "is_failed": self._is_failed(revision),
                "is_image_gone": revision.revision in self.without_image,
                "outcome": enum_name(revision.outcome),
                "traffic_percent": self._traffic_percent(revision),
            }
            for revision in self.revisions
        ]


def _index_files(record: ServiceRecord) -> dict[str, ContentRef]:
    """Return the contents that a revision names, by their path in the container."""
    container, named = record.spec.task.container, {(r.kind, r.key): r for r in record.files}
    sections = ((ContentKind.CONFIG, container.configs), (ContentKind.SECRET, container.secrets))
    return {
        mount.target: named[kind, mount.source]
        for kind, mounts in sections
        for mount in mounts
        if (kind, mount.source) in named
    }


@dataclass(frozen=True, slots=True)
class OrphansView:
    """Orphan containers, which belong to no assigned task, by node name."""

    orphans_by_node: Sequence[tuple[str, Sequence[Orphan]]]

    def table(self) -> Table:
        """Return one row per container."""
        rows = tuple(
            (str(row["slot"]), str(row["node"]), str(row["state"]))
            for row in self._orphans_to_json()
        )
        return Table(("REPLICA", "NODE", "STATE"), rows)

    def to_json(self) -> object:
        """Return one object per container."""
        return self._orphans_to_json()

    def _orphans_to_json(self) -> list[dict[str, object]]:
        return [
            {
                "slot": f"{slot.project}/{slot.service}.{slot.slot}"
                if (slot := orphan.slot)
                else "",
                "task_id": orphan.task_id,
                "node": node,
                "state": enum_name(orphan.attempt.state) if orphan.attempt else "",
            }
            for node, orphans in self.orphans_by_node
            for orphan in orphans
        ]
