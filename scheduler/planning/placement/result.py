"""Defines the results of placement: a node for each task, or the reasons why there is none."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from dray.model import ServiceKey, SlotKey
from dray.names import NodeId


class RefusalReason(enum.Enum):
    """Why a node was refused; the value is the phrase that users see.

    Checked in this order: only the first reason of a node counts.
    """

    NOT_READY = "not ready"
    PAUSED = "paused"
    DRAINED = "drained"
    PINNED_ELSEWHERE = "a volume's data is on another node"
    COLOCATION_GROUP_TOO_LARGE = "no room for all services that share volumes"
    CONSTRAINT = "placement constraint"
    PLATFORM = "platform"
    TAINT = "taint"
    PREFERENCE = "placement preference"
    DEVICE = "devices that are missing, or are not GPUs"
    REPLICAS_PER_NODE = "max_replicas_per_node"
    AFFINITY = "affinity"
    NO_FREE_ADDRESS = "no free address"
    PORT = "host port taken"
    CPU = "CPU"
    MEMORY = "memory"
    DISK = "disk"
    PIDS = "pids"
    GPU = "GPU"
    GENERIC_RESOURCE = "generic resource"
    GANG = "the project is placed whole or not at all"


@dataclass(frozen=True, slots=True)
class PlacedSlot:
    """The node of a slot's new task.

    Attributes:
        gpu_ids: The devices that the task gets, by the driver's ids; empty without GPUs.
    """

    slot: SlotKey
    node_id: NodeId
    gpu_ids: tuple[str, ...] = ()


NODE_CHOICE_FIELD: Final = "node_choice"
"""The field of a task's first event that has the name of its `NodeChoice`, in lower case."""


class NodeChoice(enum.Enum):
    """What decided a task's node; the value is the phrase that users see."""

    ONLY_NODE = "its data, or a service that it must run beside, decided the node"
    SET = "that node had the fewest members of its set"
    PROJECT_DATA = "the project's other data is there, and the node had room"
    PROJECT = "its project's single replicas share that node, which had room for them"
    PROJECT_PART = "its project is split, and that node had room for this part of it"
    NEW_DATA = "of the nodes that fit, it held the data of the fewest projects"
    PREDECESSOR = "the task that it replaced ran there"
    SERVICE = "the service that it is a run of has a task there"
    PREPARED = "that node had fetched its image before the previous task stopped"
    PREFERENCE = "of the nodes that fit, it matched the service's preferences best"
    LEAST_LOADED = "it was the least loaded of the nodes that fit"
    PACKED = "it packed best there, of the nodes that fit"
    MOVED = "it was moved there to join its project, to balance the nodes, or to empty one"
    RELIEF = "it was moved there because its previous node ran out of memory"
    NO_ROOM = "no node had room for its estimated memory, and this was the least loaded"


@dataclass(frozen=True, slots=True)
class PlacedGroup:
    """The slots of one group that were placed.

    Attributes:
        slots: The slots, in order.
        node_ids: The node of each.
        gpu_ids: The devices of each; empty when the service asks for no GPUs.
        choices: What decided the node of each.
    """

    service: ServiceKey
    slots: tuple[SlotKey, ...]
    node_ids: tuple[NodeId, ...]
    gpu_ids: tuple[tuple[str, ...], ...] = ()
    choices: tuple[NodeChoice, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class RefusalCount:
    """The number of nodes that were refused for one reason.

    Every node counts once, by its first reason.
    """

    reason: RefusalReason
    nodes: int


@dataclass(frozen=True, slots=True)
class ResourceShortage:
    """A resource that a node has too little of for a task.

    Attributes:
        requested: The amount that the task needs, in the resource's unit; thousandths of GPUs.
        free: The amount that is free; of GPUs, on the devices that the task could use.
        generic_resource_name: The name of a generic resource; empty for others.
    """

    reason: RefusalReason
    requested: int
    free: int
    generic_resource_name: str = ""


@dataclass(frozen=True, slots=True)
class ClosestFittingNode:
    """The node that comes closest to taking a task, and what prevents it.

    Attributes:
        reason: The condition that it fails, if any beside amounts.
        shortages: The resources that it has too little of.
    """

    node_id: NodeId
    name: str
    reason: RefusalReason | None
    shortages: tuple[ResourceShortage, ...]


@dataclass(frozen=True, slots=True)
class UnplacedSlots:
    """Slots of one group that no node can take.

    Attributes:
        slots: The slots, in order.
        refusals: Counts that add up to the number of nodes, most frequent first.
        closest_node: The node that comes closest; None without nodes.
        explanation: The reason, and the smallest change that would help, in terms of the Compose
            file.
    """

    slots: tuple[SlotKey, ...]
    refusals: tuple[RefusalCount, ...]
    closest_node: ClosestFittingNode | None = None
    explanation: str = ""


@dataclass(frozen=True, slots=True)
class Eviction:
    """Tasks to stop so that a higher-priority slot gets their capacity.

    The slot stays unplaced; a later round places it, when they have exited. No other task gets that
    capacity in this round.

    Attributes:
        slot: The slot that needs the capacity.
        service: The service whose tasks stop.
        count: The number of tasks, any of them.
    """

    slot: SlotKey
    node_id: NodeId
    service: ServiceKey
    count: int


@dataclass(frozen=True)
class PlacementResult:
    """The result for all groups: every slot is either placed or unplaced.

    Attributes:
        groups: The placed slots by group, in the order of the request.
        unplaced: The others, in the same order.
        evictions: Tasks that should end for them, where services may displace others.
        group_order: Positions of the groups in the request, in the order in which they were placed.
    """

    groups: tuple[PlacedGroup, ...] = ()
    unplaced: tuple[UnplacedSlots, ...] = ()
    evictions: tuple[Eviction, ...] = ()
    group_order: tuple[int, ...] = ()

    @cached_property
    def placed(self) -> tuple[PlacedSlot, ...]:
        """The slots that have a node, one by one; made when first asked for."""
        return tuple(
            PlacedSlot(slot, node_id, group.gpu_ids[index] if group.gpu_ids else ())
            for group in self.groups
            for index, (slot, node_id) in enumerate(zip(group.slots, group.node_ids, strict=True))
        )
