"""Converts a service's container to the Docker API's `ContainerSpec`, field by field."""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

from dray.docker_api.core.names import ProjectResources, add_stack_label
from dray.docker_api.core.values import Json, derive_object_id, to_nanoseconds
from dray.model import (
    ContainerSpec,
    FileMount,
    Healthcheck,
    HealthcheckKind,
    Mount,
    MountKind,
    Security,
)

_SECRETS_DIRECTORY: Final = "/run/secrets/"
_BIND_OPTION_BY_RECURSIVE_MODE: Final = {
    "disabled": "NonRecursive",
    "writable": "ReadOnlyNonRecursive",
    "readonly": "ReadOnlyForceRecursive",
}
_FieldGetter: TypeAlias = Callable[[ContainerSpec, ProjectResources], Any]


def _environment_to_json(container: ContainerSpec, _: ProjectResources) -> list[str]:
    return [
        variable.name if variable.value is None else f"{variable.name}={variable.value}"
        for variable in container.environment
    ]


def _mounts_to_json(container: ContainerSpec, names: ProjectResources) -> list[Json]:
    return [_mount_to_json(mount, names) for mount in container.mounts]


def _mount_to_json(mount: Mount, names: ProjectResources) -> Json:
    fields: Json = {"Type": mount.kind.name.lower(), "Target": mount.target}
    if mount.source:
        is_volume = mount.kind in (MountKind.VOLUME, MountKind.CLUSTER)
        fields["Source"] = names.get_volume_name(mount.source) if is_volume else mount.source
    if mount.read_only:
        fields["ReadOnly"] = True
    if mount.consistency:
        fields["Consistency"] = mount.consistency
    options = {
        "BindOptions": _bind_options_to_json(mount),
        "VolumeOptions": _volume_options_to_json(mount, names),
        "TmpfsOptions": _tmpfs_options_to_json(mount),
        "ImageOptions": _drop_empty({"Subpath": mount.image_subpath}),
    }
    return fields | _drop_empty(options)


def _bind_options_to_json(mount: Mount) -> Json:
    if mount.kind is not MountKind.BIND or mount.bind is None:
        return {}
    options: Json = {
        "Propagation": mount.bind.propagation,
        "CreateMountpoint": mount.bind.create_host_path,
    }
    if name := _BIND_OPTION_BY_RECURSIVE_MODE.get(mount.bind.recursive):
        options[name] = True
    return _drop_empty(options)


def _volume_options_to_json(mount: Mount, names: ProjectResources) -> Json:
    if mount.kind is not MountKind.VOLUME:
        return {}
    volume = names.volumes.get(mount.source)
    fields: Json = {}
    if mount.volume is not None:
        fields = {"NoCopy": mount.volume.nocopy, "Subpath": mount.volume.subpath}
        fields["Labels"] = dict(mount.volume.labels)
    if volume is not None and not volume.external:
        fields["Labels"] = add_stack_label(names.project, volume.labels)
        options = dict(volume.driver_opts)
        fields["DriverConfig"] = _drop_empty({"Name": volume.driver, "Options": options})
    return _drop_empty(fields)


def _tmpfs_options_to_json(mount: Mount) -> Json:
    if mount.tmpfs is None:
        return {}
    options = [option.split("=", 1) for option in mount.tmpfs.options]
    return _drop_empty(
        {"SizeBytes": mount.tmpfs.size_bytes, "Mode": mount.tmpfs.mode, "Options": options}
    )


def _healthcheck_to_json(container: ContainerSpec, _: ProjectResources) -> Json | None:
    check = container.healthcheck
    if check is None:
        return None
    return _drop_empty(
        {
            "Test": _healthcheck_test_to_json(check),
            "Interval": to_nanoseconds(check.interval_s or 0),
            "Timeout": to_nanoseconds(check.timeout_s or 0),
            "StartPeriod": to_nanoseconds(check.start_period_s or 0),
            "StartInterval": to_nanoseconds(check.start_interval_s or 0),
            "Retries": check.retries,
        }
    )


def _healthcheck_test_to_json(check: Healthcheck) -> list[str]:
    match check.kind:
        case HealthcheckKind.INHERIT:
            return []
        case HealthcheckKind.DISABLED:
            return ["NONE"]
        case HealthcheckKind.EXEC:
            return ["CMD", *check.command]
        case HealthcheckKind.SHELL:
            return ["CMD-SHELL", *check.command]


def _dns_config_to_json(container: ContainerSpec, _: ProjectResources) -> Json:
    return _drop_empty(
        {
            "Nameservers": list(container.dns),
            "Search": list(container.dns_search),
            "Options": list(container.dns_opt),
        }
    )


def _file_mount_to_json(mount: FileMount, name: str) -> Json:
    return {
        "Name": name,
        "UID": mount.uid or "0",
        "GID": mount.gid or "0",
        "Mode": stat.S_IMODE(mount.mode),
    }


def format_secret_target(path: str) -> str:
    """Return where a secret is mounted as the API says it: below /run/secrets, or absolute."""
    relative = path.removeprefix(_SECRETS_DIRECTORY)
    return path if "/" in relative else relative


def format_config_target(path: str, *names: str) -> str:
    """Return where a config is mounted as the API says it: by its own name, or absolute."""
    relative = path.removeprefix("/")
    return relative if relative in names else path


def _secrets_to_json(container: ContainerSpec, names: ProjectResources) -> list[Json]:
    return [
        {
            "File": _file_mount_to_json(secret, format_secret_target(secret.target)),
            "SecretID": derive_object_id("secret", names.get_secret_name(secret.source)),
            "SecretName": names.get_secret_name(secret.source),
        }
        for secret in container.secrets
    ]


def _configs_to_json(container: ContainerSpec, names: ProjectResources) -> list[Json]:
    return [
        {
            "File": _file_mount_to_json(
                config,
                format_config_target(
                    config.target, config.source, names.get_config_name(config.source)
                ),
            ),
            "ConfigID": derive_object_id("config", names.get_config_name(config.source)),
            "ConfigName": names.get_config_name(config.source),
        }
        for config in container.configs
    ]


def _privileges_to_json(container: ContainerSpec, _: ProjectResources) -> Json:
    options = _parse_security_options(container.security)
    privileges: Json = {
        "CredentialSpec": None,
        "SELinuxContext": _selinux_context_to_json(options.get("label", [])),
        "NoNewPrivileges": any(
            value in ("", "true") for value in options.get("no-new-privileges", [])
        ),
    }
    if "unconfined" in options.get("seccomp", []):
        privileges["Seccomp"] = {"Mode": "unconfined"}
    if "unconfined" in options.get("apparmor", []):
        privileges["AppArmor"] = {"Mode": "disabled"}
    return privileges


def _parse_security_options(security: Security) -> dict[str, list[str]]:
    """Return the values of each option; older ones are written with a colon."""
    options: dict[str, list[str]] = {}
    for option in security.security_opt:
        separator = "=" if "=" in option else ":"
        name, _, value = option.partition(separator)
        options.setdefault(name, []).append(value)
    return options


def _selinux_context_to_json(labels: list[str]) -> Json | None:
    if not labels:
        return None
    context: Json = {"Disable": "disable" in labels}
    for name in ("User", "Role", "Type", "Level"):
        matches = (label for label in labels if label.startswith(f"{name.lower()}:"))
        context[name] = next(matches, ":").partition(":")[2]
    return context


def normalize_capability(name: str) -> str:
    """Return a capability as the API writes it: CAP_NET_ADMIN."""
    name = name.upper()
    return name if name == "ALL" or name.startswith("CAP_") else f"CAP_{name}"


def normalize_capabilities(names: Iterable[str]) -> list[str]:
    """Return capabilities as the API writes them."""
    return sorted(map(normalize_capability, names))


CONTAINER_FIELD_GETTERS: Final[Mapping[str, _FieldGetter]] = {
    "Image": lambda spec, _: spec.image.reference,
    "Labels": lambda spec, names: add_stack_label(names.project, spec.labels),
    "Command": lambda spec, _: list(spec.entrypoint or ()),
    "Args": lambda spec, _: list(spec.command or ()),
    "Hostname": lambda spec, _: spec.hostname,
    "Env": _environment_to_json,
    "Dir": lambda spec, _: spec.working_dir,
    "User": lambda spec, _: spec.user,
    "Groups": lambda spec, _: list(spec.group_add),
    "Privileges": _privileges_to_json,
    "Init": lambda spec, _: spec.init,
    "StopSignal": lambda spec, _: spec.stop_signal,
    "TTY": lambda spec, _: spec.tty,
    "OpenStdin": lambda spec, _: spec.stdin_open,
    "ReadOnly": lambda spec, _: spec.security.read_only,
    "Mounts": _mounts_to_json,
    "StopGracePeriod": lambda spec, _: to_nanoseconds(spec.stop_grace_s),
    "Healthcheck": _healthcheck_to_json,
    "Hosts": lambda spec, _: [f"{address} {name}" for name, address in spec.extra_hosts],
    "DNSConfig": _dns_config_to_json,
    "Secrets": _secrets_to_json,
    "Configs": _configs_to_json,
    "Isolation": lambda spec, _: spec.isolation or "default",
    "Sysctls": lambda spec, _: dict(spec.security.sysctls),
    "CapabilityAdd": lambda spec, _: normalize_capabilities(spec.security.cap_add),
    "CapabilityDrop": lambda spec, _: normalize_capabilities(spec.security.cap_drop),
    "Ulimits": lambda spec, _: [
        {"Name": ulimit.name, "Soft": ulimit.soft, "Hard": ulimit.hard}
        for ulimit in spec.limits.ulimits
    ],
    "OomScoreAdj": lambda spec, _: spec.limits.oom_score_adj,
}
"""The getter for each `ContainerSpec` field that dray supports."""


def _drop_empty(values: Mapping[str, Any]) -> Json:
    """Drop empty and zero values."""
    return {key: value for key, value in values.items() if value}
