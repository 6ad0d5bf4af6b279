"""Runs the checks of `dray up` that need no cluster: request size and local bind mounts."""

from __future__ import annotations

import posixpath
from typing import TYPE_CHECKING

from dray.client.large import split_into_apply_requests
from dray.compose import LoadRequest, Problem
from dray.compose.mounts.directory_plan import plan_directories
from dray.compose.mounts.local_mounts import LocalMountSources
from dray.compose.mounts.mount_plan import ClusterFacts, plan_mounts
from dray.deploy.local_files import read_mount_source
from dray.errors import DrayError
from dray.model import ProjectSpec

if TYPE_CHECKING:
    from dray.compose.canonical.config import CanonicalProject


def find_request_problems(project: ProjectSpec, canonical: CanonicalProject) -> tuple[Problem, ...]:
    """Return why no request can carry a project, such as a service that is too large."""
    try:
        split_into_apply_requests(project, {})
    except DrayError as error:
        field = error.context.get("field", "")
        position = canonical.position_of(tuple(field.split("."))) if field else None
        return (Problem(position, "", error.message, error.hint),)
    return ()


def find_mount_problems(
    project: ProjectSpec, canonical: CanonicalProject, request: LoadRequest
) -> list[Problem]:
    """Return the bind mounts that a first `dray up` to a remote cluster refuses."""
    directory = request.project_directory or posixpath.dirname(request.files[0])
    files = LocalMountSources(directory, read_mount_source, canonical.local_sources)
    cluster = ClusterFacts(has_directories=True)
    project = plan_directories(project, files, cluster).project
    return plan_mounts(project, canonical.config, files, cluster).refusals
