"""Converts services to Docker API objects with their spec, endpoint and status."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from dray.cluster.revisions import build_rollback_spec
from dray.docker_api.core.answers.service_specs import service_spec_to_json
from dray.docker_api.core.entries import Entry
from dray.docker_api.core.names import ProjectResources
from dray.docker_api.core.values import Json, derive_object_id, format_timestamp
from dray.model import (
    JOB_KINDS,
    ClusterRecord,
    NetworkMode,
    ServiceModeKind,
    ServiceRecord,
    ServiceSpec,
)
from dray.templates.swarm import swarm_service_id, swarm_service_name
from dray.views import Rollout, RolloutState, Service, SlotState

_UPDATE_STATE_BY_ROLLOUT_STATE: Final = {
    RolloutState.RUNNING: "updating",
    RolloutState.PAUSED: "paused",
    RolloutState.COMPLETED: "completed",
    RolloutState.ROLLING_BACK: "rollback_started",
    RolloutState.ROLLED_BACK: "rollback_completed",
}
_MANUAL_ROLLBACK_STATES: Final = {
    RolloutState.RUNNING: "rollback_started",
    RolloutState.PAUSED: "rollback_paused",
    RolloutState.COMPLETED: "rollback_completed",
    # It has failed and is undone. Only this state makes `docker service rollback` exit with 1.
    RolloutState.ROLLING_BACK: "rollback_paused",
    RolloutState.ROLLED_BACK: "rollback_paused",
}
_DEFAULT_MESSAGE_BY_UPDATE_STATE: Final = {
    "updating": "update in progress",
    "completed": "update completed",
    "rollback_started": "rollback in progress",
    "rollback_completed": "rollback completed",
}
_RUNNING_SLOT_STATES: Final = frozenset({SlotState.RUNNING, SlotState.UNHEALTHY})


def build_service_entries(
    found: Iterable[Service],
    names_of: Callable[[str], ProjectResources],
    cluster: ClusterRecord,
    *,
    with_status: bool = False,
) -> list[Entry]:
    """Return services.

    Args:
        names_of: Returns what the services of a project refer to.
        with_status: Also how many tasks run.
    """
    return [
        _build_service_entry(service, names_of, cluster, with_status=with_status)
        for service in found
    ]


def _build_service_entry(
    service: Service,
    names_of: Callable[[str], ProjectResources],
    cluster: ClusterRecord,
    *,
    with_status: bool,
) -> Entry:
    record = service.record
    names = names_of(record.project)
    spec = service_spec_to_json(record.spec, names)
    api_id = swarm_service_id(record.project, record.spec.name)
    json: Json = {
        "ID": api_id,
        "Version": {"Index": record.revision},
        "CreatedAt": format_timestamp(record.created_unix_s),
        "UpdatedAt": format_timestamp(record.created_unix_s),
        "Spec": spec,
        "Endpoint": _endpoint_to_json(record, spec, names, cluster),
    }
    if update := _update_status_to_json(service):
        json["UpdateStatus"] = update
    if record.spec.mode.kind in JOB_KINDS:
        json["JobStatus"] = {
            "JobIteration": {"Index": record.spec.task.force},
            "LastExecution": format_timestamp(record.created_unix_s),
        }
    if with_status:
        json["ServiceStatus"] = _service_status_to_json(service)
    mode = record.spec.mode.kind.name.lower().replace("_", "-")
    traits = {"label": spec["Labels"], "mode": mode, "runtime": "container"}
    return Entry(api_id, swarm_service_name(record.project, record.spec.name), json, traits)


def _endpoint_to_json(
    record: ServiceRecord, spec: Json, names: ProjectResources, cluster: ClusterRecord
) -> Json:
    endpoint_spec: Json = spec.get("EndpointSpec", {})
    endpoint: Json = {"Spec": endpoint_spec}
    if ports := endpoint_spec.get("Ports"):
        endpoint["Ports"] = ports
    if record.vip and record.spec.task.network_mode is NetworkMode.CLUSTER:
        length = ipaddress.ip_network(cluster.vip_range_cidr).prefixlen
        endpoint["VirtualIPs"] = [
            {
                "NetworkID": derive_object_id("network", names.get_network_name(network.network)),
                "Addr": f"{record.vip}/{length}",
            }
            for network in record.spec.task.networks
        ]
    return endpoint


def _get_update_state(service: Service) -> str:
    """Return Swarm's state of the last update; empty if there is none to report.

    Clients stop waiting when it is "completed". A pure scaling change is complete from the start,
    so that state is reported only once all replicas run.
    """
    rollout = service.rollout
    if service.record.reverted_from:
        if rollout is None:  # it has not begun, or replaces no task
            return "rollback_completed" if service.is_converged else "rollback_started"
        return _MANUAL_ROLLBACK_STATES[rollout.state]
    if rollout is None or (rollout.state is RolloutState.COMPLETED and not service.is_converged):
        return ""
    return _UPDATE_STATE_BY_ROLLOUT_STATE[rollout.state]


def _update_status_to_json(service: Service) -> Json | None:
    if service.failed and service.record.spec.mode.kind in JOB_KINDS:
        # Otherwise the docker command waits forever for the job to complete.
        message = ": ".join(("the job has failed", *service.problems[:1]))
        return {"State": "paused", "Message": message}
    if service.blocked_reason:
        return {"State": "paused", "Message": service.blocked_reason}
    state, rollout = _get_update_state(service), service.rollout
    if not state:
        return None
    message = rollout.message if rollout else ""
    started_s = rollout.started_unix_s if rollout else service.record.created_unix_s
    status: Json = {
        "State": state,
        "Message": message or _DEFAULT_MESSAGE_BY_UPDATE_STATE.get(state, ""),
    }
    if started_s:
        status["StartedAt"] = format_timestamp(started_s)
    return status


def _service_status_to_json(service: Service) -> Json:
    counts = {slot.state: slot.count for slot in service.slots}
    mode, desired = service.record.spec.mode, service.desired
    completed = counts.get(SlotState.COMPLETED, 0)
    if mode.kind is ServiceModeKind.GLOBAL_JOB:  # clients add the completed tasks for the total
        desired = max(0, desired - completed)
    elif mode.kind is ServiceModeKind.REPLICATED_JOB:  # the number that may run at once
        desired = min(desired, mode.parallel_max or desired)
    return {
        "RunningTasks": sum(counts.get(state, 0) for state in _RUNNING_SLOT_STATES),
        "DesiredTasks": desired,
        "CompletedTasks": completed,
    }


def is_rolled_back(service: Service) -> bool:
    """Return whether a service's tasks return, or have returned, to an older revision.

    Swarm replaces a failed spec with the previous one. dray keeps the failed revision as the
    newest, and records in the rollout that tasks return to an older one.
    """
    states = (RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK)
    return service.rollout is not None and service.rollout.state in states


def is_rollout_continued(rollout: Rollout, target: ServiceSpec, newest: ServiceSpec) -> bool:
    """Return whether the rollout of `target` also applies to a newer revision.

    This anticipates the leader, which updates or drops the rollout a moment after a change.
    """
    if rollout.state is RolloutState.RUNNING:
        return newest.keeps_tasks_of(target)
    return target.scaled(newest.scale) == newest


def build_restored_spec(older: ServiceSpec, failed: ServiceSpec) -> ServiceSpec:
    """Return the spec in effect after a rollback; the number of replicas is not rolled back."""
    return replace(build_rollback_spec(older, failed), task=older.task, mode=failed.mode)
