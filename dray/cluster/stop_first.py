"""Finds the exclusive resources that keep two tasks of a service from running at once."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from dray.data.databases import find_database_mounts, has_database_files
from dray.data.kinds import DataKind, classify_mount, writes_named_data
from dray.model import (
    GLOBAL_KINDS,
    MountKind,
    NetworkMode,
    PublishedPort,
    PublishMode,
    ServiceSpec,
    VolumeSpec,
)
from dray.templates.swarm import ValueScope, value_scope

# Devices that any number of programs have open at once.
_SHAREABLE_DEVICE_PATTERN: Final = re.compile(
    r"/dev/(null|zero|full|u?random|tty|fuse|kvm|kfd|vhost-net|vhost-vsock|net/tun|dri(/.*)?"
    r"|nvidia.*|dxg|snd(/.*)?|shm)|.*=.*"
)
_SOCKET_SUFFIXES: Final = (".sock", ".socket")
_TASK_PLACEHOLDER_PATTERN: Final = re.compile(r"\.Task\.(ID|Name)\b")


def stop_first_reason(service: ServiceSpec) -> str:
    """Return why two tasks of a service cannot run at once, forcing stop-first; or "".

    Both would need an exclusive resource. A host port counts even if another node has it free, so
    that an update's behaviour depends only on the file and can be predicted.
    """
    task = service.task
    if task.network_mode is NetworkMode.HOST:
        return "both would listen on the node's network (network_mode: host)"
    address = next((network.ipv4_address for network in task.networks if network.ipv4_address), "")
    address = address or next(
        (network.mac_address for network in task.networks if network.mac_address), ""
    )
    if address:
        return f"both would have the address {address}"
    port = next((port for port in service.ports if _is_fixed_host_port(port)), None)
    if port is not None:
        return f"both would have port {port.published} of the node (mode: host)"
    if has_database_files(task.container) and not find_database_mounts(task.container):
        return "the new task inherits the anonymous volume of its database"
    devices = (mapping.source for mapping in task.container.devices)
    device = next((path for path in devices if not _SHAREABLE_DEVICE_PATTERN.fullmatch(path)), "")
    return f"both would use {device}" if device else ""


def describe_second_writer(service: ServiceSpec, volumes: Collection[VolumeSpec]) -> str:
    """Return why a second task would write to files that a replica has to itself; or "".

    Replicas that share their files already have several writers, by their user's choice.

    Args:
        volumes: Those that the project declares.
    """
    container = service.task.container
    is_apart = service.mode.kind in GLOBAL_KINDS or service.placement.replicas_per_node_max == 1
    is_single = service.mode.kind not in GLOBAL_KINDS and service.replicas_most <= 1
    for mount in filter(writes_named_data, container.mounts):
        declared = volumes if mount.kind is MountKind.VOLUME else ()
        volume = next((volume for volume in declared if volume.key == mount.source), None)
        kind, name = classify_mount(mount, volume), volume.name if volume else mount.source
        is_socket = kind is DataKind.HOST_PATH and name.endswith(_SOCKET_SUFFIXES)
        is_always_new = container.placeholders and _TASK_PLACEHOLDER_PATTERN.search(name)
        if kind is DataKind.TMPFS_VOLUME or is_socket or is_always_new:
            continue
        has_own_name = container.placeholders and value_scope(name) is not ValueScope.SERVICE
        if has_own_name or (is_apart and not kind.is_remote):
            return f"both would write to {mount.target} (to overlap, mount it read-only)"
        if is_single:
            way_out = "mount it read-only or run several replicas"
            return f"both would write to {mount.target} (to overlap, {way_out})"
    return ""


def _is_fixed_host_port(port: PublishedPort) -> bool:
    """Return whether a port is one fixed host-mode port, not a range or a dynamic one."""
    return port.mode is PublishMode.HOST and port.published > 0 and not port.published_end
