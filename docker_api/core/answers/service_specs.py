"""Converts a service's spec to the Docker API's `ServiceSpec`, field by field."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

from dray.cluster.port_ranges import expand_ports
from dray.docker_api.core.answers.containers import CONTAINER_FIELD_GETTERS
from dray.docker_api.core.names import IMAGE_LABEL, ProjectResources, add_stack_label
from dray.docker_api.core.original_format import ORIGINAL_FORMAT_LABEL, restore_original_format
from dray.docker_api.core.values import Json, derive_object_id, to_nanoseconds
from dray.model import (
    JOB_KINDS,
    ConstraintOp,
    NetworkMode,
    PublishedPort,
    RestartCondition,
    ServiceModeKind,
    ServiceSpec,
    UpdatePolicy,
)
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT, swarm_service_name

_FieldGetter: TypeAlias = Callable[[ServiceSpec, ProjectResources], Any]
_RESTART_CONDITION_NAMES: Final = {
    RestartCondition.ANY: "any",
    RestartCondition.UNLESS_STOPPED: "any",
    RestartCondition.ON_FAILURE: "on-failure",
    RestartCondition.NONE: "none",
}
_CRONJOB_LABEL_PREFIX: Final = "swarm.cronjob."
_NANOS_PER_MILLICPU: Final = 1_000_000


def _labels_to_json(spec: ServiceSpec, names: ProjectResources) -> dict[str, str]:
    labels = add_stack_label(names.project, spec.labels)
    if spec.dray.run is not None:  # swarm-cronjob would give it a schedule of its own
        labels = {
            key: value for key, value in labels.items() if not key.startswith(_CRONJOB_LABEL_PREFIX)
        }
    if names.project != STANDALONE_SERVICES_PROJECT:
        labels[IMAGE_LABEL] = spec.task.container.image.reference
    return labels


def _resources_to_json(spec: ServiceSpec, _: ProjectResources) -> Json:
    limits, reserved = spec.task.container.limits, spec.task.reservations
    generic = [
        {"DiscreteResourceSpec": {"Kind": resource.kind, "Value": resource.quantity}}
        for resource in reserved.generic
    ]
    resources: Json = {
        "Limits": _drop_empty(
            {
                "NanoCPUs": (limits.cpu_millis or 0) * _NANOS_PER_MILLICPU,
                "MemoryBytes": limits.memory_bytes,
                "Pids": limits.pids,
            }
        ),
        "Reservations": _drop_empty(
            {
                "NanoCPUs": reserved.cpu_millis * _NANOS_PER_MILLICPU,
                "MemoryBytes": reserved.memory_bytes,
                "GenericResources": generic,
            }
        ),
    }
    if limits.memory_swap_bytes is not None:
        swap = limits.memory_swap_bytes  # includes memory, as in Docker's HostConfig
        resources["SwapBytes"] = swap if swap < 0 else max(0, swap - (limits.memory_bytes or 0))
    if limits.memory_swappiness is not None:
        resources["MemorySwappiness"] = limits.memory_swappiness
    return resources


def _restart_policy_to_json(spec: ServiceSpec, _: ProjectResources) -> Json:
    policy = spec.task.restart
    fields: Json = {
        "Condition": _RESTART_CONDITION_NAMES[policy.condition],
        "Delay": to_nanoseconds(policy.delay_s),
    }
    if policy.attempts_max is not None:
        fields["MaxAttempts"] = policy.attempts_max
    return fields | {"Window": to_nanoseconds(policy.window_s)}


def _placement_to_json(spec: ServiceSpec, names: ProjectResources) -> Json:
    placement = spec.placement
    signs = {ConstraintOp.EQUAL: "==", ConstraintOp.NOT_EQUAL: "!="}
    # Clients compare the exact text: stack files have spaces around the operator, commands none.
    space = "" if names.project == STANDALONE_SERVICES_PROJECT else " "
    platforms = (platform.split("/") for platform in placement.platforms)
    return _drop_empty(
        {
            "Constraints": [
                f"{constraint.key}{space}{signs[constraint.op]}{space}{constraint.value}"
                for constraint in placement.constraints
            ],
            "Preferences": [
                {"Spread": {"SpreadDescriptor": label}} for label in placement.spread_over
            ],
            "MaxReplicas": placement.replicas_per_node_max,
            "Platforms": [
                {"OS": platform[0], "Architecture": platform[1]}
                for platform in platforms
                if len(platform) > 1
            ],
        }
    )


def _networks_to_json(spec: ServiceSpec, names: ProjectResources) -> list[Json]:
    if spec.task.network_mode in (NetworkMode.HOST, NetworkMode.NONE):
        return [{"Target": spec.task.network_mode.name.lower()}]
    # `docker stack deploy` adds it.
    default_aliases = () if names.project == STANDALONE_SERVICES_PROJECT else (spec.name,)
    return [
        _drop_empty(
            {
                "Target": derive_object_id("network", names.get_network_name(network.network)),
                "Aliases": [*network.aliases, *default_aliases],
                "DriverOpts": dict(network.driver_opts),
            }
        )
        for network in spec.task.networks
    ]


def _log_driver_to_json(spec: ServiceSpec, _: ProjectResources) -> Json:
    logging = spec.task.container.logging
    return _drop_empty({"Name": logging.driver, "Options": dict(logging.options)})


def _mode_to_json(spec: ServiceSpec, _: ProjectResources) -> Json:
    mode = spec.mode
    match mode.kind:
        case ServiceModeKind.REPLICATED:
            return {"Replicated": {"Replicas": mode.replicas}}
        case ServiceModeKind.GLOBAL:
            return {"Global": {}}
        case ServiceModeKind.REPLICATED_JOB:
            at_once = mode.parallel_max or mode.replicas
            return {"ReplicatedJob": {"MaxConcurrent": at_once, "TotalCompletions": mode.replicas}}
        case ServiceModeKind.GLOBAL_JOB:
            return {"GlobalJob": {}}


def _update_config_to_json(spec: ServiceSpec, policy: UpdatePolicy) -> Json | None:
    if spec.mode.kind in JOB_KINDS:
        return None  # Swarm refuses one
    return {
        "Parallelism": policy.parallelism,
        "Delay": to_nanoseconds(policy.delay_s),
        "FailureAction": policy.failure_action.name.lower(),
        "Monitor": to_nanoseconds(policy.monitor_s),
        "MaxFailureRatio": policy.failure_ratio_max,
        "Order": policy.order.name.lower().replace("_", "-"),
    }


def ports_to_json(ports: Iterable[PublishedPort]) -> list[Json]:
    """Return published ports; the API has no host address, so those differing in it are merged."""
    entries: dict[object, Json] = {}
    for port in expand_ports(ports):
        entry = _drop_empty(
            {
                "Name": port.name,
                "Protocol": port.protocol.name.lower(),
                "TargetPort": port.target,
                "PublishedPort": port.published,
                "PublishMode": port.mode.name.lower(),
            }
        )
        entries[tuple(entry.items())] = entry
    return list(entries.values())


def _endpoint_spec_to_json(spec: ServiceSpec, _: ProjectResources) -> Json:
    return _drop_empty(
        {"Mode": spec.endpoint_mode.name.lower(), "Ports": ports_to_json(spec.ports)}
    )


def _make_container_field_getter(name: str) -> _FieldGetter:
    return lambda spec, names: CONTAINER_FIELD_GETTERS[name](spec.task.container, names)


SERVICE_FIELD_GETTERS: Final[Mapping[str, _FieldGetter]] = {
    "Name": lambda spec, names: swarm_service_name(names.project, spec.name),
    "Labels": _labels_to_json,
    **{
        f"TaskTemplate.ContainerSpec.{name}": _make_container_field_getter(name)
        for name in CONTAINER_FIELD_GETTERS
    },
    "TaskTemplate.Resources": _resources_to_json,
    "TaskTemplate.RestartPolicy": _restart_policy_to_json,
    "TaskTemplate.Placement": _placement_to_json,
    "TaskTemplate.Networks": _networks_to_json,
    "TaskTemplate.LogDriver": _log_driver_to_json,
    "TaskTemplate.ForceUpdate": lambda spec, _: spec.task.force,
    "TaskTemplate.Runtime": lambda _, __: "container",
    "Mode": _mode_to_json,
    "UpdateConfig": lambda spec, _: _update_config_to_json(spec, spec.update),
    "RollbackConfig": lambda spec, _: _update_config_to_json(spec, spec.rollback),
    "EndpointSpec": _endpoint_spec_to_json,
}
"""The getter for each field that dray supports, by its path in the API."""

# Clients assume these exist.
_ALWAYS_PRESENT_FIELDS: Final = frozenset({"Labels", "TaskTemplate.ForceUpdate"})


def service_spec_to_json(
    spec: ServiceSpec, names: ProjectResources, *, with_defaults: bool = False
) -> Json:
    """Return a service's `ServiceSpec`; services of a stack always include the defaults."""
    api_spec: Json = {}
    for path, read in SERVICE_FIELD_GETTERS.items():
        value = read(spec, names)
        if value or path in _ALWAYS_PRESENT_FIELDS:
            *parents, last = path.split(".")
            container = api_spec
            for parent in parents:
                container = container.setdefault(parent, {})
            container[last] = value
    if names.project != STANDALONE_SERVICES_PROJECT:
        return api_spec
    return restore_original_format(
        api_spec, api_spec["Labels"].pop(ORIGINAL_FORMAT_LABEL, ""), with_defaults=with_defaults
    )


def _drop_empty(values: Mapping[str, Any]) -> Json:
    """Drop empty and zero values."""
    return {key: value for key, value in values.items() if value}
