"""Builds the request for a trial container: an isolated copy of a task that runs on restored data.

A trial container has no network, and can write only to restored data and to throwaway volumes.
"""

from __future__ import annotations

import enum
import posixpath
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import Final, assert_never

from dray.model import (
    BindOptions,
    Healthcheck,
    HealthcheckKind,
    Logging,
    Mount,
    MountKind,
    NetworkMode,
    Security,
    VolumeOptions,
)
from dray.names import ClusterId, TaskId, dns_label
from dray.node.agent.core.container_request import AttemptSpec, build_container_request
from dray.node.agent.core.oom_scores import OOM_SCORE_MAX
from dray.node.runtime.interface import ContainerIdentity, ContainerNetwork, ContainerRequest

CHECK_INTERVAL_S: Final = 1.0
HEALTHY_TIMEOUT_MIN_S: Final = 600.0  # a database's crash recovery can take minutes
HEALTHY_TIMEOUT_MAX_S: Final = 24 * 3600.0

_DOCKER_CHECK_DEFAULT_S: Final = 30.0  # both the interval and the timeout
_DOCKER_CHECK_RETRIES: Final = 3
_START_PERIOD_MIN_S: Final = 0.001  # Docker's minimum; 0 would select the image's value
# Docker's defaults, and those that act only on the container's own processes and network.
_ALLOWED_CAPABILITIES: Final = (
    *("AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD"),
    *("NET_BIND_SERVICE", "NET_RAW", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT"),
    *("IPC_LOCK", "NET_ADMIN", "SYS_NICE", "SYS_RESOURCE"),
)
# The service's own driver might ship the log elsewhere, or not support reading it.
_LOCAL_LOGGING: Final = Logging("json-file", (("max-size", "10m"),))
# None of the service's labels is kept. This one overrides the image's, and Traefik's default.
_LABELS: Final = (("traefik.enable", "false"),)


def derive_trial_cluster_id(cluster_id: ClusterId) -> ClusterId:
    """Return the cluster label of trial containers; the agent lists only its own cluster's."""
    return ClusterId(f"{cluster_id}.verify")


# ---- the health check ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TrialCheck:
    """The health check of a trial container, and how long it may take to pass."""

    healthcheck: Healthcheck
    healthy_timeout_s: float


def plan_trial_check(service: Healthcheck | None, image: Healthcheck | None) -> TrialCheck | None:
    """Merge two health checks as Docker does, and shorten the interval; None: there is no test.

    Docker keeps checking an unhealthy container, and reports a check's output only then. So every
    failure counts at once, and the start period and the retries go into the timeout instead.
    """
    service, image = service or Healthcheck(), image or Healthcheck()
    test = image if service.kind is HealthcheckKind.INHERIT else service
    if test.kind in (HealthcheckKind.INHERIT, HealthcheckKind.DISABLED):
        return None
    interval_s = service.interval_s or image.interval_s or _DOCKER_CHECK_DEFAULT_S
    timeout_s = service.timeout_s or image.timeout_s or _DOCKER_CHECK_DEFAULT_S
    start_period_s = service.start_period_s or image.start_period_s or 0.0
    retries = service.retries or image.retries or _DOCKER_CHECK_RETRIES
    allowed_s = start_period_s + retries * (interval_s + timeout_s)
    healthcheck = Healthcheck(
        service.kind,
        service.command,
        interval_s=min(interval_s, CHECK_INTERVAL_S),
        timeout_s=timeout_s,
        start_period_s=_START_PERIOD_MIN_S if image.start_period_s else None,
        retries=1,
    )
    return TrialCheck(
        healthcheck, min(max(allowed_s, HEALTHY_TIMEOUT_MIN_S), HEALTHY_TIMEOUT_MAX_S)
    )


# ---- mounts --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RestoredMount:
    """A mount that gets restored data.

    Attributes:
        mount: The service's mount.
        origin: The volume name or bind mount source that was restored.
        subpath: The mounted path inside it; "." is all of it. Not checked yet.
    """

    mount: Mount
    origin: str
    subpath: str


class SourceKind(enum.Enum):
    """What the source of a mount is on the node."""

    DIRECTORY = 1
    FILE = 2
    SPECIAL_FILE = 3
    """A socket, a pipe or a device: a read-only mount does not prevent its use."""
    UNUSABLE_DIRECTORY = 4
    """A directory that contains special files, or that does not exist."""


def split_restored_mounts(
    mounts: Iterable[Mount], origins: Iterable[str]
) -> tuple[list[RestoredMount], list[Mount]]:
    """Return the mounts that get restored data, and all others.

    Args:
        mounts: The service's mounts, with the full names of volumes.
        origins: The volume names and bind mount sources that were restored.
    """
    mounts, origins = tuple(mounts), sorted(origins, key=len)
    paths = {origin: _normalize_path(origin) for origin in origins if origin.startswith("/")}
    targets = {_normalize_path(mount.target) for mount in mounts}
    restored, others = [], []
    for mount in mounts:
        if mount.kind is MountKind.VOLUME and mount.source in origins:
            subpath = mount.volume.subpath if mount.volume is not None else ""
            restored.append(RestoredMount(mount, mount.source, subpath or "."))
            continue
        if mount.kind is not MountKind.BIND:
            others.append(mount)
            continue
        source = _normalize_path(mount.source)
        if parents := [origin for origin, path in paths.items() if source.is_relative_to(path)]:
            subpath = str(source.relative_to(paths[parents[-1]]))
            restored.append(RestoredMount(mount, parents[-1], subpath))
        else:
            others.append(mount)
        for origin, path in paths.items():  # restored directories inside the mounted one
            if source not in path.parents:
                continue
            target = _normalize_path(mount.target) / path.relative_to(source)
            if target not in targets:
                targets.add(target)
                restored.append(RestoredMount(replace(mount, target=str(target)), origin, "."))
    return restored, others


def _normalize_path(path: str) -> PurePosixPath:
    return PurePosixPath("/", posixpath.normpath(path).lstrip("/"))


def make_restored_bind(mount: Mount, path: str) -> Mount:
    """Return the mount with a restored path of the node as its source."""
    selinux = mount.bind.selinux if mount.bind is not None else ""
    # Docker sets SELinux labels only in the form of a mount that also creates its source.
    options = BindOptions(create_host_path=bool(selinux), selinux=selinux)
    return Mount(MountKind.BIND, path, mount.target, mount.read_only, bind=options)


def isolate_mount(mount: Mount, kind: SourceKind) -> Mount | None:
    """Return a form of a mount that cannot change or reach anything live; None: it is left out."""
    if mount.kind not in (MountKind.BIND, MountKind.VOLUME) or not mount.source:
        return mount
    # Docker gives an anonymous volume the owner, mode and files that the image has at its path.
    throwaway = Mount(MountKind.VOLUME, "", mount.target)
    match kind:
        case SourceKind.SPECIAL_FILE:
            return None
        case SourceKind.UNUSABLE_DIRECTORY:
            return throwaway
        case SourceKind.DIRECTORY:
            return _make_read_only(mount) if mount.read_only else throwaway
        case SourceKind.FILE:  # a volume cannot replace it; usually a configuration without `:ro`
            return _make_read_only(mount)
        case _:
            assert_never(kind)


def _make_read_only(mount: Mount) -> Mount:
    """Return a read-only mount, without the options by which Docker changes its source."""
    if mount.kind is MountKind.VOLUME:
        volume = replace(mount.volume or VolumeOptions(), nocopy=True)
        return replace(mount, read_only=True, bind=None, volume=volume)
    # Before Docker 25, the submounts of a read-only bind mount are writable.
    bind = BindOptions(create_host_path=False, recursive="disabled")
    return replace(mount, read_only=True, bind=bind)


# ---- the container -------------------------------------------------------------------------------


def build_trial_request(
    work: AttemptSpec,
    trial_id: TaskId,
    *,
    mounts: tuple[Mount, ...],
    files: tuple[tuple[str, str], ...],
    healthcheck: Healthcheck,
    node_hostname: str,
) -> ContainerRequest:
    """Return the trial container of a task.

    Args:
        work: The task's attempt, with its placeholders expanded.
        trial_id: A new id, which no task has.
        mounts: From `make_restored_bind` and `isolate_mount`.
        files: (path on the node, path in the container) of its configs and secrets.
        healthcheck: From `plan_trial_check`.
        node_hostname: The host name that a container on the host's network has.
    """
    template, slot = work.spec_entry.template, work.task.slot
    live = template.container
    spec = replace(
        live,
        mounts=mounts,
        healthcheck=healthcheck,
        security=_isolate_security(live.security),
        devices=(),
        annotations=(),
        logging=_LOCAL_LOGGING,
        runtime="" if "nvidia" in live.runtime else live.runtime,  # it adds devices by itself
    )
    entry = replace(work.spec_entry, template=replace(template, container=spec))
    request = build_container_request(
        replace(work, spec_entry=entry), ContainerNetwork("none"), mounts=mounts, shared={}
    )
    has_node_hostname = (
        template.network_mode is NetworkMode.HOST or live.security.uts_mode == "host"
    )
    hostname = live.hostname or (node_hostname if has_node_hostname else request.hostname)
    # Without a network Docker adds no line for the host name, and no name server knows the service.
    own_names = [hostname, dns_label(slot.service)]
    if live.domainname:
        own_names.insert(0, f"{hostname}.{live.domainname}")
    extra_hosts = (
        *((name, "127.0.0.1") for name in dict.fromkeys(own_names) if name),
        *(line for line in live.extra_hosts if line[0] not in own_names),
    )
    return replace(
        request,
        name=f"dray-verify-{slot.project}-{dns_label(slot.service)}-{trial_id[:10]}",
        identity=ContainerIdentity(derive_trial_cluster_id(work.cluster_id), trial_id, 1, slot),
        spec=replace(request.spec, labels=_LABELS, extra_hosts=extra_hosts),
        devices=(),
        files=files,
        default_oom_score=OOM_SCORE_MAX,  # also for a database: this is only a copy
        hostname=hostname,
    )


def _isolate_security(security: Security) -> Security:
    """Keep the restrictions, and only those privileges that end at the container's boundary."""
    added = {name.upper().removeprefix("CAP_") for name in security.cap_add}
    return Security(
        read_only=security.read_only,
        cap_add=tuple(name for name in _ALLOWED_CAPABILITIES if added & {name, "ALL"}),
        cap_drop=security.cap_drop,
        security_opt=tuple(
            option for option in security.security_opt if not option.startswith("systempaths")
        ),
        userns_mode=security.userns_mode,  # decides who owns the files
        ipc_mode="none" if security.ipc_mode == "none" else "private",
        # The container would not start with a setting for an interface that it lacks.
        sysctls=tuple(setting for setting in security.sysctls if ".eth" not in setting[0]),
    )
