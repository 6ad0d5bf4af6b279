"""Converts a Docker API `ServiceSpec` into a Compose file with one service.

The Compose loader then validates it by the same rules as any other service.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from dray.cli.docker_api.core.names import IMAGE_LABEL, STACK_LABEL, ProjectNames
from dray.cli.docker_api.core.requests import Fields, part, parts, text, text_map, texts, whole
from dray.cli.docker_api.core.values import Json
from dray.errors import InvalidRequest, NotFound

__all__ = ["ComposeForm", "Known", "job_counts"]

_NANOS_PER_CPU: Final = 1_000_000_000
_ECHO_LENGTH_MAX: Final = 100
_RECURSIVE: Final = {
    "NonRecursive": "disabled",
    "ReadOnlyNonRecursive": "writable",
    "ReadOnlyForceRecursive": "readonly",
}
_JOB_MODES: Final = ("ReplicatedJob", "GlobalJob")
_PREDEFINED_NETWORKS: Final = frozenset({"host", "none"})
Known: TypeAlias = Mapping[str, Mapping[str, str]]
"""Full names of what the cluster has, by id and by name, for "networks", "configs", "secrets"."""


@dataclass(slots=True)
class ComposeForm:
    """Builds the Compose file for one service.

    Attributes:
        names: The resources of the service's project.
        known: The resources of the whole cluster.
        sections: The file's other top-level sections, filled as the service refers to them.
    """

    names: ProjectNames
    known: Known
    sections: dict[str, dict[str, Json]] = field(default_factory=dict)

    def file(self, service: str, spec: Json) -> Json:
        """Return the file.

        Args:
            service: Name of the service in it.
            spec: The API's `ServiceSpec`.

        Raises:
            InvalidRequest: Something in it has a different type than the API specifies.
            NotFound: It uses a network, config or secret that does not exist.
        """
        task = part(spec, "TaskTemplate")
        if (runtime := text(task, "Runtime")) not in ("", "container"):
            raise InvalidRequest(
                f"services of type {runtime[:_ECHO_LENGTH_MAX]!r} are not supported"
            )
        container = part(task, "ContainerSpec")
        definition = _drop_empty(
            {
                **_container(container),
                "volumes": [self._mount(mount) for mount in parts(container, "Mounts")],
                "secrets": [
                    self._file("secrets", secret) for secret in parts(container, "Secrets")
                ],
                "configs": [
                    self._file("configs", config) for config in parts(container, "Configs")
                ],
                "logging": _logging(part(task, "LogDriver")),
                "ports": [_port(port) for port in parts(part(spec, "EndpointSpec"), "Ports")],
                "deploy": _deploy(spec, task),
                **self._networks(service, spec, task),
                **_swap(part(task, "Resources")),
            }
        )
        return {"name": self.names.project, "services": {service: definition}, **self.sections}

    def _networks(self, service: str, spec: Json, task: Json) -> Json:
        # Before API 1.44 they may be at the top level of the spec.
        attachments = parts(task, "Networks") or parts(spec, "Networks")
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
                            for name in texts(attachment, "Aliases")
                            if name not in default_aliases
                        ],
                        "driver_opts": part(attachment, "DriverOpts"),
                    }
                )
                for target, attachment in zip(targets, attachments, strict=True)
            }
        }

    def _declare_external(self, section: str, term: str) -> str:
        """Resolve an id or name, declare it as external in the file, and return its key."""
        name = self.known[section].get(term)
        if name is None:
            raise NotFound(f"{section[:-1]} {term[:_ECHO_LENGTH_MAX]} not found")
        declared: Mapping[str, Any] = getattr(self.names, section)
        key = next((key for key, entry in declared.items() if entry.name == name), name)
        self.sections.setdefault(section, {})[key] = {"external": True, "name": name}
        return key

    def _file(self, section: str, reference: Json) -> Json:
        kind = section[:-1].capitalize()
        file = reference.get("File")
        if not isinstance(file, dict):
            raise InvalidRequest(f"a {kind.lower()} that is not a file is not supported")
        reference_id, name = text(reference, f"{kind}ID"), text(reference, f"{kind}Name")
        return _drop_empty(
            {
                "source": self._declare_external(
                    section, reference_id if reference_id in self.known[section] else name
                ),
                "target": file.get("Name"),
                "uid": _owner(file.get("UID")),
                "gid": _owner(file.get("GID")),
                "mode": file.get("Mode"),
            }
        )

    def _mount(self, mount: Json) -> Json:
        kind, source = mount.get("Type"), str(mount.get("Source") or "")
        if kind == "volume" and source:
            source = self._volume(source, part(mount, "VolumeOptions"))
        bind = part(mount, "BindOptions")
        volume, tmpfs = part(mount, "VolumeOptions"), part(mount, "TmpfsOptions")
        recursive = [word for name, word in _RECURSIVE.items() if bind.get(name)]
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
            "image": _drop_empty({"subpath": part(mount, "ImageOptions").get("Subpath")}),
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

    def _volume(self, name: str, options: Json) -> str:
        """Declare a volume and return its key; Docker creates volumes that do not exist."""
        declared = self.names.volumes
        prefix = f"{self.names.project}_"
        key = next(
            (key for key, volume in declared.items() if volume.name == name),
            name.removeprefix(prefix),
        )
        driver = part(options, "DriverConfig")
        self.sections.setdefault("volumes", {})[key] = _drop_empty(
            {
                "name": name,
                "driver": driver.get("Name"),
                "driver_opts": part(driver, "Options"),
                "labels": _labels(options),
            }
        )
        return key


# --- the container ---


def _container(spec: Json) -> Json:
    limits = {
        str(ulimit.get("Name")): {"soft": ulimit.get("Soft", 0), "hard": ulimit.get("Hard", 0)}
        for ulimit in parts(spec, "Ulimits")
    }
    dns = part(spec, "DNSConfig")
    return {
        "image": spec.get("Image"),
        "entrypoint": texts(spec, "Command"),
        "command": texts(spec, "Args"),
        "hostname": spec.get("Hostname"),
        "environment": _environment(texts(spec, "Env")),
        "working_dir": spec.get("Dir"),
        "user": spec.get("User"),
        "group_add": texts(spec, "Groups"),
        "labels": _labels(spec),
        "init": spec.get("Init"),
        "stop_signal": spec.get("StopSignal"),
        "stop_grace_period": _compose_duration(spec, "StopGracePeriod"),
        "tty": spec.get("TTY"),
        "stdin_open": spec.get("OpenStdin"),
        "read_only": spec.get("ReadOnly"),
        "healthcheck": _healthcheck(part(spec, "Healthcheck")),
        "extra_hosts": _hosts(texts(spec, "Hosts")),
        "dns": texts(dns, "Nameservers"),
        "dns_search": texts(dns, "Search"),
        "dns_opt": texts(dns, "Options"),
        "isolation": None if spec.get("Isolation") == "default" else spec.get("Isolation"),
        "sysctls": part(spec, "Sysctls"),
        "cap_add": [str(name).removeprefix("CAP_") for name in texts(spec, "CapabilityAdd")],
        "cap_drop": [str(name).removeprefix("CAP_") for name in texts(spec, "CapabilityDrop")],
        "ulimits": limits,
        "oom_score_adj": spec.get("OomScoreAdj"),
        "security_opt": list(_security(part(spec, "Privileges"))),
    }


def _environment(variables: Iterable[str]) -> dict[str, str | None]:
    """Return variables by name; one without a value unsets the image's variable."""
    split = (str(variable).partition("=") for variable in variables)
    return {name: value if equals else None for name, equals, value in split}


def _hosts(lines: Iterable[str]) -> list[str]:
    """Return lines of /etc/hosts as `name=address`."""
    split = (str(line).split() for line in lines)
    return [f"{name}={address}" for address, *names in split for name in names]


def _healthcheck(check: Json) -> Json:
    check = Fields((name, value) for name, value in check.items() if value != 0)  # 0 inherits
    return _drop_empty(
        {
            "test": texts(check, "Test"),
            "interval": _compose_duration(check, "Interval"),
            "timeout": _compose_duration(check, "Timeout"),
            "start_period": _compose_duration(check, "StartPeriod"),
            "start_interval": _compose_duration(check, "StartInterval"),
            "retries": check.get("Retries"),
        }
    )


def _security(privileges: Json) -> Iterable[str]:
    if any(part(privileges, "CredentialSpec").values()):
        raise InvalidRequest("credential specs are for Windows, and not supported")
    if privileges.get("NoNewPrivileges"):
        yield "no-new-privileges:true"
    match part(privileges, "Seccomp").get("Mode"):
        case "unconfined":
            yield "seccomp=unconfined"
        case "custom":
            raise InvalidRequest("a seccomp profile within the request is not supported")
    if part(privileges, "AppArmor").get("Mode") == "disabled":
        yield "apparmor=unconfined"
    context = part(privileges, "SELinuxContext")
    if context.get("Disable"):
        yield "label=disable"
    for name in ("User", "Role", "Type", "Level"):
        if value := text(context, name):
            yield f"label={name.lower()}:{value}"


# --- the service ---


def _deploy(spec: Json, task: Json) -> Json:
    placement = part(task, "Placement")
    preferences = (part(preference, "Spread") for preference in parts(placement, "Preferences"))
    return _drop_empty(
        {
            **_mode(part(spec, "Mode")),
            "labels": _labels(spec),
            "endpoint_mode": part(spec, "EndpointSpec").get("Mode"),
            "placement": _drop_empty(
                {
                    "constraints": texts(placement, "Constraints"),
                    "preferences": [
                        {"spread": preference.get("SpreadDescriptor")}
                        for preference in preferences
                        if preference
                    ],
                    "max_replicas_per_node": placement.get("MaxReplicas"),
                }
            ),
            "resources": _resources(part(task, "Resources")),
            "restart_policy": _restart_policy(part(task, "RestartPolicy"), part(spec, "Mode")),
            "update_config": _update_config(part(spec, "UpdateConfig")),
            "rollback_config": _update_config(part(spec, "RollbackConfig")),
        }
    )


def _mode(mode: Json) -> Json:
    """Return the `mode` and `replicas` keys; Docker's default is one replica."""
    if mode.get("Global") is not None:
        return {"mode": "global"}
    if mode.get("GlobalJob") is not None:
        return {"mode": "global-job"}
    if mode.get("ReplicatedJob") is not None:
        return {"mode": "replicated-job", "replicas": job_counts(mode)[1]}
    replicas = part(mode, "Replicated").get("Replicas")
    return {"mode": "replicated", "replicas": 1 if replicas is None else replicas}


def job_counts(mode: Json) -> tuple[int, int]:
    """Return how many tasks of a job run at once, and how many are to complete."""
    job = part(mode, "ReplicatedJob")
    at_once, completions = whole(job, "MaxConcurrent"), whole(job, "TotalCompletions")
    at_once = 1 if at_once is None else at_once
    return at_once, at_once if completions is None else completions


def _resources(resources: Json) -> Json:
    limits, reserved = part(resources, "Limits"), part(resources, "Reservations")
    generic = [
        part(resource, "DiscreteResourceSpec") for resource in parts(reserved, "GenericResources")
    ]
    if not all(generic):
        raise InvalidRequest("generic resources are supported as numbers, not by name")
    return _drop_empty(
        {
            "limits": _drop_empty({**_cpu_and_memory(limits), "pids": limits.get("Pids") or None}),
            "reservations": _drop_empty(
                {
                    **_cpu_and_memory(reserved),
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


def _cpu_and_memory(amounts: Json) -> Json:
    nanos, memory_bytes = whole(amounts, "NanoCPUs"), whole(amounts, "MemoryBytes")
    cpus, rest = divmod(nanos or 0, _NANOS_PER_CPU)
    return {
        "cpus": f"{cpus}.{rest:09}" if nanos else None,
        "memory": str(memory_bytes) if memory_bytes else None,
    }


def _swap(resources: Json) -> Json:
    """Return the limits that Compose has beside `deploy`; it counts swap with the memory."""
    swap = whole(resources, "SwapBytes")
    if swap is not None and swap >= 0:
        swap += whole(part(resources, "Limits"), "MemoryBytes") or 0
    return {"memswap_limit": swap, "mem_swappiness": resources.get("MemorySwappiness")}


def _restart_policy(policy: Json, mode: Json) -> Json:
    is_job = any(mode.get(kind) is not None for kind in _JOB_MODES)
    return _drop_empty(
        {
            "condition": policy.get("Condition") or ("on-failure" if is_job else "any"),
            "delay": _compose_duration(policy, "Delay"),
            "max_attempts": policy.get("MaxAttempts") or None,
            "window": _compose_duration(policy, "Window"),
        }
    )


def _update_config(policy: Json) -> Json:
    if not policy:
        return {}
    return _drop_empty(
        {
            "parallelism": (whole(policy, "Parallelism") or 0),
            "delay": _compose_duration(policy, "Delay"),
            "failure_action": policy.get("FailureAction"),
            "monitor": _compose_duration(policy, "Monitor") if policy.get("Monitor") else None,
            "max_failure_ratio": policy.get("MaxFailureRatio"),
            "order": policy.get("Order"),
        }
    )


def _port(port: Json) -> Json:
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


def _logging(driver: Json) -> Json:
    return _drop_empty({"driver": driver.get("Name"), "options": part(driver, "Options")})


# --- values ---


def _owner(number: Any) -> Any:
    """Return a file's uid or gid, or None for root, which is the default."""
    return None if number == "0" else number


def _labels(spec: Json) -> dict[str, str]:
    """Return the labels without Docker's stack and image labels."""
    labels = text_map(spec, "Labels")
    return {key: value for key, value in labels.items() if key not in (STACK_LABEL, IMAGE_LABEL)}


def _compose_duration(source: Json, name: str) -> str | None:
    """Return a duration as Compose writes it."""
    duration_ns = whole(source, name)
    return None if duration_ns is None else f"{duration_ns}ns"


def _drop_empty(values: Mapping[str, Any]) -> Json:
    """Drop empty fields; Go sends zero values for unset ones."""
    return {key: value for key, value in values.items() if value not in (None, "", [], {})}
