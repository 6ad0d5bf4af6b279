"""Describes a node's condition in task reasons and API errors. Pure."""

from __future__ import annotations

from typing import Final

from dray.model import NodeCondition

__all__ = ["describe_condition", "describe_disconnected_node"]

_CONNECTED_CONDITIONS: Final = frozenset({NodeCondition.READY, NodeCondition.ISOLATED})
_TIME_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60))


def describe_condition(name: str, condition: NodeCondition) -> str:
    """Return a sentence such as "node host1 is down"."""
    if condition is NodeCondition.AGENT_DOWN:  # also during a reboot, which stops containers
        return f"the dray daemon on {name} is not running; its containers may still be"
    if condition is NodeCondition.UNKNOWN:
        return f"node {name} is not connected to the leader"
    return f"node {name} is {condition.name.lower()}"


def describe_disconnected_node(
    name: str, condition: NodeCondition, disconnected_for_s: float | None
) -> str:
    """Return why the leader cannot send to a node: "node host1 is down (last seen 4 min ago)".

    Args:
        name: The node's name.
        condition: Its condition, which lags up to one tick behind the loss of its stream.
        disconnected_for_s: The time since its stream was lost; None: it had none in this term.
    """
    if condition in _CONNECTED_CONDITIONS:
        condition = NodeCondition.UNKNOWN
    text = describe_condition(name, condition)
    if disconnected_for_s is None:
        return text
    return f"{text} (last seen {_format_age(disconnected_for_s)} ago)"


def _format_age(age_s: float) -> str:
    for unit, unit_s in _TIME_UNITS:
        if age_s >= unit_s:
            return f"{int(age_s // unit_s)} {unit}"
    return f"{int(age_s)} s"
