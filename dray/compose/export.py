"""Converts a stored project back into a Compose config, for `dray config --deployed`.

Loading the result gives the same project, except for the contents of secrets and configs, which
are never exported. Values that equal their defaults are omitted. A model field whose name is also
its Compose key needs no code here.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeAlias

from dray.cluster.port_ranges import expand_ports
from dray.cluster.simple_keys import SIMPLE_KEYS
from dray.model import (
    GLOBAL_KINDS,
    GPU_MILLIS_WHOLE,
    JOB_KINDS,
    Affinity,
    BackupPolicy,
    BindOptions,
    BlkioLimits,
    ConfigSpec,
    ConstraintOp,
    ContainerSpec,
    Dependency,
    DependencyCondition,
    EndpointMode,
    EnvVar,
    FileMount,
    Healthcheck,
    HealthcheckKind,
    ImageOptions,
    Mount,
    MountKind,
    NetworkMode,
    NetworkSpec,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    PullPolicy,
    ResourceLimits,
    RestartCondition,
    RestartPolicy,
    SecretSpec,
    ServiceExtensions,
    ServiceModeKind,
    ServiceSpec,
    TaskTemplate,
    UpdatePolicy,
    VolumeSpec,
)
from dray.units import format_bytes, format_cpus, format_duration
from dray.utils.secret_text import HIDDEN
from dray.views.text import format_ports

_Config: TypeAlias = dict[str, Any]

HIDDEN_VALUE_PLACEHOLDER: Final = "${HIDDEN:?print it with --show-values}"
"""Stands for a hidden value. As a required variable, it makes `dray up` refuse the file."""

_DEPENDS_ON_CONDITION_NAMES: Final = {
    DependencyCondition.STARTED: "service_started",
    DependencyCondition.HEALTHY: "service_healthy",
    DependencyCondition.COMPLETED: "service_completed_successfully",
}
_HEALTHCHECK_TEST_PREFIXES: Final = {
    HealthcheckKind.INHERIT: (),
    HealthcheckKind.DISABLED: ("NONE",),
    HealthcheckKind.EXEC: ("CMD",),
    HealthcheckKind.SHELL: ("CMD-SHELL",),
}
_UNIT_SUFFIXES: Final = ("_s", "_us", "_bytes")
# By model field: its Compose key, unless that is the name without a unit suffix.
_COMPOSE_KEYS_BY_FIELD: Final = {
    **{key.field.rpartition(".")[2]: name for name, key in SIMPLE_KEYS.items()},
    "attempts_max": "max_attempts",
    "body_bytes_max": "body_max",
    "connections_target": "connections",
    "cpu_millis": "cpus",
    "cpu_percent_target": "cpu_percent",
    "failure_ratio_max": "max_failure_ratio",
    "gateway_priority": "gw_priority",
    "is_consistent": "consistent",
    "kind": "type",
    "memory_percent_target": "memory_percent",
    "replicas_max": "max",
    "replicas_min": "min",
    "replication_interval_s": "every",
    "requests_target": "requests",
    "stop_grace_s": "stop_grace_period",
    "volume_loss_max_s": "volume_loss",
}


def export_project(project: ProjectSpec) -> _Config:
    """Return a project as a Compose config in long syntax; dollar signs are not escaped."""
    project = _restore_local_paths(project)
    services = {service.name: _export_service(service) for service in project.services}
    sections = {
        "networks": {network.key: _export_network(network) for network in project.networks},
        "volumes": {
            volume.key: _export_volume(volume) for volume in project.volumes if not volume.local
        },
        "configs": _export_configs_or_secrets(project.configs),
        "secrets": _export_configs_or_secrets(project.secrets),
    }
    extensions = _export_fields(project, "name", "services", "backups", *sections)
    for policy in project.backups:
        _add_backup(policy, services, sections["volumes"])
    sections["x-dray"] = extensions
    return {"name": project.name, "services": services, **_drop_empty(sections)}


def _restore_local_paths(project: ProjectSpec) -> ProjectSpec:
    """Return a project with bind mounts in place of the volumes and trees of local paths."""
    is_file = {volume.key: volume.local.is_file for volume in project.volumes if volume.local}

    def restore(mount: Mount) -> Mount:
        if (directory := mount.server_directory) is not None:
            bind = mount.bind or BindOptions()
            return Mount(MountKind.BIND, directory.key, mount.target, True, bind=bind)
        if mount.kind is MountKind.TMPFS and mount.files_digest:
            return Mount(MountKind.BIND, "", mount.target, True)  # `dray up` asks for its source
        if mount.kind is not MountKind.VOLUME or mount.source not in is_file:
            return mount
        part = mount.volume.subpath if mount.volume and not is_file[mount.source] else ""
        source = f"{mount.source.rstrip('/')}/{part}" if part else mount.source
        bind = mount.bind or BindOptions()
        return Mount(MountKind.BIND, source, mount.target, mount.read_only, bind=bind)

    services = []
    for service in project.services:
        container = service.task.container
        container = dataclasses.replace(container, mounts=tuple(map(restore, container.mounts)))
        task = dataclasses.replace(service.task, container=container)
        services.append(dataclasses.replace(service, task=task))
    return dataclasses.replace(project, services=tuple(services))


def mark_hidden_values(config: _Config | list[Any]) -> int:
    """Replace hidden values in place, so that the file cannot be deployed; return how many."""
    count = 0
    for key, value in config.items() if isinstance(config, dict) else enumerate(config):
        if isinstance(value, dict | list):
            count += mark_hidden_values(value)
        elif value == HIDDEN:
            config[key] = HIDDEN_VALUE_PLACEHOLDER  # type: ignore[index]
            count += 1
    return count


# --- values ---


def _export_fields(model: Any, *excluded: str) -> _Config:
    """Return the fields of a dataclass that differ from their defaults, by Compose key."""
    return {
        _compose_key(field.name): _export_value(value, field.name)
        for field in dataclasses.fields(model)
        if field.name not in excluded and (value := getattr(model, field.name)) != field.default
    }


def _compose_key(field: str) -> str:
    return _COMPOSE_KEYS_BY_FIELD.get(field) or (
        field.rpartition("_")[0] if field.endswith(_UNIT_SUFFIXES) else field
    )


def _export_value(value: Any, field: str = "") -> Any:
    """Return a value in Compose's syntax; the name of its field gives the unit of a number."""
    match value:
        case enum.Enum():
            return value.name.lower()
        case (EnvVar(), *_):
            return {variable.name: variable.value for variable in value}
        case (tuple(), *_):
            return dict(value)
        case tuple():
            return [_export_value(item) for item in value]
        case FileMount():
            mode = {} if value.mode == 0o444 else {"mode": f"{value.mode:04o}"}
            return _export_fields(value) | mode
        case int() | float() if value >= 0:
            return _format_quantity(value, field)
        case _:
            return _export_fields(value) if dataclasses.is_dataclass(value) else value


def _format_quantity(number: float, field: str) -> float | str:
    if field == "cpu_millis":
        return format_cpus(int(number))
    if "_bytes" in field:
        return format_bytes(int(number))
    return format_duration(number) if field.endswith("_s") else number


def _drop_empty(values: Mapping[str, Any]) -> _Config:
    return {key: value for key, value in values.items() if value not in (None, "", [], {})}


def _hyphenate_enum_values(values: _Config, *keys: str) -> _Config:
    """Spell these enum values as `deploy` does: "start-first"."""
    return values | {key: values[key].replace("_", "-") for key in keys if key in values}


# --- top-level sections ---


def _export_resource(
    entry: NetworkSpec | VolumeSpec | ConfigSpec | SecretSpec, *excluded: str
) -> _Config:
    extensions = {"x-dray": {"shared_with": list(entry.shared_with)}} if entry.shared_with else {}
    return _export_fields(entry, "key", "shared_with", *excluded) | extensions


def _export_volume(volume: VolumeSpec) -> _Config:
    exported = _export_resource(volume)
    if exported.pop("has_explicit_single_copy", False):
        exported.setdefault("copies", 1)
    if exported.pop("has_explicit_interval", False):
        exported.setdefault("every", "15s")
    for key in ("copies", "every"):
        if key in exported:
            exported.setdefault("x-dray", {})[key] = exported.pop(key)
    return exported


def _add_backup(policy: BackupPolicy, services: _Config, volumes: _Config) -> None:
    """Add a policy to its exported volume, or to each bind mount of its path."""
    owners = [volumes[policy.volume]] if policy.volume in volumes else []
    owners += [
        mount
        for service in services.values()
        for mount in service.get("volumes", ())
        if mount["type"] == "bind" and mount.get("source") == policy.volume
    ]
    for owner in owners:
        backup = {"to": policy.target} | _export_fields(policy, "volume", "target", "keep_tiers")
        if tiers := policy.keep_tiers:
            backup["keep"] = tiers.last if tiers.is_count else _export_fields(tiers)
        owner.setdefault("x-dray", {})["backup"] = False if policy.is_opt_out else backup


def _export_network(network: NetworkSpec) -> _Config:
    ipam = _drop_empty({"driver": network.ipam_driver, "config": _export_value(network.ipam_pools)})
    return _export_resource(network, "ipam_driver", "ipam_pools") | _drop_empty({"ipam": ipam})


def _export_configs_or_secrets(entries: Iterable[ConfigSpec | SecretSpec]) -> _Config:
    return {entry.key: _export_resource(entry, "content", "stored_key") for entry in entries}


# --- services ---


def _export_service(service: ServiceSpec) -> _Config:
    task, replicas = service.task, service.mode.replicas
    # What the cluster stores, but no Compose key sets.
    deployed = {
        "image_digest": service.image_pin.digest if service.image_pin else None,
        "max_concurrent": service.mode.parallel_max or None,
        "platforms": list(service.placement.platforms),
    }
    return _export_container(task.container) | _drop_empty(
        {
            **_export_networking(task),
            "ports": [entry for port in service.ports for entry in _export_ports(port)],
            "depends_on": {
                dependency.service: _export_dependency(dependency)
                for dependency in service.depends_on
            },
            "scale": replicas if _lacks_restart_policy(service) and replicas != 1 else None,
            "deploy": _export_deploy(service),
            "x-dray": _export_extensions(service.dray) | _export_task_extensions(task),
            "x-deployed": _drop_empty(deployed),
        }
    )


def _export_container(container: ContainerSpec) -> _Config:
    nested = ("image", "mounts", "healthcheck", "extra_hosts", "security", "limits")
    # Only the short syntax has raw tmpfs options.
    tmpfs = {mount.target: mount.tmpfs.options for mount in container.mounts if mount.tmpfs}
    converted = {
        "volumes": [
            _export_mount(mount) for mount in container.mounts if not tmpfs.get(mount.target)
        ],
        "tmpfs": [f"{target}:{','.join(options)}" for target, options in tmpfs.items() if options],
        "healthcheck": container.healthcheck and _export_healthcheck(container.healthcheck),
        "extra_hosts": [f"{name}={address}" for name, address in container.extra_hosts],
    }
    return {
        **_export_image(container.image),
        **_export_fields(container, *nested, "placeholders", "engine_socket", "read_metrics"),
        **_drop_empty(converted),
        **_export_fields(container.security),
        **_export_limits(container.limits),
    }


def _export_image(image: ImageOptions) -> _Config:
    exported = {"image": image.reference}
    exported |= _export_fields(image, "reference", "pull_refresh_after_s")
    if image.pull_policy is PullPolicy.REFRESH:
        exported["pull_policy"] = f"every_{int(image.pull_refresh_after_s)}s"
    return exported


def _export_mount(mount: Mount) -> _Config:
    exported = _export_fields(mount, "image_subpath", "files_digest", "server_directory")
    if mount.image_subpath:
        exported["image"] = {"subpath": mount.image_subpath}
    if mount.bind and mount.kind is MountKind.BIND:  # the long syntax has another default
        exported["bind"]["create_host_path"] = mount.bind.create_host_path
    return _drop_empty(exported)


def _export_healthcheck(check: Healthcheck) -> _Config:
    test = [*_HEALTHCHECK_TEST_PREFIXES[check.kind], *check.command]
    return _drop_empty({"test": test}) | _export_fields(check, "kind", "command")


def _export_limits(limits: ResourceLimits) -> _Config:
    """Return the limits that Compose has outside `deploy`."""
    converted = {
        "blkio_config": limits.blkio and _export_blkio(limits.blkio),
        "ulimits": {ulimit.name: _export_fields(ulimit, "name") for ulimit in limits.ulimits},
    }
    in_deploy = ("cpu_millis", "memory_bytes", "pids")
    return _export_fields(limits, *in_deploy, "blkio", "ulimits") | _drop_empty(converted)


def _export_blkio(blkio: BlkioLimits) -> _Config:
    rates = _export_fields(blkio, "weight", "weight_device")
    weights = [{"path": device.path, "weight": device.rate} for device in blkio.weight_device]
    return _drop_empty({"weight": blkio.weight or None, "weight_device": weights}) | {
        f"device_{key}": devices for key, devices in rates.items()
    }


def _export_networking(task: TaskTemplate) -> _Config:
    mode = f"{task.network_mode.name.lower()}:{task.network_mode_target}".removesuffix(":")
    return {
        "container_name": task.container_name,
        "network_mode": None if task.network_mode is NetworkMode.CLUSTER else mode,
        "networks": {
            attachment.network: _export_fields(attachment, "network") or None
            for attachment in task.networks
        },
        "links": [f"{link.service}:{link.alias}" for link in task.links],
        "expose": list(task.expose),
    }


def _export_ports(port: PublishedPort) -> list[_Config | str]:
    """Return a range in the short syntax, if that can express it; otherwise each port."""
    if not port.target_end or port.mode is PublishMode.HOST or port.name or port.app_protocol:
        return [_export_port(single) for single in expand_ports([port])]
    return [format_ports([port]).replace("->", ":")]


def _export_port(port: PublishedPort) -> _Config:
    exported = _export_fields(port, "published_end", "takes_over")
    if port.published:
        end = f"-{port.published_end}" if port.published_end else ""
        exported["published"] = f"{port.published}{end}"
    return exported


def _export_dependency(dependency: Dependency) -> _Config:
    return _export_fields(dependency, "service") | {
        "condition": _DEPENDS_ON_CONDITION_NAMES[dependency.condition]
    }


def _export_deploy(service: ServiceSpec) -> _Config:
    mode, placement, restart = service.mode, service.placement, service.task.restart
    constraints = [
        f"{rule.key} {'==' if rule.op is ConstraintOp.EQUAL else '!='} {rule.value}"
        for rule in placement.constraints
    ]
    # Always written: its default depends on the mode.
    condition = {"condition": _export_value(restart.condition)}
    may_roll_back = service.update.prefers_rollback or service.mode.kind in JOB_KINDS
    pause = {} if may_roll_back else {"failure_action": "pause"}
    deploy = {
        "mode": _export_value(mode.kind),
        "replicas": None if mode.kind in GLOBAL_KINDS else mode.replicas,
        "endpoint_mode": None if service.endpoint_mode is EndpointMode.VIP else "dnsrr",
        "labels": dict(service.labels),
        "placement": _drop_empty(
            {
                "constraints": constraints,
                "preferences": [{"spread": attribute} for attribute in placement.spread_over],
                "max_replicas_per_node": placement.replicas_per_node_max or None,
            }
        ),
        "resources": _export_resources(service.task),
        "restart_policy": _hyphenate_enum_values(condition | _export_fields(restart), "condition"),
        "update_config": pause | _export_update_policy(service.update),
        "rollback_config": _export_update_policy(service.rollback),
    }
    if _lacks_restart_policy(service):  # each of these keys would give it one
        deploy |= dict.fromkeys(("mode", "replicas", "restart_policy"))
    return _hyphenate_enum_values(_drop_empty(deploy), "mode")


def _lacks_restart_policy(service: ServiceSpec) -> bool:
    is_replicated = service.mode.kind is ServiceModeKind.REPLICATED
    return is_replicated and service.task.restart == RestartPolicy(RestartCondition.NONE)


def _export_update_policy(policy: UpdatePolicy) -> _Config:
    flags = ("prefers_rollback", "has_default_order", "has_default_monitor")
    exported = _export_fields(policy, *flags)
    if not policy.has_default_order:
        exported["order"] = _export_value(policy.order)
    if not policy.has_default_monitor:
        exported["monitor"] = _export_value(policy.monitor_s, "monitor_s")
    return _hyphenate_enum_values(exported, "order")


def _export_resources(task: TaskTemplate) -> _Config:
    limits = _export_fields(task.container.limits)
    reserved = _export_fields(task.reservations, "disk_bytes", "pids", "gpu", "generic")
    reserved["generic_resources"] = [
        {"discrete_resource_spec": {"kind": resource.kind, "value": resource.quantity}}
        for resource in task.reservations.generic
    ]
    return _drop_empty(
        {
            "limits": _drop_empty({key: limits.get(key) for key in ("cpus", "memory", "pids")}),
            "reservations": _drop_empty(reserved),
        }
    )


# --- x-dray ---


def _export_extensions(extensions: ServiceExtensions) -> _Config:
    exported = _export_fields(extensions, "affinities", "run", "has_swarm_defaults", "member_set")
    if exported.pop("skips_port_check", False):
        exported["wait_for_ports"] = False
    if exported.pop("has_explicit_wait", False):
        exported.setdefault("volume_loss", "wait")
    if "preempt" in exported:  # needs an explicit priority
        exported["priority"] = extensions.priority
    for key, is_anti in (("affinity", False), ("anti_affinity", True)):
        rules = [rule for rule in extensions.affinities if rule.anti is is_anti]
        exported[key] = [_export_affinity(rule) for rule in rules]
    exported["schedule"] = _drop_empty(
        {
            "cron": extensions.schedule,
            "timezone": exported.pop("schedule_timezone", None),
            "overlap": exported.pop("overlap", None),
            "missed": exported.pop("missed", None),
        }
    )
    if extensions.canary is not None and extensions.canary.is_blue_green:
        exported |= {"canary": None, "blue_green": True}
    exported = _drop_empty(exported)
    if options := extensions.member_set:
        keys = _drop_empty({"name": options.name, "primary": list(options.primary_command)})
        exported["set"] = not options.is_denied and (keys or True)
    return exported


def _export_affinity(rule: Affinity) -> _Config:
    target = {_export_value(rule.target): f"{rule.key}={rule.value}" if rule.value else rule.key}
    return target | _export_fields(rule, "target", "key", "value", "anti")


def _export_task_extensions(task: TaskTemplate) -> _Config:
    """Return the keys of `x-dray` that the model keeps in the task template."""
    exported: _Config = {}
    if task.reservations.disk_bytes:
        exported["disk"] = format_bytes(task.reservations.disk_bytes)
    if (gpu := task.reservations.gpu) is not None:
        exported["gpu"] = {"count": gpu.count} | _export_fields(gpu, "millis_per_gpu")
        if gpu.millis_per_gpu != GPU_MILLIS_WHOLE:
            exported["gpu"]["fraction"] = gpu.millis_per_gpu / GPU_MILLIS_WHOLE
    if task.container.engine_socket:
        exported["docker_socket"] = "engine"
    if task.container.read_metrics:
        exported["read_metrics"] = True
    return exported
