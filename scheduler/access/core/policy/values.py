"""Judges the values of the model fields that are safe for a tenant only in part.

Each function yields the items that a value needs (see `allowances`), and nothing for a safe one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from hashlib import sha256
from typing import Final

from dray.access.allowances import normalize_capability
from dray.cluster.docker_sockets import is_socket_mount
from dray.cluster.ports import (
    DAEMON_PORTS,
    NODE_METRICS_PORT,
    SCHEDULER_METRICS_PORT,
)
from dray.model import (
    AffinityTarget,
    ContainerSpec,
    IngressRoute,
    Mount,
    MountKind,
    NetworkMode,
    PublishedPort,
    Security,
    ServiceExtensions,
    StringMap,
    TaskTemplate,
    VolumeSpec,
)

# Docker's default set, which files add back after `cap_drop: [ALL]`. NET_RAW is left out: all
# containers of a node share a bridge, where raw frames can forge ARP and MAC addresses.
_DEFAULT_CAPABILITIES: Final = frozenset(
    {"AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD",
     "NET_BIND_SERVICE", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT"}
)  # fmt: skip
_SAFE_SECURITY_OPTION: Final = re.compile(
    r"no-new-privileges([:=]true)?|seccomp[:=]builtin|apparmor[:=]docker-default"
)
_SYSTEM_PORT_MAX: Final = 1023
# Of Docker's and etcd's APIs, and dray's own: a service could take one while its daemon restarts.
_DAEMON_PORTS: Final = (
    2375,
    2376,
    2379,
    2380,
    *DAEMON_PORTS,
    SCHEDULER_METRICS_PORT,
    NODE_METRICS_PORT,
)
_RESERVED_LABEL_PREFIXES: Final = ("dray.", "com.docker.swarm.")
_STACK_LABEL: Final = "com.docker.stack.namespace"
_VOLUME_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]*")
# Placeholders whose values are names or numbers, and so can never make a path.
_PLAIN_PLACEHOLDER: Final = re.compile(
    r"\{\{ *\.(Task\.(Slot|ID|Name)|Node\.(ID|Hostname)|Service\.(ID|Name)) *\}\}"
)
# Caddy expands these to the proxy's files, variables and host name.
_PROXY_PLACEHOLDER: Final = re.compile(r"\{(?!http\.request\.)\w+\.")


class Forbidden(str):
    """Describes something that no allowance covers; yielded in place of an item."""

    __slots__ = ()


def judge_capabilities(security: Security, _project: str) -> Iterator[str]:
    """Yield the added capabilities that containers do not have anyway."""
    for name in map(normalize_capability, security.cap_add):
        if name not in _DEFAULT_CAPABILITIES:
            yield f"cap_add={name}"


def judge_security_options(security: Security, _project: str) -> Iterator[str]:
    """Yield the options that may weaken a profile; an inline profile is named by its hash."""
    for option in security.security_opt:
        if "{" in option:
            yield f"security_opt=profile-{sha256(option.encode()).hexdigest()[:32]}"
        elif not _SAFE_SECURITY_OPTION.fullmatch(option):
            yield f"security_opt={option}"


def judge_mounts(container: ContainerSpec, _project: str) -> Iterator[str]:
    """Yield the mounts of anything but a volume or a tmpfs."""
    for mount in container.mounts:
        if mount.server_directory is not None:
            yield from _judge_bind_mount(
                Mount(
                    MountKind.BIND, mount.server_directory.path, mount.target, True, bind=mount.bind
                )
            )
        if "{{" in mount.source:  # the node would expand it after this check
            yield Forbidden("a template in the source of a mount")
        elif is_socket_mount(mount):
            yield f"docker_socket={'engine' if container.engine_socket else 'cluster'}"
        elif mount.kind is MountKind.BIND:
            yield from _judge_bind_mount(mount)
        elif mount.kind is MountKind.IMAGE:  # Docker takes it from the node's cache
            yield f"image_mount={mount.source}"
        elif mount.kind not in (MountKind.VOLUME, MountKind.TMPFS):
            yield Forbidden(f"a mount of type {mount.kind.name.lower()}")


def _judge_bind_mount(mount: Mount) -> Iterator[str]:
    if ":" in mount.source:
        yield Forbidden("a host path with a colon")
        return
    # Relabelling for SELinux writes to the path, also in a read-only mount.
    is_read_only = mount.read_only and not (mount.bind and mount.bind.selinux)
    yield f"host_path={mount.source.rstrip('/') or '/'}{':ro' if is_read_only else ''}"


def judge_subpath(path: str) -> Iterator[str]:
    """Refuse a subpath that leaves its volume or image."""
    if path.startswith("/") or ".." in path.split("/"):
        yield Forbidden("a subpath outside its volume")


def judge_volume_name(volume: VolumeSpec, _project: str) -> Iterator[str]:
    """Refuse a name that Docker could read as a host path, before or after it is expanded."""
    if not _VOLUME_NAME.fullmatch(_PLAIN_PLACEHOLDER.sub("x", volume.name)):
        yield Forbidden("a volume name with other characters than letters, digits and _.-")


def judge_volume_options(volume: VolumeSpec, _project: str) -> Iterator[str]:
    """Yield every driver option: the local driver passes them to mount(2)."""
    for name, value in volume.driver_opts:
        if "{{" in _PLAIN_PLACEHOLDER.sub("", value):
            yield Forbidden("a template in a volume option")
        else:
            yield f"volume_option={name}={value}"


def judge_labels(labels: StringMap, project: str) -> Iterator[str]:
    """Refuse the labels by which dray and tools for Swarm know an object's owner."""
    for name, value in labels:
        if name.startswith(_RESERVED_LABEL_PREFIXES) or (name == _STACK_LABEL and value != project):
            yield Forbidden(f"the label {name}")


def judge_network_mode(task: TaskTemplate, _project: str) -> Iterator[str]:
    """Yield a network namespace that is not the project's."""
    if task.network_mode not in (NetworkMode.CLUSTER, NetworkMode.NONE, NetworkMode.SERVICE):
        target = f":{task.network_mode_target}" if task.network_mode_target else ""
        yield f"network_mode={task.network_mode.name.lower()}{target}"


def judge_port(port: PublishedPort, _project: str) -> Iterator[str]:
    """Yield a published port or range that a daemon of the node may need."""
    first, last = port.published, port.last_published
    if last and (first <= _SYSTEM_PORT_MAX or any(first <= used <= last for used in _DAEMON_PORTS)):
        yield f"port={first}" if first == last else f"port={first}-{last}"


def judge_affinities(extensions: ServiceExtensions, project: str) -> Iterator[str]:
    """Yield the rules that can match other projects' tasks, to find them or keep them away."""
    for rule in extensions.affinities:
        owner = rule.key.rpartition("/")[0]
        is_own = rule.target is AffinityTarget.SERVICE and owner in ("", project)
        if not is_own and rule.target is not AffinityTarget.NODE_LABEL:
            yield f"affinity={rule.key}"


def judge_route(route: IngressRoute, _project: str) -> Iterator[str]:
    """Refuse text that the proxy, which has every project's keys, would expand."""
    pairs = (text for pair in (*route.headers, *route.users) for text in pair)
    if any(map(_PROXY_PLACEHOLDER.search, (*route.hosts, route.path, *pairs))):
        yield Forbidden("a Caddy placeholder other than {http.request.*}")
