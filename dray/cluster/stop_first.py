"""Finds the exclusive resources that keep two tasks of a service from running at once."""

from __future__ import annotations

import re
from typing import Final

from dray.data.databases import has_database_files
from dray.model import NetworkMode, PublishedPort, PublishMode, ServiceSpec

# Devices that any number of programs have open at once.
_SHAREABLE_DEVICE_PATTERN: Final = re.compile(
    r"/dev/(null|zero|full|u?random|tty|fuse|kvm|kfd|vhost-net|vhost-vsock|net/tun|dri(/.*)?"
    r"|nvidia.*|dxg|snd(/.*)?|shm)|.*=.*"
)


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
    if has_database_files(task.container):
        return "both would write to the files of one database"
    devices = (mapping.source for mapping in task.container.devices)
    device = next((path for path in devices if not _SHAREABLE_DEVICE_PATTERN.fullmatch(path)), "")
    return f"both would use {device}" if device else ""


def _is_fixed_host_port(port: PublishedPort) -> bool:
    """Return whether a port is one fixed host-mode port, not a range or a dynamic one."""
    return port.mode is PublishMode.HOST and port.published > 0 and not port.published_end
