"""Divides the members of a project's group among as few nodes as have room for them.

A layout includes the members that still wait for a dependency, so the first task chooses a node
with room for all. It allocates nothing: each task is checked again when it is placed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dray.model import ServiceKey
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.request import ProjectMember, ProjectTie
from dray.scheduler.planning.placement.columns.room import CPU, MEMORY, score_load
from dray.scheduler.planning.placement.conditions import host_port_capacity
from dray.scheduler.planning.placement.fill import zone_by_node
from dray.scheduler.planning.placement.node import TASK_COUNT_COLUMN
from dray.scheduler.planning.placement.placement_state import PlacementState


def plan_layout(
    state: PlacementState, tie: ProjectTie, data_counts: NDArray[np.int64] | None
) -> dict[ServiceKey, int]:
    """Return the row of each member, except for those that have room nowhere.

    Args:
        data_counts: For new unreplicated data, the number of projects with such data on each node.
    """
    layout = _Layout(state, tie, data_counts)
    for row in layout.list_home_rows():
        layout.fill(row)
    while layout.pending:
        layout.add_part()
    return {member.service: row for row, part in layout.parts.items() for member in part}


class _Layout:
    """The members on each row so far (its part), and those that still need a row."""

    def __init__(
        self, state: PlacementState, tie: ProjectTie, data_counts: NDArray[np.int64] | None
    ) -> None:
        self._state, self._tie, self._data_counts = state, tie, data_counts
        self._memory = state.capacity_table.room[:, MEMORY].copy()
        # A lack of CPU only slows tasks down, as a split does. So other projects' use is ignored.
        self._cpu = state.view.capacity[:, CPU].astype(np.float64)
        self._is_open = state.view.accepts_new & ~state.view.is_under_pressure
        self.parts: dict[int, list[ProjectMember]] = {}
        self.pending: list[ProjectMember] = []
        rows = state.view.row_by_node_id
        for member in tie.members:
            row = state.member_rows.get(member.service)
            if row is None and member.node_id is not None:
                row = rows.get(member.node_id)
            if row is None:
                self.pending.append(member)
                continue
            self.parts.setdefault(row, []).append(member)
            self._cpu[row] -= member.need.cpu_millis
            if row not in state.replica_counts[member.service]:  # its data is on the way there
                self._memory[row] -= member.need.memory_bytes

    def list_home_rows(self) -> list[int]:
        """Return the rows that the project uses: those with its data first, then by their links."""
        rows = self._state.view.row_by_node_id
        data_rows = {rows[node_id] for node_id in self._tie.data_nodes if node_id in rows}
        data_rows |= {row for row, part in self.parts.items() if any(m.has_data for m in part)}

        def rank(row: int) -> tuple[bool, int, int, int]:
            part = self.parts.get(row, [])
            links = sum(self._weigh_links(member, part) for member in self.pending)
            return row not in data_rows, -links, -len(part), row

        homes = list(data_rows.union(self.parts))
        return sorted(homes, key=rank) if len(homes) > 1 else homes

    def add_part(self) -> None:
        """Give a further node all pending members, or else as many connected ones as possible."""
        in_zone = self._find_nodes_in_zone()
        fitting = self._find_fitting_nodes(self.pending)
        if (near := fitting & in_zone).any():
            self._assign(self.pending, self._choose_least_loaded(near))
            return
        first = max(self.pending, key=self._rank_as_first)
        possible = self._find_fitting_nodes([first])
        if (possible & in_zone).any():
            possible &= in_zone
        elif fitting.any():
            self._assign(self.pending, self._choose_least_loaded(fitting))
            return
        if possible.any():
            self.fill(self._choose_largest(possible), first)
        else:
            self.pending.remove(first)

    def fill(self, row: int, first: ProjectMember | None = None) -> None:
        """Add the pending members that fit on a row, each time the one most linked to its part."""
        if self._find_fitting_nodes(self.pending)[row]:
            self._assign(self.pending, row)
            return
        links = {m: self._weigh_links(m, self.parts.get(row, ())) for m in self.pending}
        added: list[ProjectMember] = []
        while links:
            member = first if first is not None and first in links else _choose_next(links)
            del links[member]
            if self._find_fitting_nodes([*added, member])[row]:
                added.append(member)
                for other in links:
                    links[other] += self._tie.weigh_link(member.service, other.service)
        self._assign(added, row)

    def _assign(self, members: Sequence[ProjectMember], row: int) -> None:
        self.parts.setdefault(row, []).extend(members)
        self.pending = [member for member in self.pending if member not in members]
        self._is_open[row] = False  # it has taken all that fit

    def _find_fitting_nodes(self, members: Sequence[ProjectMember]) -> NDArray[np.bool_]:
        """Return the nodes that suit these members, and have room for all: bool[n_nodes]."""
        state, (cpu_millis, memory_bytes) = self._state, _sum_needs(members)
        fits: NDArray[np.bool_] = self._is_open & (self._memory >= memory_bytes)
        fits &= self._cpu >= cpu_millis
        reserved: dict[int, int] = {}
        for member in members:
            request = state.get_request(member.spec, member.need)
            fits &= state.attribute_masks_for(request).eligible_nodes
            if request.required_host_ports:
                fits &= host_port_capacity(state, request) > 0
            for column in request.requested_columns:
                reserved[column] = reserved.get(column, 0) + int(request.amounts[column])
        for column, amount in reserved.items():
            fits &= state.capacity_table.free[:, column] >= amount
        return fits

    def _find_nodes_in_zone(self) -> NDArray[np.bool_]:
        """Return the nodes in the zones that the project uses; all, if it uses none yet."""
        zones = zone_by_node(self._state) if self.parts else None
        return self._is_open if zones is None else np.isin(zones, zones[list(self.parts)])

    def _choose_least_loaded(self, allowed: NDArray[np.bool_]) -> int:
        """Return the row for all pending members: by CPU room, price, others' data, then load."""
        view, table = self._state.view, self._state.capacity_table
        cpu_millis, memory_bytes = _sum_needs(self.pending)
        cpu_left = table.room[:, CPU] - cpu_millis
        load = score_load(
            1 - cpu_left / np.maximum(view.capacity[:, CPU], 1),
            1 - (self._memory - memory_bytes) / np.maximum(view.capacity[:, MEMORY], 1),
            view.capacity[:, TASK_COUNT_COLUMN] - table.free[:, TASK_COUNT_COLUMN],
        )
        rows, prices = allowed.nonzero()[0], view.attributes.price_ranks(view.rules.price_label)
        for criterion in (cpu_left < 0, prices, self._data_counts):
            if criterion is not None:
                values = criterion[rows]
                rows = rows[values == values.min()]
        return int(rows[load[rows].argmin()])

    def _choose_largest(self, allowed: NDArray[np.bool_]) -> int:
        """Return the row with the most room, if possible in a zone with room for the rest."""
        if (zones := zone_by_node(self._state)) is not None:
            zone_memory = np.bincount(zones, np.maximum(self._memory, 0) * self._is_open)
            in_large_zone = allowed & (zone_memory[zones] >= _sum_needs(self.pending)[MEMORY])
            allowed = in_large_zone if in_large_zone.any() else allowed
        return int(np.where(allowed, self._memory, -np.inf).argmax())

    def _rank_as_first(self, member: ProjectMember) -> tuple[bool, int, int]:
        return member.has_data, self._weigh_links(member, self.pending), member.need.memory_bytes

    def _weigh_links(self, member: ProjectMember, others: Sequence[ProjectMember]) -> int:
        return sum(self._tie.weigh_link(member.service, other.service) for other in others)


def _choose_next(links: Mapping[ProjectMember, int]) -> ProjectMember:
    return max(links, key=lambda member: (links[member], member.has_data, member.need.memory_bytes))


def _sum_needs(members: Sequence[ProjectMember]) -> tuple[int, int]:
    needs = [member.need for member in members]
    return sum([need.cpu_millis for need in needs]), sum([need.memory_bytes for need in needs])
