"""Describes what is asked of a service as the API's `ServiceSpec`, field by field."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

from dray.cli.docker_api.core.answers.containers import CONTAINER
from dray.cli.docker_api.core.names import (
    IMAGE_LABEL,
    NO_STACK,
    ProjectNames,
    service_name,
    stack_labels,
)
from dray.cli.docker_api.core.spelling import SPELLING_LABEL, as_sent
from dray.cli.docker_api.core.values import Json, nanos, object_id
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

__all__ = ["SERVICE", "endpoint_ports", "service_spec"]

_Reader: TypeAlias = Callable[[ServiceSpec, ProjectNames], Any]
_CONDITIONS: Final = {
    RestartCondition.ANY: "any",
    RestartCondition.UNLESS_STOPPED: "any",
    RestartCondition.ON_FAILURE: "on-failure",
    RestartCondition.NONE: "none",
}
_CRONJOB: Final = "swarm.cronjob."
_CPU_NANOS: Final = 1_000_000  # of a thousandth of a CPU


def _labels(spec: ServiceSpec, names: ProjectNames) -> dict[str, str]:
    found = stack_labels(names.project, spec.labels)
    if spec.dray.run is not None:  # swarm-cronjob would give it a schedule of its own
        found = {key: value for key, value in found.items() if not key.startswith(_CRONJOB)}
    if names.project != NO_STACK:
        found[IMAGE_LABEL] = spec.task.container.image.reference
    return found


def _resources(spec: ServiceSpec, _: ProjectNames) -> Json:
    limits, reserved = spec.task.container.limits, spec.task.reservations
    generic = [
        {"DiscreteResourceSpec": {"Kind": each.kind, "Value": each.quantity}}
        for each in reserved.generic
    ]
    found: Json = {
        "Limits": _set(
            {
                "NanoCPUs": (limits.cpu_millis or 0) * _CPU_NANOS,
                "MemoryBytes": limits.memory_bytes,
                "Pids": limits.pids,
            }
        ),
        "Reservations": _set(
            {
                "NanoCPUs": reserved.cpu_millis * _CPU_NANOS,
                "MemoryBytes": reserved.memory_bytes,
                "GenericResources": generic,
            }
        ),
    }
    if limits.memory_swap_bytes is not None:
        swap = limits.memory_swap_bytes  # with the memory, in dray as in a container
        found["SwapBytes"] = swap if swap < 0 else max(0, swap - (limits.memory_bytes or 0))
    if limits.memory_swappiness is not None:
        found["MemorySwappiness"] = limits.memory_swappiness
    return found


def _restart(spec: ServiceSpec, _: ProjectNames) -> Json:
    policy = spec.task.restart
    found: Json = {"Condition": _CONDITIONS[policy.condition], "Delay": nanos(policy.delay_s)}
    if policy.attempts_max is not None:
        found["MaxAttempts"] = policy.attempts_max
    return found | {"Window": nanos(policy.window_s)}


def _placement(spec: ServiceSpec, names: ProjectNames) -> Json:
    placement = spec.placement
    signs = {ConstraintOp.EQUAL: "==", ConstraintOp.NOT_EQUAL: "!="}
    # Programs look for the text that they or a file wrote. Files have spaces in it, commands none.
    space = "" if names.project == NO_STACK else " "
    platforms = (each.split("/") for each in placement.platforms)
    return _set(
        {
            "Constraints": [
                f"{each.key}{space}{signs[each.op]}{space}{each.value}"
                for each in placement.constraints
            ],
            "Preferences": [
                {"Spread": {"SpreadDescriptor": each}} for each in placement.spread_over
            ],
            "MaxReplicas": placement.replicas_per_node_max,
            "Platforms": [
                {"OS": each[0], "Architecture": each[1]} for each in platforms if len(each) > 1
            ],
        }
    )


def _networks(spec: ServiceSpec, names: ProjectNames) -> list[Json]:
    if spec.task.network_mode in (NetworkMode.HOST, NetworkMode.NONE):
        return [{"Target": spec.task.network_mode.name.lower()}]
    own = () if names.project == NO_STACK else (spec.name,)  # `docker stack deploy` adds it
    return [
        _set(
            {
                "Target": object_id("network", names.network(each.network)),
                "Aliases": [*each.aliases, *own],
                "DriverOpts": dict(each.driver_opts),
            }
        )
        for each in spec.task.networks
    ]


def _log_driver(spec: ServiceSpec, _: ProjectNames) -> Json:
    logging = spec.task.container.logging
    return _set({"Name": logging.driver, "Options": dict(logging.options)})


def _mode(spec: ServiceSpec, _: ProjectNames) -> Json:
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


def _policy(spec: ServiceSpec, policy: UpdatePolicy) -> Json | None:
    if spec.mode.kind in JOB_KINDS:
        return None  # Swarm refuses one
    return {
        "Parallelism": policy.parallelism,
        "Delay": nanos(policy.delay_s),
        "FailureAction": policy.failure_action.name.lower(),
        "Monitor": nanos(policy.monitor_s),
        "MaxFailureRatio": policy.failure_ratio_max,
        "Order": policy.order.name.lower().replace("_", "-"),
    }


def endpoint_ports(ports: Iterable[PublishedPort]) -> list[Json]:
    """Return published ports; one that is open on several addresses is one, since none is told."""
    found: list[Json] = []
    for port in ports:
        told = _set(
            {
                "Name": port.name,
                "Protocol": port.protocol.name.lower(),
                "TargetPort": port.target,
                "PublishedPort": port.published,
                "PublishMode": port.mode.name.lower(),
            }
        )
        if told not in found:
            found.append(told)
    return found


def _endpoint(spec: ServiceSpec, _: ProjectNames) -> Json:
    return _set({"Mode": spec.endpoint_mode.name.lower(), "Ports": endpoint_ports(spec.ports)})


def _of_container(name: str) -> _Reader:
    return lambda spec, names: CONTAINER[name](spec.task.container, names)


SERVICE: Final[Mapping[str, _Reader]] = {
    "Name": lambda spec, names: service_name(names.project, spec.name),
    "Labels": _labels,
    **{f"TaskTemplate.ContainerSpec.{name}": _of_container(name) for name in CONTAINER},
    "TaskTemplate.Resources": _resources,
    "TaskTemplate.RestartPolicy": _restart,
    "TaskTemplate.Placement": _placement,
    "TaskTemplate.Networks": _networks,
    "TaskTemplate.LogDriver": _log_driver,
    "TaskTemplate.ForceUpdate": lambda spec, _: spec.task.force,
    "TaskTemplate.Runtime": lambda _, __: "container",
    "Mode": _mode,
    "UpdateConfig": lambda spec, _: _policy(spec, spec.update),
    "RollbackConfig": lambda spec, _: _policy(spec, spec.rollback),
    "EndpointSpec": _endpoint,
}
"""Each field that dray has as well, by its path in the API, and what it is."""

_ALWAYS: Final = frozenset({"Labels", "TaskTemplate.ForceUpdate"})  # programs take them for there


def service_spec(spec: ServiceSpec, names: ProjectNames, *, with_defaults: bool = False) -> Json:
    """Return a service as it was asked for; one of a stack is always told `with_defaults`."""
    found: Json = {}
    for path, read in SERVICE.items():
        value = read(spec, names)
        if value or path in _ALWAYS:
            *folders, last = path.split(".")
            place = found
            for folder in folders:
                place = place.setdefault(folder, {})
            place[last] = value
    if names.project != NO_STACK:
        return found
    return as_sent(found, found["Labels"].pop(SPELLING_LABEL, ""), with_defaults=with_defaults)


def _set(values: Mapping[str, Any]) -> Json:
    """Return the values that say something."""
    return {key: value for key, value in values.items() if value}
