"""Lists tasks as Docker's API has them."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cli.docker_api.core.answers.cluster_objects import swarm_network
from dray.cli.docker_api.core.answers.service_specs import service_spec
from dray.cli.docker_api.core.entries import Entry
from dray.cli.docker_api.core.names import (
    ProjectNames,
    service_id,
    service_name,
    stack_labels,
)
from dray.cli.docker_api.core.values import Json, object_id, timestamp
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
from dray.views import SlotState, Task

__all__ = ["TaskContext", "task_entry", "task_id", "with_last_resort"]

_STATES: Final = {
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
_ENDED: Final = {SlotState.COMPLETED: "complete", SlotState.FAILED: "failed"}
_UNHEARD: Final = "orphaned"
_MESSAGES: Final = {"running": "started", "complete": "finished", "shutdown": "shutdown"}


@dataclass(frozen=True, slots=True)
class TaskContext:
    """What a task is of.

    Attributes:
        newest: Its service as it is asked for now.
        own: The revision that the task runs.
        names: What the project's services refer to.
        cluster: Whose range its address is from.
        template: What the task runs, as the API has it; tasks of one revision share it.
    """

    newest: ServiceRecord
    own: ServiceRecord
    names: ProjectNames
    cluster: ClusterRecord
    template: Json

    @classmethod
    def of(
        cls,
        newest: ServiceRecord,
        own: ServiceRecord,
        names: ProjectNames,
        cluster: ClusterRecord,
    ) -> TaskContext:
        """Return what tasks of one revision are of."""
        return cls(newest, own, names, cluster, service_spec(own.spec, names)["TaskTemplate"])

    @property
    def is_current(self) -> bool:
        """Whether the task runs what is asked for: a new number of replicas replaces none."""
        old, new = self.own.spec, self.newest.spec
        return (old.task, old.ports) == (new.task, new.ports)


def with_last_resort(tasks: Sequence[Task]) -> list[Task]:
    """Return all tasks of some services, those that nobody hears as running if no other one runs.

    Traefik and the like balance over what runs. dray's own names and addresses do the same.
    """
    served = {
        task.slot.service_key
        for task in tasks
        if not (task.is_unheard or task.is_stopping) and _state(task) == "running"
    }
    return [
        replace(task, is_unheard=task.is_unheard and task.slot.service_key in served)
        for task in tasks
    ]


def task_id(task: Task) -> str:
    """Return a task's id; a slot that waits for one has an id of its own."""
    slot = task.slot
    return task.task_id or object_id("slot", f"{slot.project}/{slot.service}.{slot.slot}")


def task_entry(task: Task, of: TaskContext) -> Entry:
    """Return a task, or a slot that waits for one."""
    spec, slot = of.own.spec, task.slot
    own_id, is_global = task_id(task), spec.mode.kind in GLOBAL_KINDS
    state, wanted = _state(task), _wanted(task, is_job=spec.mode.kind in JOB_KINDS)
    began_s = of.own.created_unix_s
    if task.observed is not None:
        began_s = task.observed.started_unix_s or task.observed.since_unix_s or began_s
    since_s = task.observed.since_unix_s if task.observed else 0
    json: Json = {
        "ID": own_id,
        "Version": {"Index": of.own.revision},
        "CreatedAt": timestamp(began_s),
        "UpdatedAt": timestamp(since_s or began_s),
        "Labels": {},
        "Spec": of.template,
        "ServiceID": service_id(slot.project, slot.service),
        "Status": _status(task, state, of, since_s or began_s),
        "DesiredState": wanted,
    }
    if not is_global:
        json["Slot"] = slot.slot
    if task.node_id:
        json["NodeID"] = task.node_id
    if attachments := _attachments(task.observed, of):
        json["NetworksAttachments"] = attachments
    if spec.mode.kind in JOB_KINDS:
        json["JobIteration"] = {"Index": spec.task.force}
    number = (task.node_id or "") if is_global else slot.slot
    name = f"{service_name(slot.project, slot.service)}.{number}.{own_id}"
    return Entry(own_id, name, json, _traits(json, of))


def _traits(json: Json, of: TaskContext) -> Mapping[str, str | Mapping[str, str]]:
    return {
        "label": stack_labels(of.newest.project, of.newest.spec.labels),
        "service": json["ServiceID"],
        "node": json.get("NodeID", ""),
        "desired-state": json["DesiredState"],
        "runtime": "container",
        "_up-to-date": str(of.is_current).lower(),
    }


def _state(task: Task) -> str:
    """Return how far a task is; of a node that nobody hears, what it said last."""
    if task.task_id is None:
        return _ENDED.get(task.state, "pending")
    report = task.observed
    if report is None:
        return "assigned"
    if report.state is AttemptState.RUNNING and report.health is Health.STARTING:
        return "starting"  # as Swarm counts until the first check
    state = _STATES[report.state]
    return _UNHEARD if state == "running" and task.is_unheard else state


def _wanted(task: Task, *, is_job: bool) -> str:
    if task.is_stopping or (task.task_id is None and task.state is SlotState.FAILED):
        return "shutdown"
    return "complete" if is_job else "running"


def _status(task: Task, state: str, of: TaskContext, since_s: float) -> Json:
    report = task.observed
    found: Json = {
        "Timestamp": timestamp(since_s),
        "State": state,
        "Message": _MESSAGES.get(state, state),
        "PortStatus": _ports(state, of),
    }
    reason = task.reason or (report.reason if report else "")
    if state == _UNHEARD:
        reason = f"node {task.node_name} does not answer"
    if reason and state not in ("complete", "shutdown"):
        found["Err"] = reason
    if report is not None and report.container_id:
        found["ContainerStatus"] = {
            "ContainerID": report.container_id,
            "PID": 0,
            "ExitCode": report.exit_code or 0,
        }
    return found


def _ports(state: str, of: TaskContext) -> Json:
    """Return the ports that the node opens for this task alone."""
    ports = [
        {
            "Protocol": port.protocol.name.lower(),
            "TargetPort": port.target,
            "PublishedPort": port.published,
            "PublishMode": "host",
        }
        for port in of.own.spec.ports
        if port.mode is PublishMode.HOST
    ]
    return {"Ports": ports} if ports and state == "running" else {}


def _attachments(report: AttemptReport | None, of: TaskContext) -> list[Json]:
    """Return the networks that a task is on; it has one address on all of them."""
    task = of.own.spec.task
    if report is None or not report.address or task.network_mode is not NetworkMode.CLUSTER:
        return []
    length = ipaddress.ip_network(of.cluster.range_cidr).prefixlen
    return [
        {
            "Network": swarm_network(of.names.network(each.network), of.cluster),
            "Addresses": [f"{report.address}/{length}"],
        }
        for each in task.networks
    ]
