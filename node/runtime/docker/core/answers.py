"""Parses the Docker Engine's JSON responses into the types of the runtime interface."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final, TypeAlias

from dray.cluster.compose_names import LABEL_CHOSEN_NAME
from dray.cluster.node_attributes import architecture_of
from dray.model import Health, Healthcheck, HealthcheckKind, ResourceLimits, StringMap, string_map
from dray.node.runtime.core.exits import describe_check_failure
from dray.node.runtime.docker.core.create_request import LABEL_TASK_VOLUMES, identity_from_labels
from dray.node.runtime.interface import (
    Container,
    ContainerState,
    EngineInfo,
    MountedVolume,
    RuntimeEvent,
    RuntimeEventKind,
    Volume,
)
from dray.node.runtime.usage import ContainerUsage

EngineJson: TypeAlias = Mapping[str, Any]
"""A JSON object as the engine sent it."""

EVENT_ACTIONS: Final[Mapping[str, RuntimeEventKind]] = {
    "create": RuntimeEventKind.CREATED,
    "start": RuntimeEventKind.STARTED,
    "die": RuntimeEventKind.DIED,
    "oom": RuntimeEventKind.OOM,
    "health_status": RuntimeEventKind.HEALTH,
    "destroy": RuntimeEventKind.REMOVED,
    "pause": RuntimeEventKind.PAUSE_CHANGED,
    "unpause": RuntimeEventKind.PAUSE_CHANGED,
}

_STATE_BY_STATUS: Final[Mapping[str, ContainerState]] = {
    "created": ContainerState.CREATED,
    "running": ContainerState.RUNNING,
    "restarting": ContainerState.RUNNING,
    "paused": ContainerState.PAUSED,
    "exited": ContainerState.EXITED,
    "removing": ContainerState.EXITED,
    "dead": ContainerState.EXITED,
}
_DAMAGE_BY_STATUS: Final[Mapping[str, str]] = {
    "removing": "the Docker Engine is removing it",
    "dead": "the Docker Engine has marked it as dead",
}
_EXIT_STATUS_PATTERN: Final = re.compile(r"Exited \((\d+)\)")
_HEALTH_BY_STATUS: Final[Mapping[str, Health]] = {
    "starting": Health.STARTING,
    "healthy": Health.HEALTHY,
    "unhealthy": Health.UNHEALTHY,
}
_CHECK_KIND_BY_KEYWORD: Final[Mapping[str, HealthcheckKind]] = {
    "": HealthcheckKind.INHERIT,
    "CMD": HealthcheckKind.EXEC,
    "CMD-SHELL": HealthcheckKind.SHELL,
}
_CHECK_NOT_RUN_PATTERN: Final = re.compile(
    r"^timed out starting health check|containerd\.sock"
    r"|(?:: unavailable|ttrpc: closed)(?:: unknown)?$"
)
_HEALTH_STATUS_PATTERN: Final = re.compile(r"\((?:health: )?(starting|healthy|unhealthy)\)")
_RFC3339_PATTERN: Final = re.compile(
    r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d)"
)
_ANONYMOUS_VOLUME_PATTERN: Final = re.compile(r"[0-9a-f]{64}")
_CHECK_RETRIES_DEFAULT: Final = 3
_NS_PER_S: Final = 1_000_000_000
_GO_ZERO_DATE: Final = "0001-01-01"  # Go's zero time


def container_from_inspect(data: EngineJson) -> Container:
    """Parse the response of `GET /containers/{id}/json`."""
    state = data["State"]
    # A status of a later engine that is not known here is derived from the process.
    running = ContainerState.RUNNING if state.get("Running") else ContainerState.EXITED
    container_state = _STATE_BY_STATUS.get(state["Status"], running)
    started_unix_s = _parse_unix_s(state.get("StartedAt", ""))
    if container_state is ContainerState.EXITED and not started_unix_s:
        # It is being removed and has never run: its exit code of 0 means nothing.
        container_state = ContainerState.CREATED
    is_alive = container_state in (ContainerState.RUNNING, ContainerState.PAUSED)
    health, failed_check = _parse_health(state.get("Health") or {})
    if container_state is ContainerState.EXITED and health is Health.UNHEALTHY:
        # The engine marks every container so when it exits, even before its first check.
        health, failed_check = Health.STARTING, None
    labels = data["Config"].get("Labels") or {}
    return Container(
        container_id=data["Id"],
        name=str(data["Name"]).removeprefix("/"),
        identity=identity_from_labels(labels),
        state=container_state,
        health=health,
        exit_code=state["ExitCode"] if container_state is ContainerState.EXITED else None,
        oom_killed=bool(state.get("OOMKilled")),
        error=state.get("Error", ""),
        pid=state.get("Pid", 0) if is_alive else 0,
        started_unix_s=started_unix_s,
        finished_unix_s=_parse_unix_s(state.get("FinishedAt", "")),
        image_digest=data.get("Image", ""),
        ipv4_address=_parse_address(data),
        check_failure=describe_check_failure(*failed_check) if failed_check else "",
        failed_check=failed_check,
        has_memory_limit=bool((data.get("HostConfig") or {}).get("Memory")),
        exposed_ports=tuple(data["Config"].get("ExposedPorts") or ()),
        volumes=_parse_volumes(data),
        has_task_scoped_volumes=LABEL_TASK_VOLUMES in labels,
        failed_checks_unix_s=_parse_failed_checks(data) if health is Health.UNHEALTHY else (),
        damage=_DAMAGE_BY_STATUS.get(state["Status"], ""),
        requested_address=_parse_requested_address(data),
        mount_sources=_parse_mount_sources(data),
        joined_ids=_parse_joined_ids(data.get("HostConfig") or {}),
        stop_signal=str(data["Config"].get("StopSignal") or "SIGTERM"),
        chosen_name=labels.get(LABEL_CHOSEN_NAME, ""),
    )


def is_listed_after_removal(entry: EngineJson) -> bool:
    """Return whether an entry of `GET /containers/json` is all that remains of a container.

    If Docker 20.10 saves a container's state while it removes the container, it lists it again
    until the engine restarts. Only a completed removal releases the name.
    """
    return entry.get("Names") == [] and entry.get("State") in ("removing", "dead")


def container_from_list_entry(entry: EngineJson, damage: str) -> Container:
    """Return what `GET /containers/json` says of a container that the engine does not describe.

    In an unknown state it counts as running. The list does not say whether a failed health check
    has run at all, so it is never unhealthy.
    """
    state = _STATE_BY_STATUS.get(entry.get("State", ""), ContainerState.RUNNING)
    names = [name[1:] for name in entry.get("Names") or () if name.count("/") == 1]
    exit_code = _EXIT_STATUS_PATTERN.match(str(entry.get("Status", "")))
    health = health_from_list_entry(entry)
    return Container(
        container_id=entry["Id"],
        name=names[0] if names else entry["Id"],
        identity=identity_from_labels(entry.get("Labels") or {}),
        state=state,
        health=Health.STARTING if health is Health.UNHEALTHY else health,
        exit_code=int(exit_code[1]) if exit_code else None,
        image_digest=entry.get("ImageID", ""),
        ipv4_address=_parse_address(entry),
        damage=damage,
        mount_sources=_parse_mount_sources(entry),
        chosen_name=(entry.get("Labels") or {}).get(LABEL_CHOSEN_NAME, ""),
    )


def _parse_mount_sources(data: EngineJson) -> StringMap:
    mounts = data.get("Mounts") or ()
    return string_map({m["Destination"]: m.get("Name") or m.get("Source", "") for m in mounts})


def _parse_requested_address(data: EngineJson) -> str:
    networks = (data.get("NetworkSettings") or {}).get("Networks") or {}
    configs = ((endpoint or {}).get("IPAMConfig") or {} for endpoint in networks.values())
    return next(filter(None, (config.get("IPv4Address") for config in configs)), "")


def _parse_joined_ids(host: EngineJson) -> frozenset[str]:
    modes = (str(host.get(key) or "") for key in ("NetworkMode", "PidMode", "IpcMode"))
    return frozenset(mode.partition(":")[2] for mode in modes if mode.startswith("container:"))


def _parse_failed_checks(data: EngineJson) -> tuple[tuple[float, float], ...]:
    """Return start and end of the last `retries` health checks; the engine lists at most five."""
    retries = (data["Config"].get("Healthcheck") or {}).get("Retries") or _CHECK_RETRIES_DEFAULT
    spans = [
        (_parse_unix_s(result.get("Start", "")), _parse_unix_s(result.get("End", "")))
        for result in (data["State"]["Health"].get("Log") or [])[-retries:]
    ]
    if 1 < len(spans) < retries:
        first_unix_s = spans[0][0]
        period_s = (spans[-1][0] - first_unix_s) / (len(spans) - 1)
        spans.insert(0, (first_unix_s - (retries - len(spans)) * period_s, first_unix_s))
    return tuple(spans)


def _parse_volumes(data: EngineJson) -> tuple[MountedVolume, ...]:
    """Return a container's writable volumes. One that was requested by name is not anonymous."""
    host = data.get("HostConfig") or {}
    named = {mount.get("Source") for mount in host.get("Mounts") or ()}
    named |= {bind.partition(":")[0] for bind in host.get("Binds") or ()}
    return tuple(
        MountedVolume(
            mount["Destination"],
            mount["Name"],
            mount["Name"] not in named
            and _ANONYMOUS_VOLUME_PATTERN.fullmatch(mount["Name"]) is not None,
        )
        for mount in data.get("Mounts") or ()
        if mount.get("Type") == "volume" and mount.get("RW")
    )


def _parse_health(health_state: EngineJson) -> tuple[Health, tuple[int, str] | None]:
    """Return a container's health, and its check's exit code and output if it is unhealthy.

    While containerd is unreachable or slow the engine cannot run checks, counts them as failed and
    reports all containers as unhealthy. The last check that could run counts then.
    """
    health = _HEALTH_BY_STATUS.get(health_state.get("Status", ""), Health.NONE)
    if health is not Health.UNHEALTHY:
        return health, None
    results = health_state.get("Log") or [{}]
    ran = [
        result
        for result in results
        if not _CHECK_NOT_RUN_PATTERN.search(str(result.get("Output", "")))
    ]
    if not ran:
        return Health.STARTING, None  # no check has run yet
    exit_code, output = ran[-1].get("ExitCode", -1), str(ran[-1].get("Output") or "")
    if exit_code == 0:  # also after `docker pause`, which marks it unhealthy until the next check
        return Health.HEALTHY, None
    return Health.UNHEALTHY, (exit_code, output)


def health_from_list_entry(entry: EngineJson) -> Health:
    """Return a container's health from an entry of `GET /containers/json`.

    It is only part of a text there: "Up 2 hours (healthy)".
    """
    if entry.get("State") == "paused":  # differs from its task's health, so it gets inspected
        return Health.UNHEALTHY
    match = _HEALTH_STATUS_PATTERN.search(str(entry.get("Status", "")))
    return Health.NONE if match is None else _HEALTH_BY_STATUS[match[1]]


def healthcheck_from_image(data: EngineJson) -> Healthcheck | None:
    """Return the health check in a response of `GET /images/{name}/json`; None: there is none."""
    check = (data.get("Config") or {}).get("Healthcheck")
    if not check:
        return None
    keyword, *command = check.get("Test") or ("",)

    def read_seconds(name: str) -> float | None:
        return (check.get(name) or 0) / _NS_PER_S or None  # 0 is Docker's default

    return Healthcheck(
        _CHECK_KIND_BY_KEYWORD.get(keyword, HealthcheckKind.DISABLED),
        tuple(command),
        interval_s=read_seconds("Interval"),
        timeout_s=read_seconds("Timeout"),
        start_period_s=read_seconds("StartPeriod"),
        start_interval_s=read_seconds("StartInterval"),
        retries=check.get("Retries") or None,
    )


def _parse_address(data: EngineJson) -> str:
    networks = (data.get("NetworkSettings") or {}).get("Networks") or {}
    for _, endpoint in sorted(networks.items()):
        if endpoint and endpoint.get("IPAddress"):
            return str(endpoint["IPAddress"])
    return ""


def parse_rfc3339_ns(text: str) -> int | None:
    """Parse an RFC 3339 time to nanoseconds since 1970; None: it is malformed.

    The standard library has microseconds only, which do not tell log lines apart.
    """
    match = _RFC3339_PATTERN.fullmatch(text)
    if match is None:
        return None
    date_time, fraction, zone = match.groups()
    moment = datetime.fromisoformat(date_time + ("+00:00" if zone == "Z" else zone))
    seconds = round((moment - datetime(1970, 1, 1, tzinfo=UTC)).total_seconds())
    return seconds * _NS_PER_S + int((fraction or "0").ljust(9, "0"))


def _parse_unix_s(text: str) -> float:
    unix_ns = None if text.startswith(_GO_ZERO_DATE) else parse_rfc3339_ns(text)
    return 0.0 if unix_ns is None else unix_ns / _NS_PER_S


def event_from_json(data: EngineJson) -> RuntimeEvent | None:
    """Convert an event of the engine; None: it is of no interest."""
    kind = EVENT_ACTIONS.get(str(data.get("Action", "")).partition(":")[0])
    if kind is None or data.get("Type") != "container":
        return None
    return RuntimeEvent(
        kind=kind,
        container_id=data["Actor"]["ID"],
        identity=identity_from_labels(data["Actor"].get("Attributes") or {}),
        unix_s=data.get("timeNano", 0) / _NS_PER_S,
    )


def usage_from_stats(container_id: str, data: EngineJson) -> ContainerUsage | None:
    """Return a container's resource use; None: it does not run."""
    if str(data.get("read", _GO_ZERO_DATE)).startswith(_GO_ZERO_DATE):
        return None
    networks = (data.get("networks") or {}).values()
    memory = data.get("memory_stats") or {}
    details = memory.get("stats") or {}
    # With cgroup v1 only the total_ counters include sub-groups.
    cache = details.get("total_inactive_file", details.get("inactive_file", 0))
    blocks = (data.get("blkio_stats") or {}).get("io_service_bytes_recursive") or []

    def block_bytes(operation: str) -> int:
        return sum(b["value"] for b in blocks if str(b["op"]).lower() == operation)

    return ContainerUsage(
        container_id=container_id,
        cpu_total_ns=data["cpu_stats"]["cpu_usage"]["total_usage"],
        memory_bytes=max(memory.get("usage", 0) - cache, 0),
        pids=(data.get("pids_stats") or {}).get("current", 0),
        network_rx_bytes=sum(network["rx_bytes"] for network in networks),
        network_tx_bytes=sum(network["tx_bytes"] for network in networks),
        block_read_bytes=block_bytes("read"),
        block_write_bytes=block_bytes("write"),
    )


def extract_stream_error(message: EngineJson) -> str:
    """Return the error in a line of a pull or load response; empty if there is none.

    API 1.48 deprecates the field `error`.
    """
    return str(message.get("error") or (message.get("errorDetail") or {}).get("message") or "")


def volume_from_json(data: EngineJson) -> Volume:
    """Convert a volume, or an entry of their list."""
    return Volume(
        data["Name"],
        data["Driver"],
        string_map(data.get("Labels") or {}),
        _parse_unix_s(data.get("CreatedAt") or ""),
        string_map(data.get("Options") or {}),
        is_local_plugin=data["Driver"] != "local" and data.get("Scope") != "global",
    )


def parse_engine_info(data: EngineJson) -> EngineInfo:
    """Parse the response of `GET /info`."""
    labels = (label.partition("=") for label in data.get("Labels") or ())
    return EngineInfo(
        version=data["ServerVersion"],
        os=data["OSType"],
        architecture=architecture_of(str(data["Architecture"])),
        data_root=data["DockerRootDir"],
        live_restore=bool(data["LiveRestoreEnabled"]),
        cgroup_version=int(data.get("CgroupVersion") or 1),
        cpus=int(data.get("NCPU") or 0),
        unsupported_limits=list_unsupported_limits(data),
        images_in_containerd=_uses_external_containerd_store(data),
        labels=string_map({name: value for name, equals, value in labels if equals}),
        uses_systemd=data.get("CgroupDriver") == "systemd",
    )


def uses_containerd_store(data: EngineJson) -> bool:
    """Return whether an engine's `/info` names containerd's image store."""
    status = dict(tuple(pair) for pair in data.get("DriverStatus") or () if len(pair) == 2)
    return status.get("driver-type") == "io.containerd.snapshotter.v1"


def _uses_external_containerd_store(data: EngineJson) -> bool:
    """Return whether images are stored by a containerd that the engine did not start.

    Docker 27 and later name its socket; a containerd that the engine started has it below `docker`,
    and its data below the engine's.
    """
    address = str((data.get("Containerd") or {}).get("Address", ""))
    return uses_containerd_store(data) and "/docker/containerd/" not in address


# ---- settings without effect ---------------------------------------------------------------------

# The engine creates a container without the limits that this host's kernel cannot enforce (with
# cgroup v2 nobody can set `mem_swappiness`), and says so in warnings: sentences for users from
# verifyPlatformContainerSettings in daemon/daemon_unix.go, Docker 20.10 to 29.
# (pattern, key of a Compose file)
_DROPPED_SETTING_PATTERNS: Final = (
    (r"memory limit cap", "mem_limit"),
    (r"swap limit cap", "memswap_limit"),
    (r"memory swappiness", "mem_swappiness"),
    (r"OomKillDisable discarded", "oom_kill_disable"),
    (r"PIDs limit", "pids_limit"),
    (r"CPU shares", "cpu_shares"),
    (r"CPU CFS scheduler", "cpu_period and cpu_quota"),
    (r"\bcpuset\b", "cpuset"),
    (r"Block I/O weight or", "blkio_config.weight"),
    (r"weight_device", "blkio_config.weight_device"),
    (r"BPS Block I/O read", "blkio_config.device_read_bps"),
    (r"BPS Block I/O write", "blkio_config.device_write_bps"),
    (r"IOPS Block read", "blkio_config.device_read_iops"),
    (r"IOPS Block write", "blkio_config.device_write_iops"),
    (r"cgroup namespaces", "cgroup"),
)

# (field of `GET /info`, resource that cannot be limited if it is false)
_LIMIT_SUPPORT_FIELDS: Final = (
    ("MemoryLimit", "memory"),
    ("SwapLimit", "swap"),
    ("CpuCfsQuota", "CPU time"),
    ("CPUSet", "which CPUs"),
    ("PidsLimit", "processes"),
)


def find_dropped_settings(warnings: Iterable[str], limits: ResourceLimits) -> tuple[str, ...]:
    """Return the settings that a container lacks, by their names in a Compose file.

    Args:
        warnings: The warnings in the engine's response to the create call.
        limits: The requested limits. Swap and processes have defaults, whose loss is not reported.
    """
    keys = [
        key
        for warning in warnings
        for pattern, key in _DROPPED_SETTING_PATTERNS
        if re.search(pattern, warning, re.IGNORECASE)
    ]
    if limits.memory_swap_bytes is None:
        keys = [key for key in keys if key != "memswap_limit"]
    if limits.pids is None:
        keys = [key for key in keys if key != "pids_limit"]
    return tuple(dict.fromkeys(keys))


def list_unsupported_limits(info: Mapping[str, object]) -> tuple[str, ...]:
    """Return the resources that the engine cannot limit on this host, from `GET /info`."""
    return tuple(what for field, what in _LIMIT_SUPPORT_FIELDS if info.get(field) is False)
