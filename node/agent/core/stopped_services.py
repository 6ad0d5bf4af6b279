"""Frees the published ports of services whose containers a user has stopped with Docker.

Such a task stays assigned, unlike one that `dray stop` has ended, so its node still announces it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from dray.model import ServiceFacts, ServiceKey, ServiceRevision
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks


def withdraw_stopped_ports(
    facts: Mapping[ServiceKey, ServiceFacts],
    assigned: AssignedTasks,
    stopped_ids: Collection[TaskId],
) -> Mapping[ServiceKey, ServiceFacts]:
    """Return what a node publishes, without the ports of services that are stopped on it.

    These get revision 0, so that the settings of any node with another replica take precedence.
    """
    if not stopped_ids:
        return facts
    tasks = assigned.assignment.tasks
    active = {task.slot.service_key for task in tasks if task.task_id not in stopped_ids}
    stopped = {task.slot.service_key for task in tasks} - active
    return {
        service: replace(own, service_revision=ServiceRevision(0), published=())
        if service in stopped and own.published
        else own
        for service, own in facts.items()
    }
