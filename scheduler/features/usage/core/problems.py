"""Reports the nodes that lack memory, with the amount and with what would help."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.cluster.memory import format_memory
from dray.scheduler.planning.rebalance.shortages import Shortage, list_shortages
from dray.scheduler.planning.reconcile import service_display_name
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Symptom
from dray.views import Problem

GRACE_S: Final = 20.0  # a relieving move often takes less


def list_memory_symptoms(state: ClusterState) -> Iterator[Symptom]:
    """Yield a symptom for each node that is out of memory, or would be at its tasks' peaks."""
    if state.leader_state is None:
        return
    for shortage in list_shortages(state.snapshot, state.leader_state.observed):
        name = state.snapshot.nodes[shortage.node_id].name
        message = shortage.fault or "its tasks do not fit at their measured peaks"
        message += f"; about {format_memory(shortage.missing_bytes)} of memory are missing"
        if shortage.service is not None and not shortage.has_room_elsewhere:
            message += ", and no other node has room"
        problem = Problem("memory", name, "", "", name, message, _suggest(shortage))
        yield Symptom("memory", GRACE_S, problem)


def _suggest(shortage: Shortage) -> str:
    if shortage.service is None:
        return "free memory on that host, or add some; dray top shows what its tasks use"
    name = service_display_name(shortage.service)
    if not shortage.has_room_elsewhere:
        return f"add a node or memory, or reduce what {name} uses; see dray top"
    if shortage.is_movable:
        return f"dray cluster rebalance, or limit the memory of {name}; see dray top"
    return f"{name} does not move by itself: limit its memory, or move it (dray volume move)"
