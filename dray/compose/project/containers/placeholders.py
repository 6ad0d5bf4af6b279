"""Sets the `placeholders` flag on services that use templates such as `{{.Task.Slot}}`."""

from __future__ import annotations

from dataclasses import replace

from dray.model import MountKind, ProjectSpec, ServiceSpec
from dray.templates.swarm import container_has_placeholders

__all__ = ["flag_templated_services"]


def flag_templated_services(project: ProjectSpec) -> ProjectSpec:
    """Return a project with the `placeholders` flag set on containers that use them.

    Services without any keep the spec that they had in earlier releases, and run on any node.
    """
    volumes = {volume.key: volume for volume in project.volumes}
    configs = {config.key for config in project.configs if config.template_driver}
    secrets = {secret.key for secret in project.secrets if secret.template_driver}

    def with_flag(service: ServiceSpec) -> ServiceSpec:
        container = service.task.container
        mounted = [
            volumes[mount.source]
            for mount in container.mounts
            if mount.kind is MountKind.VOLUME and mount.source in volumes
        ]
        has_files = not configs.isdisjoint(config.source for config in container.configs)
        has_files |= not secrets.isdisjoint(secret.source for secret in container.secrets)
        if not has_files and not container_has_placeholders(container, mounted):
            return service
        container = replace(container, placeholders=True)
        return replace(service, task=replace(service.task, container=container))

    return replace(project, services=tuple(map(with_flag, project.services)))
