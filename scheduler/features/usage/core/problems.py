"""Reports the nodes that lack memory, with the amount and with what would help."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.cluster.memory import format_memory
from dray.cluster.problem_kinds import ProblemKind
from dray.scheduler.planning.rebalance.shortages import Shortage, list_shortages
from dray.scheduler.planning.reconcile import service_display_name
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Symptom
from dray.views import Problem

NAMED_USERS_MAX: Final = 3
GRACE_S: Final = 20.0  # a relieving move often takes less


def list_memory_symptoms(state: ClusterState) -> Iterator[Symptom]:
    """Yield a symptom for each node that is out of memory, or would be at its tasks' peaks."""
    if state.leader_state is None:
        return
    for shortage in list_shortages(state.snapshot, state.leader_state.observed):
        name = state.snapshot.nodes[shortage.node_id].name
        message = shortage.fault or "its tasks do not fit at their measured peaks"
        message += f"; about {format_memory(shortage.missing_bytes)} of memory are missing"
        if shortage.users and not any(user.has_room_elsewhere for user in shortage.users):
            message += ", and no other node has room"
        usage = state.leader_state.observed.nodes[shortage.node_id].usage
        other_bytes = usage.other_memory_bytes if usage else 0
        sizes = [(user.used_bytes, service_display_name(user.service)) for user in shortage.users]
        sizes += [(other_bytes, "programs outside dray")] if other_bytes else []
        if largest := sorted(sizes, reverse=True)[:NAMED_USERS_MAX]:
            message += ". Largest: " + ", ".join(
                f"{who} ({format_memory(n)})" for n, who in largest
            )
        problem = Problem(
            ProblemKind.MEMORY, name, "", "", name, message, _suggest(shortage, other_bytes)
        )
        yield Symptom("memory", GRACE_S, problem)


def _suggest(shortage: Shortage, other_bytes: int) -> str:
    if not shortage.users or other_bytes > sum(user.used_bytes for user in shortage.users):
        return "free memory on that host, or add some"
    largest = shortage.users[0]
    step = f"limit the memory of {service_display_name(largest.service)}"
    if any(user.is_movable and user.has_room_elsewhere for user in shortage.users):
        return f"{step}, or dray cluster rebalance"
    if largest.has_room_elsewhere:
        return (
            f"{step}, or move it with dray volume move or a constraint; it does not move by itself"
        )
    return f"{step}, or add a node or memory"
