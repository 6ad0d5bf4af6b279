"""Expands `{{.Service.Name}}` in a job's volume names, so that all its runs share the volume.

Each run is a separate service, such as `backup-run-17`, and would otherwise get an empty volume of
its own.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import Final

from dray.compose.project.rewrites.replica_volumes import mounted_volume_keys
from dray.model import ProjectSpec
from dray.templates.swarm import swarm_service_id, swarm_service_name

__all__ = ["name_volumes_after_jobs"]

_SERVICE_PLACEHOLDER: Final = re.compile(r"{{\s*\.Service\.(Name|ID)\s*}}")


def name_volumes_after_jobs(project: ProjectSpec) -> ProjectSpec:
    """Return a project in which volumes of one job are named after the job, not after its runs."""
    mount_counts = Counter(
        source for service in project.services for source in mounted_volume_keys(service)
    )
    jobs = {
        source: service.name
        for service in project.services
        if service.dray.schedule
        for source in mounted_volume_keys(service)
        if mount_counts[source] == 1
    }

    def expand_name(template: str, job: str) -> str:
        values = {
            "Name": swarm_service_name(project.name, job),
            "ID": swarm_service_id(project.name, job),
        }
        return _SERVICE_PLACEHOLDER.sub(lambda match: values[match[1]], template)

    volumes = tuple(
        replace(volume, name=expand_name(volume.name, jobs[volume.key]))
        if volume.key in jobs
        else volume
        for volume in project.volumes
    )
    return replace(project, volumes=volumes)
