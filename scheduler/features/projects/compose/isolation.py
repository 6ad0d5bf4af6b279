"""Rewrites a project as a preview, which shares nothing with any other project.

What has a harmless equivalent is renamed or dropped. The tenant policy refuses the rest.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from dataclasses import replace
from typing import Final

from dray.cluster.docker_sockets import is_socket_mount
from dray.compose import Loaded, Problem
from dray.data.kinds import DataKind, classify_path
from dray.model import (
    ContainerSpec,
    IngressRoute,
    Logging,
    Mount,
    MountKind,
    NetworkAttachment,
    NetworkSpec,
    ProjectSpec,
    ResourceLimits,
    ResourceReservations,
    Security,
    ServiceSpec,
    TaskTemplate,
    VolumeLoss,
    VolumeSpec,
)
from dray.names import dns_label
from dray.scheduler.access.core.policy.enforcement import build_preview_tenant, refuse_unmet_needs
from dray.scheduler.access.core.policy.fields import find_needs
from dray.scheduler.store.core.preview_records import PREVIEW_LABEL

REPLICAS_MAX: Final = 3  # enough for the members of a set
_PRIORITY: Final = -1_000
_OOM_SCORE_ADJ: Final = 500  # the kernel kills a preview before production
_CPU_SHARES: Final = 256  # a quarter of the default


def isolate_preview(loaded: Loaded, hosts: Set[str]) -> Loaded:
    """Return the preview of a project whose local paths are resolved, with what it lacks.

    Args:
        hosts: The host names that are the preview's own.

    Raises:
        PermissionDenied: It needs privileges on its node.
    """
    isolation = _Isolation(loaded.project, hosts)
    project = isolation.build_project()
    refuse_unmet_needs(build_preview_tenant(project.name), find_needs(project, project.name), "use")
    return replace(loaded, project=project, warnings=(*isolation.warnings, *loaded.warnings))


class _Isolation:
    """Rewrites one project, and collects warnings about changes that a user could notice."""

    def __init__(self, project: ProjectSpec, hosts: Set[str]) -> None:
        self.warnings: list[Problem] = []
        self._project = project
        self._hosts = hosts
        self._added_volumes: dict[str, VolumeSpec] = {}

    def build_project(self) -> ProjectSpec:
        project = self._project
        services = tuple(map(self._convert_service, project.services))
        volumes = [*map(self._convert_volume, project.volumes), *self._added_volumes.values()]
        return replace(
            project,
            services=services,
            networks=tuple(map(self._convert_network, project.networks)),
            volumes=tuple(sorted(volumes, key=lambda volume: volume.key)),
            # An external config is copied only if its owner shares it with the preview.
            configs=tuple(
                config
                if config.external
                else replace(config, name=self._rename(config.name), shared_with=(), labels=())
                for config in project.configs
            ),
            secrets=tuple(
                replace(secret, name=self._rename(secret.name), shared_with=(), labels=())
                for secret in project.secrets
            ),
            labels=(PREVIEW_LABEL,),
            backups=(),
        )

    def _warn(self, path: str, message: str, hint: str = "") -> None:
        self.warnings.append(Problem(None, path, message, hint))

    def _rename(self, name: str) -> str:
        prefix = f"{self._project.name}_"
        return name if name.startswith(prefix) else prefix + name

    def _convert_volume(self, volume: VolumeSpec) -> VolumeSpec:
        if volume.external or volume.driver_opts:
            self._warn(f"volumes.{volume.key}", "the preview gets an empty volume instead")
        return VolumeSpec(volume.key, self._rename(volume.name), local=volume.local)

    def _convert_network(self, network: NetworkSpec) -> NetworkSpec:
        if network.external:
            self._warn(f"networks.{network.key}", "the preview reaches no other project on it")
        name, has_ipv6 = self._rename(network.name), network.enable_ipv6
        return NetworkSpec(network.key, name, internal=network.internal, enable_ipv6=has_ipv6)

    def _convert_service(self, service: ServiceSpec) -> ServiceSpec:
        path = f"services.{service.name}"
        if service.ports:
            self._warn(f"{path}.ports", "a preview publishes no ports", "use x-dray.ingress")
        extensions = replace(
            service.dray,
            priority=_PRIORITY,
            preempt=False,
            affinities=(),
            tolerations=(),  # a taint reserves its node for production
            autoscale=None,
            canary=None,
            volume_loss=VolumeLoss.WAIT,
            volume_loss_max_s=0.0,
            ingress=tuple(self._convert_routes(service)),
        )
        return replace(
            service,
            task=self._convert_task(service.task, path),
            mode=replace(service.mode, replicas=min(service.mode.replicas, REPLICAS_MAX)),
            ports=(),
            labels=(),
            dray=extensions,
        )

    def _convert_routes(self, service: ServiceSpec) -> Iterator[IngressRoute]:
        for route in service.dray.ingress:
            if route.host in self._hosts:
                aliases = tuple(host for host in route.redirect_from if host in self._hosts)
                yield replace(route, redirect_from=aliases, certificate="", shared_with=())
            else:
                self._warn(
                    f"services.{service.name}.x-dray.ingress",
                    f"the preview does not get {route.host}",
                    "use a host name that contains ${DRAY_PREVIEW}",
                )

    def _convert_task(self, task: TaskTemplate, path: str) -> TaskTemplate:
        names = (task.container_name,) if task.container_name else ()
        networks = tuple(
            NetworkAttachment(
                nic.network,
                tuple(dict.fromkeys((*nic.aliases, *names))),
                priority=nic.priority,
                gateway_priority=nic.gateway_priority,
                interface_name=nic.interface_name,
            )
            for nic in task.networks
        )
        return replace(
            task,
            container=self._convert_container(task.container, path),
            reservations=ResourceReservations(),  # they could leave production without a node
            networks=networks,
            container_name="",
        )

    def _convert_container(self, container: ContainerSpec, path: str) -> ContainerSpec:
        mounts = (self._convert_mount(mount, path) for mount in container.mounts)
        return replace(
            container,
            mounts=tuple(filter(None, mounts)),
            limits=self._convert_limits(container.limits),
            security=self._convert_security(container.security, path),
            logging=container.logging if self._is_safe(container.logging) else Logging(),
            labels=(),  # by these, proxies and Prometheus would take it for production
            engine_socket=False,
            read_metrics=False,
        )

    def _is_safe(self, part: object) -> bool:
        return not any(find_needs(part, self._project.name))

    def _convert_limits(self, limits: ResourceLimits) -> ResourceLimits:
        return replace(
            limits,
            cpu_shares=_CPU_SHARES,
            cpu_rt_period_us=None,
            cpu_rt_runtime_us=None,
            oom_kill_disable=False,
            oom_score_adj=_OOM_SCORE_ADJ,
            blkio=None,
            storage_opt=(),
            ulimits=tuple(filter(self._is_safe, limits.ulimits)),
        )

    def _convert_security(self, security: Security, path: str) -> Security:
        """Drop what only tunes most containers, such as MySQL's `cap_add: [SYS_NICE]`."""
        is_safe, options = self._is_safe, security.security_opt
        kept = replace(
            security,
            cap_add=tuple(name for name in security.cap_add if is_safe(Security(cap_add=(name,)))),
            security_opt=tuple(text for text in options if is_safe(Security(security_opt=(text,)))),
            sysctls=tuple(pair for pair in security.sysctls if is_safe(Security(sysctls=(pair,)))),
            cgroup_parent="",
        )
        for key in ("cap_add", "security_opt", "sysctls"):
            if getattr(kept, key) != getattr(security, key):
                self._warn(f"{path}.{key}", "the preview gets only what a tenant may use")
        return kept

    def _convert_mount(self, mount: Mount, path: str) -> Mount | None:
        """Replace a node's data directory with a volume, and drop any other of its paths."""
        if mount.kind is not MountKind.BIND:
            return mount
        source = mount.source.rstrip("/") or "/"
        is_data = classify_path(source) is DataKind.HOST_PATH and not is_socket_mount(mount)
        if mount.read_only or not is_data:
            self._warn(f"{path}.volumes", f"the preview does not get the node's {source}")
            return None
        self._warn(f"{path}.volumes", f"the preview gets an empty volume instead of {source}")
        key = f"host-{dns_label(source)}"
        volume = VolumeSpec(key, self._rename(key))
        self._added_volumes[key] = volume
        return Mount(MountKind.VOLUME, key, mount.target)
