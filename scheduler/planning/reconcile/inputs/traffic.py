"""Reads what a canary update must know beside the service's tasks."""

from __future__ import annotations

from dray.model import ServiceKey, ServiceRecord
from dray.scheduler.planning.reconcile.inputs.situation import Situation
from dray.scheduler.planning.rollout import Traffic
from dray.scheduler.planning.rollout.canary import counted

__all__ = ["traffic_of"]


def traffic_of(situation: Situation, record: ServiceRecord) -> Traffic | None:
    """Return the requests to a service, and what people want; None: it is updated task by task."""
    if record.spec.dray.canary is None or not record.spec.mode.replicas:
        return None
    key = ServiceKey(record.project, record.spec.name)
    old, new = counted(
        situation.observed.requests.get(key, {}),
        lambda revision: situation.same_work(key, revision, record.revision),
    )
    project = situation.snapshot.projects.get(record.project)
    step = next(
        (
            each.step
            for each in (project.promotions if project else ())
            if each.service == record.spec.name
            and situation.same_work(key, each.service_revision, record.revision)
        ),
        0,
    )
    waits = _too_old_for_shares(situation)
    return Traffic(old, new, bool(record.spec.dray.ingress), step, waits)


def _too_old_for_shares(situation: Situation) -> str:
    """Return which node keeps a canary update waiting, as it knows no shares; empty: none."""
    for node_id, record in sorted(situation.snapshot.nodes.items()):
        node = situation.node(node_id)
        if node is not None and node.info and not node.info.knows_shares:
            return f"waits: node {record.name} runs an older release of dray without canary updates"
    return ""
