"""Warns about what a service expects of its host, and a cluster cannot provide on every node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from dray.cluster.docker_sockets import access_of
from dray.cluster.host_ties import (
    HOST_NETWORK,
    acts_on_local_containers,
    find_host_ties,
    list_host_ports_called,
)
from dray.cluster.label_proxies import SCOPE_LABEL, is_label_proxy_service
from dray.cluster.notices import Notice, NoticeKind
from dray.cluster.port_ranges import expand_ports
from dray.model import GLOBAL_KINDS, MountKind, ProjectSpec, PublishMode, ServiceKey, ServiceSpec

_COMMON_DEVICES: Final = tuple(
    f"/dev/{name}"
    for name in ("fuse", "kmsg", "log", "net", "null", "random", "shm", "urandom", "zero")
)
_PIN_HINT: Final = "choose its node with deploy.placement.constraints"


def check_host_assumptions(
    services: Sequence[ServiceSpec], project: ProjectSpec
) -> Iterator[Notice]:
    """Yield warnings about these services of a project, unless the file says where they run."""
    if not services:
        return
    ties = find_host_ties({ServiceKey(project.name, spec.name): spec for spec in project.services})
    served = {key.service for tie in ties if tie.medium == HOST_NETWORK for key in tie.services}
    ports = (port for spec in project.services for port in expand_ports(spec.ports))
    everywhere = {port.published for port in ports if port.mode is PublishMode.INGRESS}
    for service in services:
        if service.mode.kind in GLOBAL_KINDS or service.placement.constraints:
            continue
        name, container = service.name, service.task.container
        yield from _check_socket(service)
        # Without a port, `localhost` is usually the service's own public name.
        if name not in served and list_host_ports_called(service) - everywhere - {0}:
            yield Notice(
                NoticeKind.HOST_PROGRAMS,
                name,
                f"{name} names its host, where it reaches published ports, but only those programs "
                f"on the host's network that run on the same node; {_PIN_HINT}",
            )
        if container.security.pid_mode == "host":
            text = f"{name} sees only the processes of its node; make it global, or {_PIN_HINT}"
            yield Notice(NoticeKind.HOST_PROCESSES, name, text)
        paths = [device.source for device in container.devices]
        paths += [mount.source for mount in container.mounts if mount.kind is MountKind.BIND]
        for path in paths:
            if path.startswith("/dev/") and not path.startswith(_COMMON_DEVICES):
                text = f"{name} uses {path}, which not every node may have; {_PIN_HINT}"
                yield Notice(NoticeKind.DEVICE, f"{path} for {name}", text)


def _check_socket(service: ServiceSpec) -> Iterator[Notice]:
    container = service.task.container
    if SCOPE_LABEL in dict(container.labels):
        return
    if acts_on_local_containers(service):
        fix = f"for all, set deploy.mode: global, or on a proxy the label {SCOPE_LABEL}=cluster"
        text = f"through Docker's socket, {service.name} reaches only the containers of its node"
        yield Notice(NoticeKind.LOCAL_SOCKET, service.name, f"{text}; {fix}", fix)
    elif (
        is_label_proxy_service(service)
        and (access := access_of(container))
        and not access.is_read_only
    ):
        yield Notice(
            NoticeKind.WRITABLE_SOCKET,
            service.name,
            f"{service.name} sees the containers of all nodes, but can change only those of its "
            "own; if it only reads, mount Docker's socket with `:ro`",
        )
