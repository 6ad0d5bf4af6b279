"""Finds services that reach each other through their host, and so must share a node.

Ports in ingress mode tie nothing: every node serves them, also on 127.0.0.1 and `host-gateway`.
Neither do global services, which are on every node.
"""

from __future__ import annotations

import posixpath
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.cluster.docker_sockets import reaches_docker
from dray.cluster.label_proxies import is_label_proxy_service
from dray.model import (
    GLOBAL_KINDS,
    MountKind,
    NetworkMode,
    PublishMode,
    ServiceKey,
    ServiceSpec,
    is_everywhere,
)

_Services: TypeAlias = Mapping[ServiceKey, ServiceSpec]

HOST_NETWORK: Final = "the host's network"
_LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "[::1]")
_GATEWAY_ADDRESS: Final = "172.17.0.1"  # of Docker's default bridge
# Where containers leave sockets for each other, unlike those of the host's own daemons.
_RUNTIME_PATH: Final = re.compile(
    r"(?:/dev/shm)(?:/|$)|/run/(?!(?:avahi-daemon|containerd|dbus|docker|dray|libvirt|lock|log|netns"
    r"|podman|systemd|udev|user|utmp|xtables)(?:[./]|$))"
)
# The labels by which tools select the containers that they enter, stop or restart.
_TOOL_LABELS: Final = ("autoheal", "chadburn", "deck-chores", "docker-volume-backup", "ofelia")


@dataclass(frozen=True, slots=True)
class HostTie:
    """Services that belong on one node.

    Attributes:
        medium: What they share, for messages: a path, or a phrase.
        dependents: Those that cannot work on another node. Empty: the tie is only likely.
    """

    medium: str
    services: frozenset[ServiceKey]
    dependents: frozenset[ServiceKey] = frozenset()


def find_host_ties(services: _Services) -> list[HostTie]:
    """Return the ties among services; only paths tie those of different projects."""
    users = {key.project for key, spec in services.items() if _uses_host(spec)}  # usually few
    movable = {
        key: spec
        for key, spec in services.items()
        if key.project in users
        and spec.mode.kind not in GLOBAL_KINDS
        and not 0 < spec.placement.replicas_per_node_max < spec.mode.replicas
    }
    ties = list(_find_path_ties(movable))
    projects: defaultdict[str, dict[ServiceKey, ServiceSpec]] = defaultdict(dict)
    for key, spec in movable.items():
        if spec.mode.replicas == 1:  # several replicas are meant to be apart
            projects[key.project][key] = spec
    for project in projects.values():
        if len(project) > 1:
            ties += (
                *_find_network_ties(project),
                *_find_tool_ties(project),
                *_find_namespace_ties(project),
            )
    # A guess must not leave a service pending on a node that has no capacity for its reservations.
    ties = [
        tie
        if tie.dependents
        else HostTie(
            tie.medium, frozenset(key for key in tie.services if not _reserves(services[key]))
        )
        for tie in ties
    ]
    return [tie for tie in ties if len(tie.services) > 1]


def list_host_ports_called(spec: ServiceSpec) -> set[int]:
    """Return the ports of its host that a service's settings name; 0 for the host without one."""
    container = spec.task.container
    if not (names := _list_host_names(spec)):
        return set()
    values = (variable.value or "" for variable in container.environment)
    text = " ".join((*(container.entrypoint or ()), *(container.command or ()), *values))
    pattern = rf"(?<![\w.-])(?:{'|'.join(map(re.escape, names))})(?![\w.-])(?::([0-9]{{1,5}}))?"
    return {int(port or 0) for port in re.findall(pattern, text)}


def acts_on_local_containers(spec: ServiceSpec) -> bool:
    """Return whether a service has Docker's socket, and sees only its node's containers there."""
    return reaches_docker(spec.task.container) and not is_label_proxy_service(spec)


def _uses_host(spec: ServiceSpec) -> bool:
    container, security = spec.task.container, spec.task.container.security
    return bool(
        container.extra_hosts
        or security.ipc_mode
        or security.pid_mode
        or spec.task.network_mode is NetworkMode.HOST
        or (container.mounts and MountKind.BIND in [mount.kind for mount in container.mounts])
    )


def _list_host_names(spec: ServiceSpec) -> list[str]:
    hosts = spec.task.container.extra_hosts
    names = [name for name, address in hosts if address in ("host-gateway", _GATEWAY_ADDRESS)]
    return [*names, *_LOOPBACK_NAMES] if spec.task.network_mode is NetworkMode.HOST else names


def _reserves(spec: ServiceSpec) -> bool:
    wanted = spec.task.reservations
    return any(
        (wanted.cpu_millis, wanted.memory_bytes, wanted.disk_bytes, wanted.gpu, wanted.generic)
    )


def _find_network_ties(project: _Services) -> Iterator[HostTie]:
    clients = {key: spec for key, spec in project.items() if _list_host_names(spec)}
    if not clients:
        return
    on_host = {key for key, spec in clients.items() if spec.task.network_mode is NetworkMode.HOST}
    ports = [(key, port) for key, spec in project.items() for port in spec.ports]
    servers = on_host | {key for key, port in ports if port.mode is PublishMode.HOST}
    everywhere = {
        number
        for _, port in ports
        if port.mode is PublishMode.INGRESS
        for number in range(port.published, port.published + port.count)
    }
    if servers:
        dependents = (key for key in clients if list_host_ports_called(clients[key]) - everywhere)
        yield HostTie(HOST_NETWORK, frozenset({*clients, *servers}), frozenset(dependents))


def _find_namespace_ties(project: _Services) -> Iterator[HostTie]:
    settings = [(key, spec.task.container.security) for key, spec in project.items()]
    if ipc := frozenset(key for key, security in settings if security.ipc_mode == "host"):
        yield HostTie("the host's IPC namespace", ipc)
    if pid := frozenset(key for key, security in settings if security.pid_mode == "host"):
        yield HostTie("the host's processes", pid)


def _find_tool_ties(project: _Services) -> Iterator[HostTie]:
    if tools := frozenset(key for key, spec in project.items() if acts_on_local_containers(spec)):
        prefixes = {*_TOOL_LABELS, *(tool.service for tool in tools)}
        targets = {
            key
            for key, spec in project.items()
            if any(name.partition(".")[0] in prefixes for name, _ in spec.task.container.labels)
        }
        if targets - tools:
            yield HostTie("Docker's socket", tools | targets, tools)


def _find_path_ties(services: _Services) -> Iterator[HostTie]:
    """Tie the users of a path, and of directories above it, if one of them may write."""
    writes_by_path: defaultdict[str, dict[ServiceKey, bool]] = defaultdict(dict)
    for key, spec in services.items():
        for mount in spec.task.container.mounts:
            if mount.kind is MountKind.BIND and "{{" not in mount.source:
                path = re.sub("^/var/run/", "/run/", posixpath.normpath(mount.source))
                if _RUNTIME_PATH.match(path) or not is_everywhere(path):
                    users = writes_by_path[path]
                    users[key] = users.get(key, False) or not mount.read_only
    for path, exact in writes_by_path.items():
        users, parent = dict(exact), path
        while parent := parent.rpartition("/")[0]:
            for key, may_write in writes_by_path.get(parent, {}).items():
                users[key] = users.get(key, False) or may_write
        if len(users) > 1 and any(users.values()):
            yield from _tie_path_users(path, users, exact)


def _tie_path_users(
    path: str, users: Mapping[ServiceKey, bool], exact: Mapping[ServiceKey, bool]
) -> Iterator[HostTie]:
    # Browsers mount all of /dev/shm only for its size.
    is_socket_path = bool(_RUNTIME_PATH.match(path)) and path != "/dev/shm"  # noqa: S108 - compared
    by_project: defaultdict[str, set[ServiceKey]] = defaultdict(set)
    for key in users:
        by_project[key.project].add(key)
    for keys in map(frozenset, by_project.values()):
        is_nested = not keys <= exact.keys() and any(key in exact for key in keys)
        if is_nested or is_everywhere(path):  # otherwise the path's pin keeps them together
            yield HostTie(path, keys, keys if is_nested or is_socket_path else frozenset())
    # Services of one name are copies of a project, whose data must not be mixed.
    if len(by_project) > 1 and len({key.service for key in users}) == len(users):
        dependents = (key for key in exact if is_socket_path or not users[key])
        yield HostTie(path, frozenset(users), frozenset(dependents))
