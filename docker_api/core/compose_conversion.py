"""Converts a Docker API `ServiceSpec` into a Compose file with one service.

The Compose loader then validates it by the same rules as any other service.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from dray.cluster.directories import is_directory_key
from dray.docker_api.core.names import ProjectResources, get_user_labels
from dray.docker_api.core.values import (
    CaseInsensitiveFields,
    Json,
    get_integer,
    get_object,
    get_objects,
    get_string,
    get_strings,
)
from dray.errors import InvalidRequest, NotFound

_NANOS_PER_CPU: Final = 1_000_000_000
_QUOTED_INPUT_LENGTH_MAX: Final = 100
_RECURSIVE_MODE_BY_BIND_OPTION: Final = {
    "NonRecursive": "disabled",
    "ReadOnlyNonRecursive": "writable",
    "ReadOnlyForceRecursive": "readonly",
}
_JOB_MODES: Final = ("ReplicatedJob", "GlobalJob")
_PREDEFINED_NETWORKS: Final = frozenset({"host", "none"})
ResourceNamesBySection: TypeAlias = Mapping[str, Mapping[str, str]]
"""Full names of what the cluster has, by id and by name, for "networks", "configs", "secrets"."""


@dataclass(slots=True)
class ComposeFileBuilder:
    """Builds the Compose file for one service.

    Attributes:
        project_names: The resources of the service's project.
        cluster_resource_names: The resources of the whole cluster.
        top_level_sections: The file's other top-level sections, filled as the service refers to
            them.
    """

    project_names: ProjectResources
    cluster_resource_names: ResourceNamesBySection
    top_level_sections: dict[str, dict[str, Json]] = field(default_factory=dict)

    def build_file(self, service: str, spec: Json) -> Json:
        """Return the file.

        Args:
            spec: The API's `ServiceSpec`.

        Raises:
            InvalidRequest: Something in it has a different type than the API specifies.
            NotFound: It uses a network, config or secret that does not exist.
        """
        task = get_object(spec, "TaskTemplate")
        if (runtime := get_string(task, "Runtime")) not in ("", "container"):
            raise InvalidRequest(
                f"services of type {runtime[:_QUOTED_INPUT_LENGTH_MAX]!r} are not supported"
            )
        container = get_object(task, "ContainerSpec")
        definition = _drop_empty(
            {
                **_convert_container_spec(container),
                "volumes": [
                    self._convert_mount(mount) for mount in get_objects(container, "Mounts")
                ],
                "secrets": [
                    self._convert_file_reference("secrets", secret)
                    for secret in get_objects(container, "Secrets")
                ],
                "configs": [
                    self._convert_file_reference("configs", config)
                    for config in get_objects(container, "Configs")
                ],
                "logging": _convert_log_driver(get_object(task, "LogDriver")),
                "ports": [
                    _convert_port(port)
                    for port in get_objects(get_object(spec, "EndpointSpec"), "Ports")
                ],
                "deploy": _build_deploy_section(spec, task),
                **self._convert_networks(service, spec, task),
                **_convert_swap_limits(get_object(task, "Resources")),
            }
        )
        return {
            "name": self.project_names.project,
            "services": {service: definition},
            **self.top_level_sections,
        }

    def _convert_networks(self, service: str, spec: Json, task: Json) -> Json:
        # Before API 1.44 they may be at the top level of the spec.
        attachments = get_objects(task, "Networks") or get_objects(spec, "Networks")
        targets = [str(attachment.get("Target", "")) for attachment in attachments]
        if len(targets) == 1 and targets[0] in _PREDEFINED_NETWORKS:
            return {"network_mode": targets[0]}
        default_aliases = {service, str(spec.get("Name", ""))}
        return {
            "networks": {
                self._declare_external("networks", target): _drop_empty(
                    {
                        "aliases": [
                            name
                            for name in get_strings(attachment, "Aliases")
                            if name not in default_aliases
                        ],
                        "driver_opts": get_object(attachment, "DriverOpts"),
                    }
                )
                for target, attachment in zip(targets, attachments, strict=True)
            }
        }

    def _declare_external(self, section: str, term: str) -> str:
        """Resolve an id or name, declare it as external in the file, and return its key."""
        name = self.cluster_resource_names[section].get(term)
        if name is None:
            raise NotFound(f"{section[:-1]} {term[:_QUOTED_INPUT_LENGTH_MAX]} not found")
        declared: Mapping[str, Any] = getattr(self.project_names, section)
        key = next((key for key, entry in declared.items() if entry.name == name), name)
        self.top_level_sections.setdefault(section, {})[key] = {"external": True, "name": name}
        return key

    def _convert_file_reference(self, section: str, reference: Json) -> Json:
        kind = section[:-1].capitalize()
        file = reference.get("File")
        if not isinstance(file, dict):
            raise InvalidRequest(f"a {kind.lower()} that is not a file is not supported")
        reference_id, name = (
            get_string(reference, f"{kind}ID"),
            get_string(reference, f"{kind}Name"),
        )
        return _drop_empty(
            {
                "source": self._declare_external(
                    section,
                    reference_id if reference_id in self.cluster_resource_names[section] else name,
                ),
                "target": file.get("Name"),
                "uid": _omit_root_id(file.get("UID")),
                "gid": _omit_root_id(file.get("GID")),
                "mode": file.get("Mode"),
            }
        )

    def _convert_mount(self, mount: Json) -> Json:
        kind, source = mount.get("Type"), str(mount.get("Source") or "")
        if kind == "volume" and source:
            source = self._declare_volume(source, get_object(mount, "VolumeOptions"))
        bind = get_object(mount, "BindOptions")
        volume, tmpfs = get_object(mount, "VolumeOptions"), get_object(mount, "TmpfsOptions")
        recursive = [
            word for name, word in _RECURSIVE_MODE_BY_BIND_OPTION.items() if bind.get(name)
        ]
        creates_path = bool(bind.get("CreateMountpoint"))
        options = {
            "bind": {
                **_drop_empty(
                    {"propagation": bind.get("Propagation"), "recursive": (recursive or [""])[0]}
                ),
                "create_host_path": creates_path,
            }
            if kind == "bind"
            else None,
            "volume": _drop_empty(
                {"nocopy": volume.get("NoCopy"), "subpath": volume.get("Subpath")}
            ),
            "tmpfs": _drop_empty(
                {"size": tmpfs.get("SizeBytes") or None, "mode": tmpfs.get("Mode") or None}
            ),
            "image": _drop_empty({"subpath": get_object(mount, "ImageOptions").get("Subpath")}),
        }
        return _drop_empty(
            {
                "type": kind,
                "source": source,
                "target": mount.get("Target"),
                "read_only": mount.get("ReadOnly"),
                "consistency": mount.get("Consistency"),
                **options,
            }
        )

    def _declare_volume(self, name: str, options: Json) -> str:
        """Declare a volume and return its key; Docker creates volumes that do not exist."""
        declared = self.project_names.volumes
        prefix = f"{self.project_names.project}_"
        key = next(
            (key for key, volume in declared.items() if volume.name == name),
            name.removeprefix(prefix),
        )
        if is_directory_key(key):  # no key of a file may have a slash
            key = name.partition("{{")[0]
        driver = get_object(options, "DriverConfig")
        self.top_level_sections.setdefault("volumes", {})[key] = _drop_empty(
            {
                "name": name,
                "driver": driver.get("Name"),
                "driver_opts": get_object(driver, "Options"),
                "labels": get_user_labels(options),
            }
        )
        return key


# --- the container ---


def _convert_container_spec(spec: Json) -> Json:
    limits = {
        str(ulimit.get("Name")): {"soft": ulimit.get("Soft", 0), "hard": ulimit.get("Hard", 0)}
        for ulimit in get_objects(spec, "Ulimits")
    }
    dns = get_object(spec, "DNSConfig")
    return {
        "image": spec.get("Image"),
        "entrypoint": get_strings(spec, "Command"),
        "command": get_strings(spec, "Args"),
        "hostname": spec.get("Hostname"),
        "environment": _convert_environment(get_strings(spec, "Env")),
        "working_dir": spec.get("Dir"),
        "user": spec.get("User"),
        "group_add": get_strings(spec, "Groups"),
        "labels": get_user_labels(spec),
        "init": spec.get("Init"),
        "stop_signal": spec.get("StopSignal"),
        "stop_grace_period": _convert_duration(spec, "StopGracePeriod"),
        "tty": spec.get("TTY"),
        "stdin_open": spec.get("OpenStdin"),
        "read_only": spec.get("ReadOnly"),
        "healthcheck": _convert_healthcheck(get_object(spec, "Healthcheck")),
        "extra_hosts": _convert_extra_hosts(get_strings(spec, "Hosts")),
        "dns": get_strings(dns, "Nameservers"),
        "dns_search": get_strings(dns, "Search"),
        "dns_opt": get_strings(dns, "Options"),
        "isolation": None if spec.get("Isolation") == "default" else spec.get("Isolation"),
        "sysctls": get_object(spec, "Sysctls"),
        "cap_add": [str(name).removeprefix("CAP_") for name in get_strings(spec, "CapabilityAdd")],
        "cap_drop": [
            str(name).removeprefix("CAP_") for name in get_strings(spec, "CapabilityDrop")
        ],
        "ulimits": limits,
        "oom_score_adj": spec.get("OomScoreAdj"),
        "security_opt": list(_convert_privileges(get_object(spec, "Privileges"))),
    }


def _convert_environment(variables: Iterable[str]) -> dict[str, str | None]:
    """Return variables by name; one without a value unsets the image's variable."""
    split = (str(variable).partition("=") for variable in variables)
    return {name: value if equals else None for name, equals, value in split}


def _convert_extra_hosts(lines: Iterable[str]) -> list[str]:
    """Return lines of /etc/hosts as `name=address`."""
    split = (str(line).split() for line in lines)
    return [f"{name}={address}" for address, *names in split for name in names]


def _convert_healthcheck(check: Json) -> Json:
    # 0 inherits.
    check = CaseInsensitiveFields((name, value) for name, value in check.items() if value != 0)
    return _drop_empty(
        {
            "test": get_strings(check, "Test"),
            "interval": _convert_duration(check, "Interval"),
            "timeout": _convert_duration(check, "Timeout"),
            "start_period": _convert_duration(check, "StartPeriod"),
            "start_interval": _convert_duration(check, "StartInterval"),
            "retries": check.get("Retries"),
        }
    )


def _convert_privileges(privileges: Json) -> Iterable[str]:
    if any(get_object(privileges, "CredentialSpec").values()):
        raise InvalidRequest("credential specs are for Windows, and not supported")
    if privileges.get("NoNewPrivileges"):
        yield "no-new-privileges:true"
    match get_object(privileges, "Seccomp").get("Mode"):
        case "unconfined":
            yield "seccomp=unconfined"
        case "custom":
            raise InvalidRequest("a seccomp profile within the request is not supported")
    if get_object(privileges, "AppArmor").get("Mode") == "disabled":
        yield "apparmor=unconfined"
    context = get_object(privileges, "SELinuxContext")
    if context.get("Disable"):
        yield "label=disable"
    for name in ("User", "Role", "Type", "Level"):
        if value := get_string(context, name):
            yield f"label={name.lower()}:{value}"


# --- the service ---


def _build_deploy_section(spec: Json, task: Json) -> Json:
    placement = get_object(task, "Placement")
    preferences = (
        get_object(preference, "Spread") for preference in get_objects(placement, "Preferences")
    )
    return _drop_empty(
        {
            **_convert_mode(get_object(spec, "Mode")),
            "labels": get_user_labels(spec),
            "endpoint_mode": get_object(spec, "EndpointSpec").get("Mode"),
            "placement": _drop_empty(
                {
                    "constraints": get_strings(placement, "Constraints"),
                    "preferences": [
                        {"spread": preference.get("SpreadDescriptor")}
                        for preference in preferences
                        if preference
                    ],
                    "max_replicas_per_node": placement.get("MaxReplicas"),
                }
            ),
            "resources": _convert_resources(get_object(task, "Resources")),
            "restart_policy": _convert_restart_policy(
                get_object(task, "RestartPolicy"), get_object(spec, "Mode")
            ),
            "update_config": {"failure_action": "pause"}  # Swarm's default, not dray's
            | _convert_update_config(get_object(spec, "UpdateConfig")),
            "rollback_config": _convert_update_config(get_object(spec, "RollbackConfig")),
        }
    )


def _convert_mode(mode: Json) -> Json:
    """Return the `mode` and `replicas` keys; Docker's default is one replica."""
    if mode.get("Global") is not None:
        return {"mode": "global"}
    if mode.get("GlobalJob") is not None:
        return {"mode": "global-job"}
    if mode.get("ReplicatedJob") is not None:
        return {"mode": "replicated-job", "replicas": get_job_concurrency_and_completions(mode)[1]}
    replicas = get_object(mode, "Replicated").get("Replicas")
    return {"mode": "replicated", "replicas": 1 if replicas is None else replicas}


def get_job_concurrency_and_completions(mode: Json) -> tuple[int, int]:
    """Return how many tasks of a job run at once, and how many are to complete."""
    job = get_object(mode, "ReplicatedJob")
    at_once, completions = get_integer(job, "MaxConcurrent"), get_integer(job, "TotalCompletions")
    at_once = 1 if at_once is None else at_once
    return at_once, at_once if completions is None else completions


def _convert_resources(resources: Json) -> Json:
    limits, reserved = get_object(resources, "Limits"), get_object(resources, "Reservations")
    generic = [
        get_object(resource, "DiscreteResourceSpec")
        for resource in get_objects(reserved, "GenericResources")
    ]
    if not all(generic):
        raise InvalidRequest("generic resources are supported as numbers, not by name")
    return _drop_empty(
        {
            "limits": _drop_empty(
                {**_convert_cpu_and_memory(limits), "pids": limits.get("Pids") or None}
            ),
            "reservations": _drop_empty(
                {
                    **_convert_cpu_and_memory(reserved),
                    "generic_resources": [
                        {
                            "discrete_resource_spec": {
                                "kind": resource.get("Kind"),
                                "value": resource.get("Value"),
                            }
                        }
                        for resource in generic
                    ],
                }
            ),
        }
    )


def _convert_cpu_and_memory(amounts: Json) -> Json:
    nanos, memory_bytes = get_integer(amounts, "NanoCPUs"), get_integer(amounts, "MemoryBytes")
    cpus, rest = divmod(nanos or 0, _NANOS_PER_CPU)
    return {
        "cpus": f"{cpus}.{rest:09}" if nanos else None,
        "memory": str(memory_bytes) if memory_bytes else None,
    }


def _convert_swap_limits(resources: Json) -> Json:
    """Return the limits that Compose has beside `deploy`; it counts swap with the memory."""
    swap = get_integer(resources, "SwapBytes")
    if swap is not None and swap >= 0:
        swap += get_integer(get_object(resources, "Limits"), "MemoryBytes") or 0
    return {"memswap_limit": swap, "mem_swappiness": resources.get("MemorySwappiness")}


def _convert_restart_policy(policy: Json, mode: Json) -> Json:
    is_job = any(mode.get(kind) is not None for kind in _JOB_MODES)
    return _drop_empty(
        {
            "condition": policy.get("Condition") or ("on-failure" if is_job else "any"),
            "delay": _convert_duration(policy, "Delay"),
            "max_attempts": policy.get("MaxAttempts") or None,
            "window": _convert_duration(policy, "Window"),
        }
    )


def _convert_update_config(policy: Json) -> Json:
    if not policy:
        return {}
    return _drop_empty(
        {
            "parallelism": (get_integer(policy, "Parallelism") or 0),
            "delay": _convert_duration(policy, "Delay"),
            "failure_action": policy.get("FailureAction"),
            "monitor": _convert_duration(policy, "Monitor") if policy.get("Monitor") else None,
            "max_failure_ratio": policy.get("MaxFailureRatio"),
            "order": policy.get("Order"),
        }
    )


def _convert_port(port: Json) -> Json:
    published = port.get("PublishedPort")
    return _drop_empty(
        {
            "target": port.get("TargetPort"),
            "published": str(published) if published else None,
            "protocol": port.get("Protocol"),
            "mode": port.get("PublishMode"),
            "name": port.get("Name"),
        }
    )


def _convert_log_driver(driver: Json) -> Json:
    return _drop_empty({"driver": driver.get("Name"), "options": get_object(driver, "Options")})


# --- values ---


def _omit_root_id(number: Any) -> Any:
    """Return a file's uid or gid, or None for root, which is the default."""
    return None if number == "0" else number


def _convert_duration(source: Json, name: str) -> str | None:
    """Return a duration as Compose writes it."""
    duration_ns = get_integer(source, name)
    return None if duration_ns is None else f"{duration_ns}ns"


def _drop_empty(values: Mapping[str, Any]) -> Json:
    """Drop empty fields; Go sends zero values for unset ones."""
    return {key: value for key, value in values.items() if value not in (None, "", [], {})}
