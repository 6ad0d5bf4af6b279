"""Computes cached node masks for placement constraints, platforms and taints.

They depend only on node attributes, so they are computed once for all services with the same rules.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from dray.cluster.constraints import constraint_matcher
from dray.model import PlacementConstraint, ServiceSpec
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cache import NodeAttributes
from dray.scheduler.planning.placement.columns.request import TaskRequest
from dray.scheduler.planning.placement.eligibility import (
    fits_platform,
    required_platforms,
    tolerates_taints,
)
from dray.scheduler.planning.placement.node import PlacementNode
from dray.scheduler.planning.placement.result import RefusalReason

ConditionMask: TypeAlias = "tuple[RefusalReason, NDArray[np.bool_]]"
"""A reason, and bool[n_nodes]: True where the condition holds."""


@dataclass(frozen=True, slots=True)
class AttributeMasks:
    """Conditions on nodes' attributes.

    Attributes:
        masks: One by one.
        eligible_nodes: bool[n_nodes], where all of them hold.
    """

    masks: tuple[ConditionMask, ...]
    eligible_nodes: NDArray[np.bool_]


def attribute_masks(attributes: NodeAttributes, request: TaskRequest) -> AttributeMasks:
    """Return the conditions on labels, platforms and taints."""
    result: AttributeMasks | None = attributes.cached_values.get(request.attribute_mask_key)
    if result is None:
        masks = tuple(
            _compute_condition_masks(attributes, request.spec, request.unsatisfiable_reasons)
        )
        everywhere = np.ones(len(attributes.nodes), dtype=np.bool_)
        for _, mask in masks:
            everywhere &= mask
        result = AttributeMasks(masks, everywhere)
        attributes.cache_value(request.attribute_mask_key, result)
    return result


def _compute_condition_masks(
    attributes: NodeAttributes, spec: ServiceSpec, refused: tuple[RefusalReason, ...]
) -> list[ConditionMask]:
    masks = [
        (RefusalReason.CONSTRAINT, _constraint_mask(attributes, constraint))
        for constraint in spec.placement.constraints
    ]
    masks += [
        (
            RefusalReason.PLATFORM,
            attributes.cached_node_mask(("platform", wanted), _platform_predicate(wanted)),
        )
        for wanted in required_platforms(spec)
    ]
    devices = spec.task.reservations.devices
    if ids := tuple(device_id for device in devices for device_id in device.device_ids):
        has_gpus = attributes.cached_node_mask(("gpus", ids), lambda node: _has_gpus(node, ids))
        masks.append((RefusalReason.DEVICE, has_gpus))
    if not attributes.cached_node_mask("untainted", lambda node: not node.taints).all():
        tolerations = spec.dray.tolerations
        tolerated = attributes.cached_node_mask(
            ("taints", tolerations), lambda node: tolerates_taints(tolerations, node.taints)
        )
        masks.append((RefusalReason.TAINT, tolerated))
    nowhere = np.zeros(len(attributes.nodes), dtype=np.bool_)
    masks += [(reason, nowhere) for reason in refused]
    return masks


def _constraint_mask(
    attributes: NodeAttributes, constraint: PlacementConstraint
) -> NDArray[np.bool_]:
    """Return where a constraint holds; one about an unknown attribute holds nowhere."""
    column = attributes.encode_attribute(constraint.key)
    if column is None:
        return np.zeros(len(attributes.nodes), dtype=np.bool_)
    codes, numbers = column
    holds: NDArray[np.bool_] = np.array(
        [*map(constraint_matcher(constraint), numbers)], dtype=np.bool_
    )
    return holds[codes]


def _has_gpus(node: PlacementNode, device_ids: tuple[str, ...]) -> bool:
    """Return whether a node has the GPUs of some indexes and UUIDs; Docker judges other ids."""
    gpus = node.capacity.gpus
    known = {*map(str, range(len(gpus))), *(gpu.id for gpu in gpus)}
    return all(name in known for name in device_ids if name.isdecimal() or name.startswith("GPU-"))


def _platform_predicate(wanted: tuple[str, ...]) -> Callable[[PlacementNode], bool]:
    return lambda node: fits_platform(node.platform, wanted)
