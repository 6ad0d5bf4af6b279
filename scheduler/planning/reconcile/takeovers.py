"""Starts the tasks of a project that is taken over: after Compose's containers, and on their node.

Pins alone would not do: anonymous volumes have none yet, and the ports are expected on that host.
"""

from __future__ import annotations

from dataclasses import replace

from dray.model import ServiceKey
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile.actions import CreateTask, MoveTask
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.services import ServicePlan
from dray.views import TakeoverPhase


def restrict_to_takeover(context: PlanningContext, key: ServiceKey, plan: ServicePlan) -> None:
    """Hold a service's new tasks back, or tie them to the takeover's node."""
    takeover = context.snapshot.takeovers.get(key.project)
    if takeover is None or not takeover.is_running or not plan.start_actions:
        return
    if takeover.phase is not TakeoverPhase.STARTING:
        plan.start_actions = []
        plan.add_note(key, reasons.ComposeStillRuns(takeover.node))
        return
    plan.start_actions = [
        replace(action, pinned_to=action.pinned_to or takeover.node_id)
        if isinstance(action, CreateTask | MoveTask)
        else action
        for action in plan.start_actions
    ]
