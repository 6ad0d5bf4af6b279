"""Gathers the inputs of a canary update: request counts, promotions and listening ports."""

from __future__ import annotations

from typing import Final

from dray.model import Health, PortProtocol, ServiceKey, ServiceRecord, ServiceSpec
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.rollout import CanaryInputs
from dray.scheduler.planning.rollout.canary import split_request_counts
from dray.scheduler.planning.rollout.evidence import CanaryTaskHealth

__all__ = ["gather_canary_inputs"]

PORT_REPORT_TIMEOUT_S: Final = (
    30.0  # after a task's start; a node of an older release never measures
)
_EPHEMERAL_PORT_MIN: Final = 32_768  # Linux picks ports from here on at random


def gather_canary_inputs(context: PlanningContext, record: ServiceRecord) -> CanaryInputs | None:
    """Return a service's request counts and promotion state; None without canary updates."""
    if record.spec.dray.canary is None or not record.spec.mode.replicas:
        return None
    key = ServiceKey(record.project, record.spec.name)
    old, new = split_request_counts(
        context.observed.request_counts.get(key, {}),
        lambda revision: context.are_revisions_equivalent(key, revision, record.revision),
    )
    project = context.snapshot.projects.get(record.project)
    step = next(
        (
            promotion.step
            for promotion in (project.promotions if project else ())
            if promotion.service == record.spec.name
            and context.are_revisions_equivalent(key, promotion.service_revision, record.revision)
        ),
        0,
    )
    waits = _outdated_node_message(context)
    return CanaryInputs(
        old,
        new,
        bool(record.spec.dray.ingress),
        step,
        waits,
        _collect_canary_task_health(context, record),
    )


def _collect_canary_task_health(
    context: PlanningContext, record: ServiceRecord
) -> CanaryTaskHealth:
    """Return what nodes report of the new tasks that serve, compared with the old ones."""
    key = ServiceKey(record.project, record.spec.name)
    rollout = context.snapshot.rollouts.get(key)
    if rollout is None or rollout.canary is None or not rollout.canary.step:
        return CanaryTaskHealth()
    old_ports: set[int] = set()
    new_ports: list[set[int]] = []
    is_unmeasured = is_healthy = has_replied = False
    for task in (task for tasks in context.assigned_tasks.get(key, {}).values() for task in tasks):
        attempt, usage = context.latest_attempt(task), context.observed.usage.get(task.task.task_id)
        if attempt is None or task.task.stop or not context.is_task_serving(task):
            continue
        revision = task.task.service_revision
        if context.are_revisions_equivalent(key, revision, record.revision):
            is_healthy |= attempt.health is Health.HEALTHY
            has_replied |= usage is not None and usage.has_replied
            if usage is not None and usage.has_listening_ports:
                new_ports.append(set(usage.listening_ports))
            else:
                age_s = context.now_unix_s - attempt.started_unix_s
                is_unmeasured |= abs(age_s) < PORT_REPORT_TIMEOUT_S
        elif usage is not None and context.are_revisions_equivalent(
            key, revision, rollout.from_revision
        ):
            old_ports.update(usage.listening_ports)
    needed = _ports_used_by_clients(record.spec, old_ports)
    closed = min((port for ports in new_ports for port in needed - ports), default=0)
    return CanaryTaskHealth(closed, is_unmeasured and bool(needed), is_healthy, has_replied)


def _ports_used_by_clients(spec: ServiceSpec, old_ports: set[int]) -> set[int]:
    """Return the ports that clients use: those of the old tasks that are routed or published.

    Of a service that declares none, every fixed port may be in use by other services.
    """
    declared = {route.port for route in spec.dray.ingress}
    declared |= {port.target for port in spec.ports if port.protocol is PortProtocol.TCP}
    if declared:
        return old_ports & declared
    return {port for port in old_ports if port < _EPHEMERAL_PORT_MIN}


def _outdated_node_message(context: PlanningContext) -> str:
    """Return a message naming a node that is too old to split traffic; empty if there is none."""
    for node_id, record in sorted(context.snapshot.nodes.items()):
        node = context.node_observation(node_id)
        if node is not None and node.info and not node.info.knows_shares:
            return f"waits: node {record.name} runs an older release of dray without canary updates"
    return ""
