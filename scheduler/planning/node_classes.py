"""Parses the `--node-class` setting: overcommit ratios and reserves for classes of nodes.

A class is the value of the nodes' label `class`. Its rules are words with a name and a value:
`cpu:200% memory:120% reserve_cpus:0.5 reserve_memory:1g reserve_disk:10g reserve_pids:500`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.errors import DrayError, InvalidRequest
from dray.model import ResourceReservations, StringMap
from dray.scheduler.planning.placement import NodeClass
from dray.units import parse_bytes, parse_cpus

OVERCOMMIT_PERCENT_MIN: Final = 100
OVERCOMMIT_PERCENT_MAX: Final = 1000
"""Overcommitting more than tenfold is probably a typo."""

PIDS_MAX: Final = 4_194_304
"""The kernel's own limit (PID_MAX_LIMIT)."""

_RULE_NAMES: Final = "cpu, memory, reserve_cpus, reserve_memory, reserve_disk, reserve_pids"


def parse_node_classes(rules_by_class: StringMap) -> tuple[NodeClass, ...]:
    """Return the classes, in order.

    Args:
        rules_by_class: The rules of each class, by its name.

    Raises:
        InvalidRequest: A rule is unknown, repeated, or has a value out of bounds; the message names
            the class, the rule and what is allowed.
    """
    return tuple(_parse_class(name, text) for name, text in rules_by_class)


def _parse_class(name: str, text: str) -> NodeClass:
    node_class = NodeClass(name)
    seen: set[str] = set()
    for word in text.split():
        rule, colon, value = word.partition(":")
        if not colon or not value:
            raise InvalidRequest(f"node class {name}: {word!r} is not RULE:VALUE, such as cpu:200%")
        if rule in seen:
            raise InvalidRequest(f"node class {name}: {rule} occurs twice")
        seen.add(rule)
        try:
            node_class = _with_rule(node_class, rule, value)
        except DrayError as error:
            raise InvalidRequest(f"node class {name}: {rule}: {error}") from error
    return node_class


def _with_rule(node_class: NodeClass, rule: str, value: str) -> NodeClass:
    """Return the class with one more rule."""
    reserve = node_class.system_reserved
    match rule:
        case "cpu":
            return replace(node_class, cpu_overcommit_percent=_parse_percent(value))
        case "memory":
            return replace(node_class, memory_overcommit_percent=_parse_percent(value))
        case "reserve_cpus":
            return replace(
                node_class, system_reserved=replace(reserve, cpu_millis=parse_cpus(value))
            )
        case "reserve_memory":
            return replace(
                node_class, system_reserved=replace(reserve, memory_bytes=parse_bytes(value))
            )
        case "reserve_disk":
            return replace(
                node_class, system_reserved=replace(reserve, disk_bytes=parse_bytes(value))
            )
        case "reserve_pids":
            return replace(node_class, system_reserved=_with_reserved_pids(reserve, value))
        case _:
            raise InvalidRequest(f"unknown rule; the rules are {_RULE_NAMES}")


def _parse_percent(text: str) -> int:
    number = text.removesuffix("%")
    if not (
        number.isascii() and number.isdecimal() and len(number) <= len(str(OVERCOMMIT_PERCENT_MAX))
    ):
        raise InvalidRequest(f"{text!r} is not an integer percentage, such as 150%")
    percent = int(number)
    if not OVERCOMMIT_PERCENT_MIN <= percent <= OVERCOMMIT_PERCENT_MAX:
        raise InvalidRequest(
            f"{percent}% is not within {OVERCOMMIT_PERCENT_MIN}% (no overcommit) "
            f"to {OVERCOMMIT_PERCENT_MAX}%; to offer less, use the reserve_ rules"
        )
    return percent


def _with_reserved_pids(reserve: ResourceReservations, text: str) -> ResourceReservations:
    if not (text.isascii() and text.isdecimal() and len(text) <= len(str(PIDS_MAX))):
        raise InvalidRequest(f"{text!r} is not an integer")
    if int(text) > PIDS_MAX:
        raise InvalidRequest(f"{text} is more than {PIDS_MAX}, the kernel's limit")
    return replace(reserve, pids=int(text))
