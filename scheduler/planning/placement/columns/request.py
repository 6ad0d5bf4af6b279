"""Translates a task group's reservations and placement rules into a vectorized request."""

from __future__ import annotations

import enum
from collections.abc import Callable, Hashable, Mapping, Set
from dataclasses import dataclass, field
from typing import Final

from dray.model import (
    GPU_MILLIS_WHOLE,
    Affinity,
    AffinityTarget,
    GpuRequest,
    NetworkMode,
    PackingPolicy,
    ServiceKey,
    ServiceSpec,
    SlotKey,
)
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import PlacementView, reservation_row
from dray.scheduler.planning.placement.columns.room import (
    RoomRule,
)
from dray.scheduler.planning.placement.eligibility import attribute_reader
from dray.scheduler.planning.placement.needs import Need, estimate_need
from dray.scheduler.planning.placement.node import HostPortRange, host_ports, task_kind_of
from dray.scheduler.planning.placement.result import RefusalReason

GPU_MODELS_MAX: Final = 62
"""GPU models that the score distinguishes; further ones count as the last."""


class Scoring(enum.Enum):
    """How nodes are ranked for a task."""

    PACK = enum.auto()
    """By price, then by the bin-packing score."""
    SPREAD = enum.auto()
    """By the share of CPU and memory that is left."""
    LOAD = enum.auto()
    """By `score_load`."""
    PRICE_AND_LOAD = enum.auto()
    """The default without reservations: an estimate is too uncertain to pack by unasked."""


@dataclass(frozen=True, slots=True)
class ColocationGroup:
    """A co-location group: tasks that must share a node because they share local volumes.

    Attributes:
        name: Identifies the co-location group.
        tasks: All its tasks, including those that start later: service, specification, count.
        data_node_id: The node that has the data; None: there is no data yet, so any node that fits
            all tasks will do.
        allowed_nodes: The only possible nodes, or None.
    """

    name: str
    tasks: tuple[tuple[ServiceKey, ServiceSpec, int], ...] = field(hash=False)
    data_node_id: NodeId | None = None
    allowed_nodes: frozenset[NodeId] | None = None


@dataclass(frozen=True, slots=True, eq=False)
class ProjectMember:
    """A single replica in a project's group.

    Attributes:
        node_id: The node on which it stays, or to which its data moves; None: it needs a node.
    """

    service: ServiceKey
    spec: ServiceSpec
    need: Need
    node_id: NodeId | None = None
    has_data: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class ProjectTie:
    """Single replicas that prefer to share a node: a weaker tie than a `ColocationGroup`.

    Attributes:
        members: All of them, including those that run already or start later.
        weigh_link: Returns how closely two members are connected.
        data_nodes: The nodes with the data of the project's other services.
    """

    members: tuple[ProjectMember, ...]
    weigh_link: Callable[[ServiceKey, ServiceKey], int]
    data_nodes: frozenset[NodeId] = frozenset()


@dataclass(frozen=True, slots=True)
class SetPeer:
    """A service of a set.

    Attributes:
        data_nodes: The node of each of its members that has data, whether it runs or not.
        companions: Services that share its volumes, so that their first task decides its node.
    """

    service: ServiceKey
    data_nodes: tuple[NodeId, ...] = ()
    companions: tuple[ServiceKey, ...] = ()


@dataclass(frozen=True, slots=True)
class TaskGroup:
    """New tasks of one service with equal requests, which are placed together.

    Attributes:
        spec: Its specification.
        slots: Slots that need a node, in order.
        replicas_wanted: All tasks that the service will have when everything is placed.
        pinned_to: The only possible node (it has a volume's data), or None.
        project_policy: Stands for the service's policy INHERIT.
        gang_name: Groups with the same name are placed together or not at all; empty: no gang.
        leaving_task_nodes: Nodes of the service's tasks that end or are replaced by these ones:
            they do not count when replicas are kept apart.
        colocation_group: The tasks that it shares a node with, or None.
        allowed_nodes: The only possible nodes (they have mounted its network data), or None.
        peers: The services of the set that it, or its co-location group, is kept apart from.
        need: What each task needs by its service's history; None: there is none.
        colocation_bytes: The memory that all tasks of its co-location group need.
        room_rule: The weakest rule that it accepts; only an optional move insists on room.
        stopped_on: The nodes of the tasks that stop for these; each keeps its room for a successor.
        prepared_nodes: Further nodes that have fetched the image for such a successor.
        data_nodes: If it creates unreplicated data: the nodes with such data, by project.
        project_tie: The services that it prefers to share a node with, or None.
        updated_on: The node of the task that it replaces in a start-first update, or None.
    """

    service: ServiceKey
    spec: ServiceSpec
    slots: tuple[SlotKey, ...]
    replicas_wanted: int
    pinned_to: NodeId | None = None
    project_policy: PackingPolicy = PackingPolicy.INHERIT
    gang_name: str = ""
    leaving_task_nodes: tuple[NodeId, ...] = ()
    colocation_group: ColocationGroup | None = None
    allowed_nodes: frozenset[NodeId] | None = None
    peers: tuple[SetPeer, ...] = ()
    need: Need | None = None
    colocation_bytes: int = 0
    room_rule: RoomRule = RoomRule.ANY
    stopped_on: tuple[NodeId, ...] = ()
    prepared_nodes: tuple[NodeId, ...] = ()
    data_nodes: Mapping[str, Set[NodeId]] | None = field(default=None, hash=False)
    project_tie: ProjectTie | None = None
    updated_on: NodeId | None = None


@dataclass(frozen=True, slots=True, eq=False)
class TaskRequest:
    """The requests of a group's tasks, which do not change while it is placed.

    Attributes:
        amounts: int64[n_resources], the amounts that one task takes.
        free_amounts_min: int64[n_resources], the free amounts that a node needs: the lowest number
            where the task takes nothing, so that a deficit there does not matter.
        requested_columns: Resources of which it takes some; that of tasks is always among them.
        demand: The same for the score and the choice of devices.
        allowed_gpu_models: bool[n_models], the usable models; None: any.
        need_row: float64[2], the CPU and memory of `need`.
        required_host_ports: Ports of the node.
        unsatisfiable_reasons: Reasons why no node can take it.
        attribute_mask_key: Key of its conditions on nodes' attributes.
        ranking_key: Key of its ranking of nodes: groups with equal keys share one.
    """

    spec: ServiceSpec
    amounts: NDArray[np.int64]
    free_amounts_min: NDArray[np.int64]
    requested_columns: tuple[int, ...]
    demand: TaskDemand
    gpu: GpuRequest | None
    allowed_gpu_models: NDArray[np.bool_] | None
    scoring: Scoring
    need: Need
    need_row: NDArray[np.float64]
    required_host_ports: tuple[HostPortRange, ...]
    affinities: tuple[Affinity, ...]
    unsatisfiable_reasons: tuple[RefusalReason, ...]
    attribute_mask_key: Hashable
    ranking_key: Hashable


def build_request(
    view: PlacementView, spec: ServiceSpec, project_policy: PackingPolicy, need: Need | None = None
) -> TaskRequest:
    """Return the requests of a service's tasks."""
    reservations = spec.task.reservations
    amounts = reservation_row(reservations, view.resource_names)
    gpu = reservations.gpu
    scoring, need = _choose_scoring(spec, project_policy), need or estimate_need(spec)
    image_platform = spec.task.container.image.platform
    refused = _unsatisfiable_reasons(view, spec)
    fixed = (
        spec.placement.constraints,
        spec.placement.platforms,
        image_platform,
        spec.task.container.placeholders,
        spec.dray.singleton,
        spec.dray.tolerations,
        reservations.devices,
        refused,
    )
    models = gpu.models if gpu is not None else ()
    return TaskRequest(
        spec,
        amounts,
        np.where(amounts > 0, amounts, np.iinfo(np.int64).min),
        tuple(int(column) for column in np.flatnonzero(amounts)),
        gpu_demand(view.gpu_model_names, gpu, amounts),
        gpu,
        np.array([model in models for model in view.gpu_model_names], dtype=np.bool_)
        if models
        else None,
        scoring,
        need,
        np.array(need[:2], dtype=np.float64),
        tuple(host_ports(spec)),
        _affinity_rules(spec),
        refused,
        fixed,
        (fixed, task_kind_of(reservations), scoring, None if scoring is Scoring.PACK else need[:2]),
    )


def _choose_scoring(spec: ServiceSpec, project_policy: PackingPolicy) -> Scoring:
    policy = project_policy if spec.dray.policy is PackingPolicy.INHERIT else spec.dray.policy
    reserved = spec.task.reservations
    is_reserved = reserved.memory_bytes or reserved.gpu or reserved.generic
    if policy is PackingPolicy.SPREAD:
        return Scoring.SPREAD if is_reserved else Scoring.LOAD
    return (
        Scoring.PACK if is_reserved or policy is PackingPolicy.BINPACK else Scoring.PRICE_AND_LOAD
    )


def gpu_demand(
    models: tuple[str, ...], gpu: GpuRequest | None, amounts: NDArray[np.int64]
) -> TaskDemand:
    """Return a task's requests as the score uses them.

    Args:
        models: The cluster's models of GPUs.
        amounts: int64[n], of the resources that the score uses.
    """
    if gpu is None:
        return TaskDemand(amounts)
    known = {min(code, GPU_MODELS_MAX) for code, name in enumerate(models) if name in gpu.models}
    bits = sum(1 << code for code in known) if gpu.models else -1
    return TaskDemand(amounts, gpu.count, gpu.millis_per_gpu, bits)


def _affinity_rules(spec: ServiceSpec) -> tuple[Affinity, ...]:
    """Return the service's affinities; one that shares another's namespace must run beside it."""
    lenders = (
        Affinity(AffinityTarget.SERVICE, service, required=True) for service in spec.task.lenders
    )
    return (*spec.dray.affinities, *lenders)


def _unsatisfiable_reasons(view: PlacementView, spec: ServiceSpec) -> tuple[RefusalReason, ...]:
    """Return the reasons for requests that no node of this cluster can meet.

    They are refused everywhere, never ignored.
    """
    reservations = spec.task.reservations
    preferences = spec.placement.spread_over
    generic = {resource.kind for resource in reservations.generic}
    gpu = reservations.gpu
    applies = {
        RefusalReason.PREFERENCE: any(attribute_reader(key) is None for key in preferences),
        RefusalReason.DEVICE: any(
            "gpu" not in device.capabilities for device in reservations.devices
        ),
        RefusalReason.AFFINITY: spec.task.network_mode is NetworkMode.CONTAINER,
        RefusalReason.GPU: gpu is not None and not 1 <= gpu.millis_per_gpu <= GPU_MILLIS_WHOLE,
        RefusalReason.GENERIC_RESOURCE: not generic <= set(view.resource_names),
    }
    return tuple(reason for reason, is_refused in applies.items() if is_refused)


@dataclass(frozen=True, slots=True)
class TaskDemand:
    """The amounts that one task of a kind takes.

    Attributes:
        amounts: int64[n_resources], in the units of the columns.
        gpu_count: GPUs; 0 means none.
        gpu_millis: Of each of them: 1,000 is a whole one; less only where `gpu_count` is 1.
        gpu_models: Bit i is set where model i will do; -1: any.
    """

    amounts: NDArray[np.int64]
    gpu_count: int = 0
    gpu_millis: int = 0
    gpu_models: int = -1
