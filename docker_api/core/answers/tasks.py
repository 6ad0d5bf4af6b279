"""Converts tasks to Docker API objects."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.port_ranges import expand_ports
from dray.docker_api.core.answers.cluster_objects import build_task_network_json
from dray.docker_api.core.answers.service_specs import service_spec_to_json
from dray.docker_api.core.entries import Entry
from dray.docker_api.core.names import ProjectResources, add_stack_label
from dray.docker_api.core.task_history import get_api_task_id, is_awaiting_restart
from dray.docker_api.core.values import Json, format_timestamp
from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    AttemptReport,
    AttemptState,
    ClusterRecord,
    Health,
    NetworkMode,
    PublishMode,
    ServiceRecord,
)
from dray.templates.swarm import swarm_service_id, swarm_service_name
from dray.views import SlotState, Task

_SWARM_STATE_BY_ATTEMPT_STATE: Final = {
    AttemptState.PENDING: "accepted",
    AttemptState.PULLING: "preparing",
    AttemptState.CREATING: "preparing",
    AttemptState.STARTING: "starting",
    AttemptState.RUNNING: "running",
    AttemptState.STOPPING: "running",
    AttemptState.COMPLETED: "complete",
    AttemptState.FAILED: "failed",
    AttemptState.REJECTED: "rejected",
    AttemptState.STOPPED: "shutdown",
}
_SWARM_STATE_BY_FINISHED_SLOT_STATE: Final = {
    SlotState.COMPLETED: "complete",
    SlotState.FAILED: "failed",
}
_UNREACHABLE_STATE: Final = "orphaned"
_ENDED_STATES: Final = frozenset({"complete", "failed", "rejected"})
_EXIT_REASON_PREFIX: Final = re.compile(r"(?:it failed|ended) with exit code \d+")
_STATUS_MESSAGE_BY_STATE: Final = {
    "running": "started",
    "complete": "finished",
    "shutdown": "shutdown",
}


@dataclass(frozen=True, slots=True)
class TaskRevisionContext:
    """The service data that is needed to describe a task.

    Attributes:
        task_revision: The revision that the task runs.
        task_template: The API's `TaskTemplate`, shared by the tasks of one revision.
    """

    latest_revision: ServiceRecord
    task_revision: ServiceRecord
    project_names: ProjectResources
    cluster: ClusterRecord
    task_template: Json

    @classmethod
    def build(
        cls,
        newest: ServiceRecord,
        own: ServiceRecord,
        names: ProjectResources,
        cluster: ClusterRecord,
    ) -> TaskRevisionContext:
        """Build the context for the tasks of one revision."""
        return cls(
            newest, own, names, cluster, service_spec_to_json(own.spec, names)["TaskTemplate"]
        )

    @property
    def is_up_to_date(self) -> bool:
        """Whether the task keeps running under the latest revision, as after scaling."""
        return self.latest_revision.spec.keeps_tasks_of(self.task_revision.spec)


def with_unreachable_fallback(tasks: Sequence[Task]) -> list[Task]:
    """Report tasks on unreachable nodes as running if their service has no other running task.

    Traefik and similar proxies balance over running tasks. dray's own DNS and virtual IPs use the
    same fallback. `tasks` must hold all tasks of each service in it.
    """
    served = {
        task.slot.service_key
        for task in tasks
        if not (task.is_unheard or task.is_stopping) and _get_swarm_state(task) == "running"
    }
    return [
        replace(task, is_unheard=task.is_unheard and task.slot.service_key in served)
        for task in tasks
    ]


def build_task_entry(task: Task, of: TaskRevisionContext) -> Entry:
    """Return a task, or a slot that waits for one."""
    spec, slot = of.task_revision.spec, task.slot
    api_id, is_global = get_api_task_id(task), spec.mode.kind in GLOBAL_KINDS
    state, desired_state = (
        _get_swarm_state(task),
        _get_desired_state(task, is_job=spec.mode.kind in JOB_KINDS),
    )
    report = None if state == "ready" else task.observed  # else that of the previous container
    since_s = task.observed.since_unix_s if task.observed else 0
    started_s = (report and report.started_unix_s) or since_s or of.task_revision.created_unix_s
    json: Json = {
        "ID": api_id,
        "Version": {"Index": of.task_revision.revision},
        "CreatedAt": format_timestamp(started_s),
        "UpdatedAt": format_timestamp(since_s or started_s),
        "Labels": {},
        "Spec": of.task_template,
        "ServiceID": swarm_service_id(slot.project, slot.service),
        "Status": _task_status_to_json(task, state, of, since_s or started_s),
        "DesiredState": desired_state,
    }
    # The docker command waits for the slots 0 to n-1 of a job. Like Swarm, omit a zero.
    number = 0 if is_global else slot.slot - (spec.mode.kind in JOB_KINDS)
    if number:
        json["Slot"] = number
    if task.node_id:
        json["NodeID"] = task.node_id
    # Another task may have the address of an earlier container by now.
    if attachments := _network_attachments_to_json(None if task.is_replaced else report, of):
        json["NetworksAttachments"] = attachments
    if spec.mode.kind in JOB_KINDS:
        json["JobIteration"] = {"Index": spec.task.force}
    name = (
        f"{swarm_service_name(slot.project, slot.service)}.{number or task.node_id or ''}.{api_id}"
    )
    return Entry(api_id, name, json, _build_filter_values(task, json, of))


def _build_filter_values(
    task: Task, json: Json, context: TaskRevisionContext
) -> Mapping[str, str | Mapping[str, str]]:
    return {
        "label": add_stack_label(
            context.latest_revision.project, context.latest_revision.spec.labels
        ),
        "service": json["ServiceID"],
        "node": json.get("NodeID", ""),
        "desired-state": json["DesiredState"],
        "runtime": "container",
        # The docker command would wait for a global service on every node that has history.
        "_up-to-date": str(context.is_up_to_date and not task.is_replaced).lower(),
    }


def _get_swarm_state(task: Task) -> str:
    """Return the Swarm task state; a running task on an unreachable node is "orphaned"."""
    if task.task_id is None:
        return _SWARM_STATE_BY_FINISHED_SLOT_STATE.get(task.state, "pending")
    report = task.observed
    if report is None:
        return "assigned"
    if is_awaiting_restart(task):
        return "ready"
    if report.state is AttemptState.RUNNING and report.health is Health.STARTING:
        return "starting"  # as in Swarm, until the first health check passes
    if _was_stopped_while_unhealthy(report):
        return "failed"
    state = _SWARM_STATE_BY_ATTEMPT_STATE[report.state]
    return _UNREACHABLE_STATE if state == "running" and task.is_unheard else state


def _was_stopped_while_unhealthy(report: AttemptReport) -> bool:
    """Return whether the leader stopped a failing task, as in a rollback, before its node did."""
    return report.state is AttemptState.STOPPED and report.health is Health.UNHEALTHY


def _get_desired_state(task: Task, *, is_job: bool) -> str:
    state = _get_swarm_state(task)
    if state == "ready" or (is_job and state == "complete"):
        return state
    is_asleep = task.observed is not None and task.observed.is_asleep
    if task.is_stopping or task.is_replaced or (state in _ENDED_STATES and not is_asleep):
        return "shutdown"
    return "complete" if is_job else "running"


def _describe_exit(report: AttemptReport) -> str:
    """Return Swarm's error for an exit code, which scripts look for, followed by dray's details."""
    prefix = _EXIT_REASON_PREFIX.match(report.reason)
    details = report.reason[prefix.end() :] if prefix else report.reason and f": {report.reason}"
    return f"task: non-zero exit ({report.exit_code}){details}"


def _task_status_to_json(
    task: Task, state: str, context: TaskRevisionContext, since_s: float
) -> Json:
    report = task.observed
    status: Json = {
        "Timestamp": format_timestamp(since_s),
        "State": state,
        "Message": _STATUS_MESSAGE_BY_STATE.get(state, state),
        "PortStatus": _port_status_to_json(state, context),
    }
    reason = task.reason or (report.reason if report else "")
    if state == _UNREACHABLE_STATE:
        reason = f"node {task.node_name} does not respond"
    elif report is not None and _was_stopped_while_unhealthy(report):
        reason = "unhealthy container"
    elif state == "failed" and report is not None and report.exit_code:
        reason = _describe_exit(report)
    if reason and state not in ("complete", "shutdown"):
        status["Err"] = reason
    if report is not None and state != "ready" and (report.container_id or task.job_result):
        status["ContainerStatus"] = {
            "ContainerID": report.container_id,
            "PID": 0,
            "ExitCode": report.exit_code or 0,
        }
    return status


def _port_status_to_json(state: str, context: TaskRevisionContext) -> Json:
    """Return the ports that the task publishes in host mode."""
    ports = [
        {
            "Protocol": port.protocol.name.lower(),
            "TargetPort": port.target,
            "PublishedPort": port.published,
            "PublishMode": "host",
        }
        for port in expand_ports(
            port for port in context.task_revision.spec.ports if port.mode is PublishMode.HOST
        )
    ]
    return {"Ports": ports} if ports and state == "running" else {}


def _network_attachments_to_json(
    report: AttemptReport | None, context: TaskRevisionContext
) -> list[Json]:
    """Return the networks that a task is on; it has one address on all of them."""
    task = context.task_revision.spec.task
    if report is None or not report.address or task.network_mode is not NetworkMode.CLUSTER:
        return []
    length = ipaddress.ip_network(context.cluster.range_cidr).prefixlen
    return [
        {
            "Network": build_task_network_json(
                context.project_names.get_network_name(network.network), context.cluster
            ),
            "Addresses": [f"{report.address}/{length}"],
        }
        for network in task.networks
    ]
