"""Expands Swarm-style template placeholders, such as the task slot and node name, in a task."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from dray.node.agent.core.container_request import AttemptSpec
from dray.node.runtime.interface import RefusalKind, Refused
from dray.templates.swarm import (
    PlaceholderValues,
    TemplateProblems,
    expand_container,
    expand_volume,
)

__all__ = ["build_placeholder_values", "expand_placeholders"]

# Swarm names processors as the kernel does, images name them as Go does.
_UNAME_ARCHITECTURES: Final[Mapping[str, str]] = {
    "amd64": "x86_64",
    "arm64": "aarch64",
    "arm": "armv7l",
    "386": "i686",
}


def build_placeholder_values(work: AttemptSpec, platform: str) -> PlaceholderValues:
    """Return the values of the placeholders for a task.

    Args:
        work: An attempt of it.
        platform: That of the node, such as "linux/amd64".
    """
    slot, (os, _, architecture) = work.task.slot, platform.partition("/")
    return PlaceholderValues(
        slot.project,
        slot.service,
        work.spec_entry.labels,
        slot=0 if work.spec_entry.is_global else slot.slot,
        task_id=work.task.task_id,
        node_id=work.node_id,
        node_name=work.node_name,
        os=os,
        architecture=_UNAME_ARCHITECTURES.get(architecture, architecture),
    )


def expand_placeholders(work: AttemptSpec, values: PlaceholderValues) -> AttemptSpec | Refused:
    """Return an attempt with the placeholders of its container and volumes filled in.

    The leader lists a volume as creatable by the name that the file gives it when each task that
    mounts it may make its own here, otherwise by the names of those that are pinned to this node.
    """
    template = work.spec_entry.template
    if not template.container.placeholders:
        return work
    errors: TemplateProblems = {}
    container = expand_container(template.container, values, errors)
    mounted = {mount.source for mount in container.mounts}
    volumes = tuple(
        expand_volume(volume, values, errors) if volume.key in mounted else volume
        for volume in work.project_parts.volumes
    )
    if errors:
        path, error = next(iter(errors.items()))
        return Refused(RefusalKind.INVALID, f"{'.'.join(map(str, path))}: {error}")
    creatable = frozenset(work.project_parts.creatable_volumes)
    creatable_here = {
        filled.name
        for volume, filled in zip(work.project_parts.volumes, volumes, strict=True)
        if volume.name in creatable
    }
    parts = replace(
        work.project_parts,
        volumes=volumes,
        creatable_volumes=tuple(sorted(creatable | creatable_here)),
    )
    entry = replace(work.spec_entry, template=replace(template, container=container))
    return replace(work, spec_entry=entry, project_parts=parts)
