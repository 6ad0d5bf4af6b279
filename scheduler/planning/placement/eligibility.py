"""Checks one node against a service's placement constraints, platforms and tolerations.

Placement evaluates the same conditions for all nodes at once (`filters`). The reconciler uses
`is_eligible` for global services, and to decide whether a task may stay after labels, taints or
constraints have changed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final, TypeAlias

from dray.cluster.constraints import constraint_matcher
from dray.cluster.node_attributes import (
    ENGINE_LABELS,
    NODE_LABELS,
    architecture_of,
    attribute_name,
)
from dray.model import (
    ConstraintOp,
    NodeCapacity,
    NodeInfo,
    NodeRecord,
    PlacementConstraint,
    Platform,
    ServiceSpec,
    StringMap,
    Taint,
    TaintEffect,
    Toleration,
)
from dray.scheduler.planning.placement.node import PlacementNode

AttributeReader: TypeAlias = Callable[[PlacementNode], str | None]

_UNKNOWN_CAPACITY: Final = NodeCapacity(0, 0)
_ATTRIBUTE_READERS: Final[dict[str, AttributeReader]] = {
    "node.id": lambda node: node.node_id,
    "node.hostname": lambda node: node.name,
    "node.name": lambda node: node.name,
    "node.role": lambda node: "manager" if node.is_manager else "worker",
    "node.ip": lambda node: node.address,
    "node.platform.os": lambda node: node.platform.os,
    "node.platform.arch": lambda node: node.platform.architecture,
}


def attribute_reader(key: str) -> AttributeReader | None:
    """Return a function that reads an attribute such as `node.hostname` or `node.labels.x`.

    It returns None for a node without that label. None: there is no such attribute.
    """
    name = attribute_name(key)
    if name.startswith(NODE_LABELS):
        label = name.removeprefix(NODE_LABELS)
        return lambda node: _label_value(node.labels, label)
    if name.startswith(ENGINE_LABELS):
        label = name.removeprefix(ENGINE_LABELS)
        return lambda node: _label_value(node.engine_labels, label)
    return _ATTRIBUTE_READERS.get(name)


def _label_value(labels: StringMap, label: str) -> str | None:
    return next((value for name, value in labels if name == label), None)


def is_eligible(
    spec: ServiceSpec, record: NodeRecord, info: NodeInfo, *, has_task: bool = False
) -> bool:
    """Return whether a node's attributes allow a service to run on it.

    Args:
        has_task: It runs there already: then only a taint NO_EXECUTE counts, and nothing that is
            unknown while the node's engine is away.
    """
    return not ineligibility_reason(spec, record, info, has_task=has_task)


def ineligibility_reason(
    spec: ServiceSpec, record: NodeRecord, info: NodeInfo, *, has_task: bool = True
) -> str:
    """Return the first constraint, platform or taint that rules a node out; empty: none does.

    The text follows the node's name. The arguments are those of `is_eligible`.
    """
    if not spec.scale:  # a stopped service suits the nodes that it will start on
        spec = spec.scaled(1)
    constraints: Collection[PlacementConstraint] = spec.placement.constraints
    wanted = required_platforms(spec)
    if not (constraints or record.taints or wanted):
        return ""  # nearly all services, on nearly all nodes
    taints = tuple(
        taint for taint in record.taints if not has_task or taint.effect is TaintEffect.NO_EXECUTE
    )
    node = PlacementNode(
        record.node_id,
        record.name,
        info.capacity,
        labels=record.labels,
        platform=info.platform,
        is_manager=record.is_manager,
        address=info.advertise_address,
        engine_labels=info.engine_labels,
    )
    if has_task and not info.engine_version:  # the platform and engine labels are unknown
        wanted = []
        constraints = [
            constraint for constraint in constraints if not _needs_engine_info(constraint)
        ]
    for constraint in constraints:
        if not _is_constraint_met(constraint, node):
            op = "==" if constraint.op is ConstraintOp.EQUAL else "!="
            return f"does not meet the constraint {constraint.key} {op} {constraint.value}"
    for platforms in wanted:
        if not fits_platform(info.platform, platforms):
            return f"does not have the platform {' or '.join(platforms)}"
    for taint in taints:
        if not tolerates_taints(spec.dray.tolerations, (taint,)):
            return f"has the taint {taint.key}, which the service does not tolerate"
    return ""


def may_be_eligible(spec: ServiceSpec, record: NodeRecord) -> bool:
    """Return whether a node's stored record allows a service to run on it.

    Attributes that only the node can report (address, platform, engine labels) are assumed to
    match.
    """
    constraints = [
        constraint
        for constraint in spec.placement.constraints
        if not _needs_engine_info(constraint) and attribute_name(constraint.key) != "node.ip"
    ]
    node = PlacementNode(
        record.node_id,
        record.name,
        _UNKNOWN_CAPACITY,
        labels=record.labels,
        is_manager=record.is_manager,
    )
    return all(
        _is_constraint_met(constraint, node) for constraint in constraints
    ) and tolerates_taints(spec.dray.tolerations, record.taints)


def _needs_engine_info(constraint: PlacementConstraint) -> bool:
    return attribute_name(constraint.key).startswith((ENGINE_LABELS, "node.platform."))


def _is_constraint_met(constraint: PlacementConstraint, node: PlacementNode) -> bool:
    """Return whether a constraint holds on a node; one on an unknown attribute never does."""
    read = attribute_reader(constraint.key)
    if read is None:
        return False
    return constraint_matcher(constraint)(read(node))


def required_platforms(spec: ServiceSpec) -> list[tuple[str, ...]]:
    """Return lists of platforms; a node must have one of each list."""
    image_platform = spec.task.container.image.platform
    lists = [spec.placement.platforms, (image_platform,) if image_platform else ()]
    return [platforms for platforms in lists if platforms]


def fits_platform(platform: Platform, wanted: tuple[str, ...]) -> bool:
    """Return whether a platform is one of a list, such as "linux/arm64" or "linux/arm/v7".

    Engines do not report their variant: then every variant fits.
    """
    return any(_matches_platform(platform, *text.lower().split("/")) for text in wanted)


def _matches_platform(
    platform: Platform, system: str, architecture: str = "", variant: str = "", *_: str
) -> bool:
    return (
        system == platform.os
        and architecture_of(architecture) == platform.architecture
        and (not variant or not platform.variant or variant == platform.variant)
    )


def tolerates_taints(tolerations: tuple[Toleration, ...], taints: tuple[Taint, ...]) -> bool:
    """Return whether each taint is tolerated."""
    return all(taint.is_tolerated(tolerations) for taint in taints)
