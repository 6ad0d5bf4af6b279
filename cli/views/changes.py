"""Formats applied and planned service changes, for `up`, `scale`, `diff` and others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table, keep_whole
from dray.utils.text_pairs import shorten_pair
from dray.views.text import (
    RESTART_PATH,
    RESTART_TEXT,
    change_lines,
    enum_name,
    mask_change,
    pluralize,
)

if TYPE_CHECKING:
    from dray.model import ProjectSpec
    from dray.views import PendingExplanation, PlannedAction, ServiceChange, SpecChange


_UPDATE_REASONS: Final = ("new revision", "rolled back")  # as the scheduler words them
# JSON and stored events keep the scheduler's terms.
_TEXT_BY_REASON: Final = {
    "new slot": "new replica",
    "slot held twice": "the replica runs twice",
    "another task of the slot serves": "another container of the replica serves",
}


def change_summary_lines(
    project: str, changes: Sequence[ServiceChange], *, show_values: bool = False
) -> list[str]:
    """Return a line that counts the changes by kind, then the services with differences."""
    counts = Counter(enum_name(change.kind) for change in changes)
    summary = ", ".join(f"{count} {kind}" for kind, count in counts.items())
    return [
        f"{project}: {summary}",
        *change_lines(
            project, [change for change in changes if change.changes], show_values=show_values
        ),
    ]


def update_batch_lines(project: ProjectSpec, changes: Sequence[ServiceChange]) -> list[str]:
    """Return how many tasks each update replaces in all, as a plan shows only its first step."""
    specs = {service.name: service for service in project.services}
    lines = []
    for change in changes:
        spec = specs.get(change.service)
        if spec is None or change.kind.name != "REPLACED" or spec.mode.kind.name != "REPLICATED":
            continue
        number, at_once = spec.mode.replicas, spec.update.parallelism or spec.mode.replicas
        if number > at_once:
            how = f"{at_once} at a time; first:"
            lines.append(f"{change.service}: all {number} tasks are replaced, {how}")
    return lines


def pending_reason_lines(pending: Sequence[PendingExplanation]) -> list[str]:
    """Return why slots are pending: the summary, nodes by reason, and what would help."""
    lines: list[str] = []
    for explanation in pending:
        slots = ", ".join(f"{slot.service}.{slot.slot}" for slot in explanation.slots[:10])
        more = f" and {len(explanation.slots) - 10} more" if len(explanation.slots) > 10 else ""
        lines.append(f"{slots}{more}: {explanation.summary}")
        lines += [
            f"    {count.text or pluralize(count.nodes, 'node') + f': {count.reason}'}"
            for count in explanation.refusals
        ]
        if explanation.smallest_change:
            lines.append(f"    {explanation.smallest_change}")
    return lines


def pending_to_json(pending: Sequence[PendingExplanation]) -> list[dict[str, object]]:
    """Return the same as JSON values, one object per group of slots."""
    return [
        {
            "slots": [f"{slot.project}/{slot.service}.{slot.slot}" for slot in explanation.slots],
            "summary": explanation.summary,
            "refusals": [
                {"reason": count.reason, "nodes": count.nodes, "text": count.text}
                for count in explanation.refusals
            ],
            "nodes": [
                {"node": node.node, "reasons": list(node.reasons)} for node in explanation.nodes
            ],
            "smallest_change": explanation.smallest_change,
        }
        for explanation in pending
    ]


def _changes_to_json(changes: Sequence[SpecChange]) -> list[dict[str, object]]:
    return [
        {
            "path": change.path,
            "before": change.before,
            "after": change.after,
            "replaces_tasks": change.replaces_tasks,
        }
        for change in changes
    ]


@dataclass(frozen=True, slots=True)
class ChangesView:
    """The changes that a write made to a project's services."""

    project: str
    revision: int
    changes: Sequence[ServiceChange]
    spec: ProjectSpec | None = None  # what was applied, if the write was a deployment

    def table(self) -> Table:
        """Return one row per service."""
        return Table(
            ("SERVICE", "CHANGE", "REVISION"),
            tuple(
                (
                    f"{self.project}/{change.service}",
                    enum_name(change.kind),
                    str(change.revision or ""),
                )
                for change in self.changes
            ),
        )

    def to_json(self) -> object:
        """Return an object with one entry per service."""
        services = self.spec.services if self.spec else ()
        urls = {spec.name: [route.url for route in spec.dray.ingress] for spec in services}
        return {
            "project": self.project,
            "revision": self.revision,
            "services": [
                {
                    "service": change.service,
                    "change": enum_name(change.kind),
                    "revision": change.revision,
                    "old_revision": change.old_revision,
                    "changes": _changes_to_json(change.changes),
                    **({"urls": urls.get(change.service, [])} if self.spec else {}),
                }
                for change in self.changes
            ],
        }


def is_replacement(action: PlannedAction) -> bool:
    """Return whether an action replaces a task without moving it; the API calls both a move.

    A stop-first update chooses the new task's node only after the old task has stopped.
    """
    if action.kind.name != "MOVE":
        return False
    if action.to_node:
        return action.to_node == action.from_node
    return action.reason in _UPDATE_REASONS


@dataclass(frozen=True, slots=True)
class PlanView:
    """The actions that the leader would take, from a dry run."""

    actions: Sequence[PlannedAction]
    unplaced: Sequence[PendingExplanation] = ()

    def table(self) -> Table:
        """Return one row per action."""
        return Table(
            ("REPLICA", "ACTION", "FROM", "TO", "REASON"),
            tuple(
                (
                    f"{action.slot.project}/{action.slot.service}.{action.slot.slot}",
                    "replace" if is_replacement(action) else enum_name(action.kind),
                    action.from_node,
                    action.to_node,
                    _TEXT_BY_REASON.get(action.reason, action.reason),
                )
                for action in self.actions
            ),
            has_notes_column=True,
        )

    def to_json(self) -> object:
        """Return an object with the actions and the slots that cannot be placed."""
        return {
            "actions": [
                {
                    "project": action.slot.project,
                    "service": action.slot.service,
                    "slot": action.slot.slot,
                    "action": enum_name(action.kind),
                    "from": action.from_node,
                    "to": action.to_node,
                    "reason": action.reason,
                }
                for action in self.actions
            ],
            "unplaced": pending_to_json(self.unplaced),
        }


@dataclass(frozen=True, slots=True)
class DiffView:
    """The differences between two revisions of a service."""

    from_revision: int
    to_revision: int
    changes: Sequence[SpecChange]
    show_values: bool = False  # also confidential ones

    def table(self) -> Table:
        """Return one row per difference."""
        return Table(
            ("WHAT", f"REVISION {self.from_revision}", f"REVISION {self.to_revision}", "TASKS"),
            tuple(
                (RESTART_TEXT, "", "", "replaced")
                if change.path == RESTART_PATH
                else (
                    change.path,
                    *self._format_values(change),
                    "replaced" if change.replaces_tasks else "kept",
                )
                for change in self.changes
            ),
        )

    def _format_values(self, change: SpecChange) -> Iterator[str]:
        values = mask_change(change, show_values=self.show_values)
        return map(keep_whole, shorten_pair(*values), values, strict=True)

    def to_json(self) -> object:
        """Return an object with the revisions and the differences."""
        return {
            "from_revision": self.from_revision,
            "to_revision": self.to_revision,
            "changes": _changes_to_json(self.changes),
        }
