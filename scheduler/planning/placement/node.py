"""Defines the inputs of placement: nodes, the tasks on them, and the operator's rules."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, overload

from dray.cluster.port_ranges import merge_ports
from dray.model import (
    Availability,
    GpuRequest,
    NodeCapacity,
    Platform,
    PublishMode,
    ResourceReservations,
    ServiceKey,
    ServiceSpec,
    StringMap,
    Taint,
)
from dray.names import NodeId
from dray.scheduler.planning.placement.needs import Need, estimate_need, guess_need

BUILTIN_RESOURCE_NAMES: Final = ("cpu_millis", "memory_bytes", "disk_bytes", "pids", "tasks")
"""The first columns of the resource matrices; generic resources follow, sorted by name.

A node that does not report disk or pids (0) is not limited in them.
"""

TASK_COUNT_COLUMN: Final = BUILTIN_RESOURCE_NAMES.index("tasks")

NODES_PER_BLOCK: Final = 128
"""Nodes in one block of `NodeRows`."""

_PERCENT: Final = 100
_NO_RESERVE: Final = ResourceReservations()


@dataclass(frozen=True, slots=True)
class RunningTasks:
    """Tasks of one service revision on one node.

    Attributes:
        count: Number of tasks.
        reservations: Reservations of each task.
        spec: The specification, for ports, labels, affinities and priority. None: unknown; such
            tasks only take room, and are never moved or displaced.
        gpu_ids: The devices of each task that has GPUs, by the driver's ids. Tasks without an entry
            are assumed to share devices as tightly as possible, so the result is only exact if all
            have one.
        is_pinned_by_volume: Their data is on this node: they are not moved, unless the next is set.
        stopping_count: Number of tasks that were told to end. They keep their room until they have
            ended.
        can_move_with_data: Their data can go with them, which pauses them.
        estimated_need: What each needs by its service's history; None: there is none.
    """

    service: ServiceKey
    count: int
    reservations: ResourceReservations
    spec: ServiceSpec | None = None
    gpu_ids: tuple[tuple[str, ...], ...] = ()
    is_pinned_by_volume: bool = False
    stopping_count: int = 0
    can_move_with_data: bool = False
    estimated_need: Need | None = None

    @property
    def need(self) -> Need:
        """What each of them needs."""
        if self.estimated_need is not None:
            return self.estimated_need
        return guess_need(self.reservations) if self.spec is None else estimate_need(self.spec)


class HostLoad(NamedTuple):
    """What a node uses outside its tasks and system reserve, and whether it is out of memory."""

    cpu_millis: int = 0
    memory_bytes: int = 0
    is_under_pressure: bool = False


NO_HOST_LOAD: Final = HostLoad()


@dataclass(frozen=True, slots=True)
class PlacementNode:
    """One node.

    Attributes:
        name: Its name (`node.hostname`).
        capacity: Its capacity for tasks.
        is_schedulable: It may get new tasks, by its condition, availability and faults.
        running_tasks: The tasks assigned to it, running or not, including those that have to end.
        is_manager: Its role is manager.
        address: Its IP address; empty: it is not known.
        engine_labels: Labels of its Docker Engine.
        availability: Whether an operator has paused or drained it; only for explanations.
        not_ready_reason: What else keeps new tasks away, such as "it is down"; only for
            explanations.
    """

    node_id: NodeId
    name: str
    capacity: NodeCapacity
    is_schedulable: bool = True
    labels: StringMap = ()
    taints: tuple[Taint, ...] = ()
    platform: Platform = Platform()
    running_tasks: tuple[RunningTasks, ...] = ()
    is_manager: bool = False
    address: str = ""
    engine_labels: StringMap = ()
    availability: Availability = Availability.ACTIVE
    not_ready_reason: str = ""
    host_load: HostLoad = NO_HOST_LOAD

    @property
    def spare_memory_bytes(self) -> int:
        """What is left with all its tasks at their measured peaks; guesses do not count."""
        peaks = sum((t.count - t.stopping_count) * t.need.peak_bytes for t in self.running_tasks)
        return self.capacity.memory_bytes - self.host_load.memory_bytes - peaks


class NodeRows(Sequence[PlacementNode]):
    """An immutable sequence of nodes. A copy with some changed rows shares all other blocks.

    Copying one tuple of 10,000 nodes for each round would cost more than the round.
    """

    __slots__ = ("_blocks", "_count")

    def __init__(self, nodes: Sequence[PlacementNode]) -> None:
        """Hold these nodes."""
        self._count = len(nodes)
        starts = range(0, self._count, NODES_PER_BLOCK)
        self._blocks = [tuple(nodes[start : start + NODES_PER_BLOCK]) for start in starts]

    def with_replaced_rows(self, nodes: Mapping[int, PlacementNode]) -> NodeRows:
        """Return a copy with other nodes in some rows."""
        changed: dict[int, list[PlacementNode]] = {}
        for row, node in nodes.items():
            number, index = divmod(row, NODES_PER_BLOCK)
            if number not in changed:
                changed[number] = list(self._blocks[number])
            changed[number][index] = node
        copied = NodeRows(())
        copied._count = self._count
        copied._blocks = blocks = list(self._blocks)
        for number, block in changed.items():
            blocks[number] = tuple(block)
        return copied

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, row: int) -> PlacementNode: ...
    @overload
    def __getitem__(self, row: slice) -> tuple[PlacementNode, ...]: ...
    def __getitem__(self, row: int | slice) -> PlacementNode | tuple[PlacementNode, ...]:
        if isinstance(row, slice):
            return tuple(self)[row]
        if not 0 <= row < self._count:
            raise IndexError(row)
        return self._blocks[row // NODES_PER_BLOCK][row % NODES_PER_BLOCK]

    def __iter__(self) -> Iterator[PlacementNode]:
        for block in self._blocks:
            yield from block

    def __eq__(self, other: object) -> bool:
        return isinstance(other, NodeRows) and tuple(self) == tuple(other)

    def __hash__(self) -> int:
        return hash(tuple(self))


@dataclass(frozen=True, slots=True)
class NodeClass:
    """Rules for the nodes of one class, which is the value of their label `class`.

    Attributes:
        name: Value of the label; empty: nodes without it.
        system_reserved: Kept free for the system, in addition to what the node itself reserves.
        cpu_overcommit_percent: The part of the rest that is given out, 100 to 1000; above 100
            overcommits.
        memory_overcommit_percent: The same of memory.
    """

    name: str = ""
    system_reserved: ResourceReservations = _NO_RESERVE
    cpu_overcommit_percent: int = _PERCENT
    memory_overcommit_percent: int = _PERCENT


@dataclass(frozen=True, slots=True)
class PlacementRules:
    """The operator's rules for placement.

    Attributes:
        zone_label: Label of nodes that fail together; replicas are kept apart over its values.
        price_label: Label with a node's price, a decimal number; cheaper nodes fill first.
        class_label: Label with a node's class.
        classes: Classes of nodes, each name once. Other nodes give out exactly what they have.
        preempts_across_projects: Whether a task may displace tasks of other projects.
    """

    zone_label: str = "zone"
    price_label: str = "price"
    class_label: str = "class"
    classes: tuple[NodeClass, ...] = ()
    preempts_across_projects: bool = False


class HostPortRange(NamedTuple):
    """A port of a node, or a range of which one port or all are used; an empty address: all."""

    protocol: int
    first: int
    last: int
    host_ip: str
    uses_all: bool = False


class TaskKind(NamedTuple):
    """A kind of task for the score: its reservations without Docker's device options."""

    amounts: tuple[int, int, int, int]
    generic: tuple[tuple[str, int], ...]
    gpu: GpuRequest | None


def task_kind_of(reservations: ResourceReservations) -> TaskKind:
    """Return the kind of tasks with these reservations."""
    return TaskKind(
        (
            reservations.cpu_millis,
            reservations.memory_bytes,
            reservations.disk_bytes,
            reservations.pids,
        ),
        tuple((resource.kind, resource.quantity) for resource in reservations.generic),
        reservations.gpu,
    )


def resource_amounts_of_kind(kind: TaskKind, resources: tuple[str, ...]) -> list[int]:
    """Return the amounts that one task of a kind takes, in the order of the columns."""
    generic = dict(kind.generic)
    return [
        *kind.amounts,
        1,
        *(generic.get(name, 0) for name in resources[len(BUILTIN_RESOURCE_NAMES) :]),
    ]


def has_required_anti_affinity(spec: ServiceSpec) -> bool:
    """Return whether a service has a required anti-affinity."""
    return any(rule.anti and rule.required for rule in spec.dray.affinities)


def host_ports(spec: ServiceSpec) -> list[HostPortRange]:
    """Return the ports of the node that a task of the service uses.

    Ports that the node chooses are left out: they do not conflict.
    """
    return [
        HostPortRange(
            port.protocol.value,
            port.published,
            port.last_published,
            port.listens_on,
            uses_all=bool(port.target_end),
        )
        for port in merge_ports(spec.ports)
        if port.mode is PublishMode.HOST and port.published
    ]
