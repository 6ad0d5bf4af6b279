"""Lets all runs of a job have the volume whose name depends on its service.

A run is a service of its own, such as `backup-run-17`. So `{{.Service.Name}}` in the name of a
volume would give each run an empty one.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import Final

from dray.compose.project.rewrites.replica_volumes import mounted_volumes
from dray.model import ProjectSpec
from dray.templates.swarm import service_id, service_name

__all__ = ["with_job_volumes"]

_OF_SERVICE: Final = re.compile(r"{{\s*\.Service\.(Name|ID)\s*}}")


def with_job_volumes(project: ProjectSpec) -> ProjectSpec:
    """Return a project in which volumes of one job are named after the job, not after its runs."""
    users = Counter(source for service in project.services for source in mounted_volumes(service))
    jobs = {
        source: service.name
        for service in project.services
        if service.dray.schedule
        for source in mounted_volumes(service)
        if users[source] == 1
    }

    def named(template: str, job: str) -> str:
        told = {"Name": service_name(project.name, job), "ID": service_id(project.name, job)}
        return _OF_SERVICE.sub(lambda found: told[found[1]], template)

    volumes = tuple(
        replace(volume, name=named(volume.name, jobs[volume.key])) if volume.key in jobs else volume
        for volume in project.volumes
    )
    return replace(project, volumes=volumes)
