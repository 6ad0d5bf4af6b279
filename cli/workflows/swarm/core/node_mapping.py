"""Matches a Swarm's nodes to dray's nodes, and translates constraints that name them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.cli.workflows.swarm.core.snapshot import get_node_host_name, is_node_down
from dray.docker_api.core.values import Json, get_object, get_string, get_string_map
from dray.model import Availability
from dray.names import dns_label
from dray.views import Node

_CONSTRAINT_OPERATORS: Final = ("==", "!=")


@dataclass(frozen=True, slots=True)
class SwarmNode:
    """A Swarm node and its counterpart in dray.

    Attributes:
        name: Its name in dray, or the one that it would get if it has not joined.
        role: "manager" or "worker", in the Swarm.
        is_joined: Whether it is a node of dray's cluster.
        is_manager: Whether it is a manager in dray.
        labels: The labels that it has in the Swarm but not in dray.
        availability: The availability to copy to dray; None to leave it.
    """

    swarm_id: str
    host_name: str
    name: str
    role: str = "worker"
    is_joined: bool = False
    is_manager: bool = False
    labels: Mapping[str, str] = field(default_factory=dict)
    availability: Availability | None = None


def match_nodes(nodes: Iterable[Json], known: Iterable[Node]) -> tuple[SwarmNode, ...]:
    """Return the Swarm's nodes by name.

    Args:
        nodes: As its API lists them.
    """
    by_name = {node.record.name: node for node in known}
    by_address = {node.info.advertise_address: node for node in by_name.values() if node.info}
    matched = [_match_node(node, by_name, by_address) for node in nodes]
    return tuple(sorted(matched, key=lambda swarm_node: swarm_node.name))


def _match_node(
    node: Json, by_name: Mapping[str, Node], by_address: Mapping[str, Node]
) -> SwarmNode:
    spec = get_object(node, "Spec")
    swarm_name = get_node_host_name(node)
    name = dns_label(swarm_name.partition(".")[0])
    manager_address = get_string(get_object(node, "ManagerStatus"), "Addr").rpartition(":")[0]
    # A manager may report its address only in `ManagerStatus`.
    dray_node = by_address.get(get_string(get_object(node, "Status"), "Addr")) or by_address.get(
        manager_address
    )
    dray_node = dray_node or by_name.get(name)
    # A down entry may be the stale record of a host that has rejoined.
    has_left = is_node_down(node)
    labels = {} if has_left else get_string_map(spec, "Labels")
    availability = get_string(spec, "Availability").upper()
    wanted = Availability.__members__.get(availability, Availability.ACTIVE)
    is_unused_in_dray = dray_node is None or (
        dray_node.record.availability is Availability.ACTIVE
        and not dray_node.tasks  # otherwise dray's own availability stays
    )
    before = dict(dray_node.record.labels) if dray_node else {}
    return SwarmNode(
        get_string(node, "ID"),
        swarm_name,
        dray_node.record.name if dray_node else name,
        get_string(spec, "Role") or "worker",
        dray_node is not None,
        dray_node is not None and dray_node.record.is_manager,
        {key: value for key, value in sorted(labels.items()) if key not in before},
        wanted
        if is_unused_in_dray and not has_left and wanted is not Availability.ACTIVE
        else None,
    )


def translate_constraints(told: Iterable[str], known: Iterable[SwarmNode]) -> list[str]:
    """Translate the Swarm node ids and names in constraints to dray's node names."""
    by_term = {machine.swarm_id.lower(): machine for machine in known}
    by_term |= {machine.host_name.lower(): machine for machine in known}
    return [_translate_constraint(constraint, by_term) for constraint in told]


def _translate_constraint(constraint: str, by_term: Mapping[str, SwarmNode]) -> str:
    operator = next((operator for operator in _CONSTRAINT_OPERATORS if operator in constraint), "")
    key, _, value = (
        (piece.strip() for piece in constraint.partition(operator))
        if operator
        else (constraint, "", "")
    )
    if key.lower() not in ("node.id", "node.hostname") or value.lower() not in by_term:
        return constraint
    return f"node.hostname {operator} {by_term[value.lower()].name}"
