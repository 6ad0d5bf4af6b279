"""Formats a node's taints, and what a change of them does to its tasks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.views import PlannedAction, PlannedActionKind
from dray.views.text import enum_name

if TYPE_CHECKING:
    from dray.model import SlotKey, Taint


@dataclass(frozen=True, slots=True)
class TaintsView:
    """The taints of one node."""

    taints: Sequence[Taint]

    def table(self) -> Table:
        """Return one row per taint."""
        rows = tuple((taint.key, taint.value, _effect_name(taint)) for taint in self.taints)
        return Table(("KEY", "VALUE", "EFFECT"), rows)

    def to_json(self) -> object:
        """Return one object per taint; its keys are stable across versions."""
        return taints_to_json(self.taints)


def taints_to_json(taints: Sequence[Taint]) -> list[dict[str, str]]:
    """Return taints as JSON, with the keys and effects of `x-dray.tolerations`."""
    return [
        {"key": taint.key, "value": taint.value, "effect": enum_name(taint.effect)}
        for taint in taints
    ]


def format_taint(taint: Taint) -> str:
    """Return a taint as it is written on the command line: "gpu=a100:NoSchedule"."""
    return f"{taint.key}{f'={taint.value}' if taint.value else ''}:{_effect_name(taint)}"


def _effect_name(taint: Taint) -> str:
    return taint.effect.name.title().replace("_", "")


def describe_evictions(
    node: str, slots: Sequence[SlotKey], plan: Sequence[PlannedAction] | None
) -> list[str]:
    """Return a line for each task that must leave a node, with what happens to it.

    Args:
        node: The node's name.
        slots: The slots of those tasks.
        plan: The leader's next actions after the change; None: there is no leader.
    """
    actions = {action.slot: action for action in plan or () if action.from_node == node}
    lines = []
    for slot in slots:
        action = actions.get(slot)
        if plan is None:
            outcome = "moves or stops once there is a leader"
        elif action is None:
            outcome = "keeps running here until it can move"
        elif action.kind is PlannedActionKind.STOP:
            outcome = "stops"
        elif action.to_node:
            outcome = f"moves to {action.to_node}"
        else:
            outcome = "keeps running here until another node can take it"
        lines.append(f"{slot.project}/{slot.service}.{slot.slot} {outcome}")
    return lines


def describe_update_risk(node: str, slots: Sequence[SlotKey]) -> str:
    """Return the warning that the services of these slots cannot start on a node again."""
    services = ", ".join(dict.fromkeys(f"{slot.project}/{slot.service}" for slot in slots))
    return (
        f"warning: without x-dray.tolerations, {services} cannot start on {node} again. If a "
        f"task is global, or bound to {node} by a volume or constraint, its next update waits"
    )
