"""Views of lists, for `ls`, `node ls`, `events` and others."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table
from dray.cli.views.tasks import revision_of
from dray.cli.views.text import (
    age,
    counted,
    instant,
    plain_capacity,
    plain_ports,
    ports_text,
    reserved_texts,
    slots_text,
    word,
)
from dray.images import short_digests
from dray.revisions import has_served

if TYPE_CHECKING:
    from dray.model import Event, ServiceRecord
    from dray.views import GossipMember, Node, Orphan, Project, Rollout, SlotStateCount, Task

__all__ = [
    "EventsView",
    "HistoryView",
    "MembersView",
    "NodesView",
    "OrphansView",
    "ProjectsView",
]

PORTS_SHOWN_MAX: Final = 50  # of a project

# What became of an update, by the name of its state.
_FAILED: Final = {
    "PAUSED": "update paused",
    "ROLLING_BACK": "being rolled back",
    "ROLLED_BACK": "rolled back",
}


def _counts(slots: Sequence[SlotStateCount]) -> str:
    return slots_text(slots) or "nothing"


@dataclass(frozen=True, slots=True)
class ProjectsView:
    """Projects at a glance; `now_s` is the wall clock."""

    projects: Sequence[Project]
    now_s: float

    def table(self) -> Table:
        """Return one row a project."""
        rows = tuple(
            (
                each.name,
                str(each.services),
                "being removed" if each.is_removing else _counts(each.slots),
                age(each.updated_unix_s, self.now_s),
                str(sum(count.restarts for count in each.slots)),
                ports_text(each.ports[:PORTS_SHOWN_MAX])
                + (", …" if len(each.ports) > PORTS_SHOWN_MAX else ""),
            )
            for each in self.projects
        )
        return Table(
            ("PROJECT", "SERVICES", "SLOTS", "CHANGED", "RESTARTS", "PORTS"), rows, has_notes=True
        )

    def plain(self) -> object:
        """Return one object a project."""
        return [
            {
                "name": each.name,
                "services": each.services,
                "slots": {word(count.state): count.count for count in each.slots},
                "is_removing": each.is_removing,
                "created": instant(each.created_unix_s),
                "updated": instant(each.updated_unix_s),
                "revision": each.revision,
                "ports": plain_ports(each.ports),
                "restarts": sum(count.restarts for count in each.slots),
                "crash_looping": sum(count.crash_looping for count in each.slots),
            }
            for each in self.projects
        ]


@dataclass(frozen=True, slots=True)
class NodesView:
    """Nodes of the cluster."""

    nodes: Sequence[Node]

    def table(self) -> Table:
        """Return one row a node."""
        return Table(
            (
                *("NODE", "ROLE", "CONDITION", "AVAILABILITY", "ADDRESS", "TASKS"),
                *("CPU RESERVED", "MEMORY RESERVED", "FAULTS"),
            ),
            tuple(self._row(node) for node in self.nodes),
            has_notes=True,
            optional=("ADDRESS", "ROLE"),
        )

    def _row(self, node: Node) -> tuple[str, ...]:
        info = node.info
        return (
            node.record.name,
            _role(node),
            word(node.condition),
            word(node.record.availability),
            info.advertise_address if info else "",
            str(node.tasks),
            *reserved_texts(node.reserved, info.capacity if info else None),
            ", ".join(word(fault.kind) for fault in node.faults),
        )

    def plain(self) -> object:
        """Return one object a node; its names are kept from version to version."""
        return [self._plain(node) for node in self.nodes]

    def _plain(self, node: Node) -> dict[str, object]:
        info, usage = node.info, node.usage
        used = None
        if usage is not None:
            used = {
                "cpu_millis": usage.cpu_millis,
                "memory_bytes": usage.memory_bytes,
                "disk_bytes": usage.disk_bytes,
                "pids": usage.pids,
            }
        return {
            "id": node.record.node_id,
            "name": node.record.name,
            "address": info.advertise_address if info else "",
            "condition": word(node.condition),
            "faults": [word(fault.kind) for fault in node.faults],
            "availability": word(node.record.availability),
            "labels": dict(node.record.labels),
            "capacity": plain_capacity(info.capacity if info else None),
            "reserved": plain_capacity(node.reserved),
            "used": used,
            "version": info.version if info else "",
            "role": _role(node),
            "engine_labels": dict(info.engine_labels) if info else {},
        }


def _role(node: Node) -> str:
    """Return a node's role, as constraints on `node.role` name it."""
    return "manager" if node.record.is_manager else "worker"


@dataclass(frozen=True, slots=True)
class MembersView:
    """What one node's gossip holds of all members."""

    members: Sequence[GossipMember]

    def table(self) -> Table:
        """Return one row a member."""
        return Table(
            ("MEMBER", "STATE", "SEEN", "HEARD", "CONTACT", "RTT", "LIFE", "INC", "FLAPS"),
            tuple(
                (
                    each.name or each.node_id,
                    word(each.state),
                    word(each.seen),
                    word(each.heard),
                    "" if each.last_contact_s is None else f"{each.last_contact_s:.1f} s",
                    "" if each.rtt_s is None else f"{each.rtt_s * 1000:.1f} ms",
                    str(each.life),
                    str(each.incarnation),
                    str(each.flaps),
                )
                for each in self.members
            ),
        )

    def plain(self) -> object:
        """Return one object a member."""
        return [
            {
                "id": each.node_id,
                "name": each.name,
                "address": str(each.address or ""),
                "life": each.life,
                "incarnation": each.incarnation,
                "state": word(each.state),
                "seen": word(each.seen),
                "heard": word(each.heard),
                "heard_from": each.heard_from or "",
                "last_contact_s": each.last_contact_s,
                "rtt_s": each.rtt_s,
                "flaps": each.flaps,
                "since_s": each.since_s,
            }
            for each in self.members
        ]


@dataclass(frozen=True, slots=True)
class EventsView:
    """What happened, oldest first; `now_s` is the wall clock."""

    events: Sequence[Event]
    now_s: float

    def table(self) -> Table:
        """Return one row an event."""
        return Table(
            ("AGE", "LEVEL", "SUBJECT", "WHAT"),
            tuple(
                (
                    age(each.unix_s, self.now_s),
                    word(each.level),
                    each.subject,
                    f"{each.message} (by {each.by})" if each.by else each.message,
                )
                for each in self.events
            ),
        )

    def plain(self) -> list[dict[str, object]]:
        """Return one object an event."""
        return [
            {
                "sequence": each.sequence,
                "time": instant(each.unix_s),
                "kind": word(each.kind),
                "level": word(each.level),
                "subject": each.subject,
                "message": each.message,
                "reason": each.reason,
                "by": each.by,
                "fields": dict(each.fields),
            }
            for each in self.events
        ]


@dataclass(frozen=True, slots=True)
class HistoryView:
    """The kept revisions of a service, newest first.

    Attributes:
        revisions: They.
        now_s: Wall clock.
        tasks: The tasks of the service.
        rollout: How its last update went; None: there never was one.
    """

    revisions: Sequence[ServiceRecord]
    now_s: float
    tasks: Sequence[Task] = ()
    rollout: Rollout | None = None

    def table(self) -> Table:
        """Return one row a revision."""
        return Table(
            ("REVISION", "AGE", "BY", "IMAGE", "REPLICAS", "NOTE"),
            tuple(
                (
                    str(each.revision),
                    age(each.created_unix_s, self.now_s),
                    each.by,
                    short_digests(each.spec.pinned_image.reference),
                    str(each.spec.mode.replicas),
                    ", ".join(self._notes(each)),
                )
                for each in self.revisions
            ),
            has_notes=True,
            optional=("BY", "IMAGE"),
        )

    def _notes(self, record: ServiceRecord) -> list[str]:
        notes = []
        if running := self._running(record):
            notes.append(f"{counted(running, 'task')} {'run' if running > 1 else 'runs'} it")
        if (share := self._share(record)) is not None:
            notes.append(f"gets {share} % of the traffic")
        if failure := self._failure(record):
            notes.append(f"failed, {failure}")
        elif self._is_failed(record):
            notes.append("failed")
        elif record is not self.revisions[0] and not has_served(record, self.revisions):
            notes.append("never served")
        if record.reverted_from:
            notes.append(f"reverted to {record.reverted_from}")
        return notes

    def _running(self, record: ServiceRecord) -> int:
        return sum(
            each.task_id is not None and revision_of(each) == record.revision for each in self.tasks
        )

    def _share(self, record: ServiceRecord) -> int | None:
        """Return the share of the traffic of a revision, during a canary update."""
        shares = [
            each.traffic_percent for each in self.tasks if revision_of(each) == record.revision
        ]
        return shares[0] if shares else None

    def _is_failed(self, record: ServiceRecord) -> bool:
        return record.outcome.name == "FAILED" or bool(self._failure(record))

    def _failure(self, record: ServiceRecord) -> str:
        """Return what became of the update to a revision that has failed; else an empty text."""
        rollout = self.rollout
        if rollout is None or rollout.to_revision != record.revision:
            return ""
        return _FAILED.get(rollout.state.name, "")

    def plain(self) -> object:
        """Return one object a revision."""
        return [
            {
                "project": each.project,
                "service": each.spec.name,
                "revision": int(each.revision),
                "created": instant(each.created_unix_s),
                "by": each.by,
                "image": each.spec.task.container.image.reference,
                "image_digest": each.spec.image_pin.digest if each.spec.image_pin else None,
                "mode": word(each.spec.mode.kind),
                "replicas": each.spec.mode.replicas,
                "reverted_from": each.reverted_from,
                "vip": each.vip,
                "tasks": self._running(each),
                "is_failed": self._is_failed(each),
                "outcome": word(each.outcome),
                "traffic_percent": self._share(each),
            }
            for each in self.revisions
        ]


@dataclass(frozen=True, slots=True)
class OrphansView:
    """Containers that no assignment explains, by the names of their nodes."""

    found: Sequence[tuple[str, Sequence[Orphan]]]

    def table(self) -> Table:
        """Return one row a container."""
        rows = tuple(
            (str(each["slot"]), str(each["node"]), str(each["state"])) for each in self._plain()
        )
        return Table(("SLOT", "NODE", "STATE"), rows)

    def plain(self) -> object:
        """Return one object a container."""
        return self._plain()

    def _plain(self) -> list[dict[str, object]]:
        return [
            {
                "slot": f"{at.project}/{at.service}.{at.slot}" if (at := each.slot) else "",
                "task_id": each.task_id,
                "node": node,
                "state": word(each.attempt.state) if each.attempt else "",
            }
            for node, orphans in self.found
            for each in orphans
        ]
