"""Marks the services in which placeholders such as `{{.Task.Slot}}` are to be filled in."""

from __future__ import annotations

from dataclasses import replace

from dray.model import MountKind, ProjectSpec, ServiceSpec
from dray.templates.swarm import is_template

__all__ = ["with_placeholders"]


def with_placeholders(project: ProjectSpec) -> ProjectSpec:
    """Return a project whose containers say whether they have placeholders.

    Those without any stay as they were before there were placeholders, and run on any node.
    """
    volumes = {each.key: each for each in project.volumes}
    configs = {each.key for each in project.configs if each.template_driver}
    secrets = {each.key for each in project.secrets if each.template_driver}

    def marked(service: ServiceSpec) -> ServiceSpec:
        container = service.task.container
        mounted = [
            volumes[mount.source]
            for mount in container.mounts
            if mount.kind is MountKind.VOLUME and mount.source in volumes
        ]
        has_files = not configs.isdisjoint(each.source for each in container.configs)
        has_files |= not secrets.isdisjoint(each.source for each in container.secrets)
        if not has_files and not is_template(container, mounted):
            return service
        container = replace(container, placeholders=True)
        return replace(service, task=replace(service.task, container=container))

    return replace(project, services=tuple(map(marked, project.services)))
