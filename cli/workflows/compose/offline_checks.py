"""Runs the checks of `dray up` that need no cluster: request size and local bind mounts."""

from __future__ import annotations

import posixpath
from typing import TYPE_CHECKING

from dray.client.large import split_into_apply_requests
from dray.compose import LoadRequest, Problem
from dray.compose.mounts.directory_plan import plan_directories
from dray.compose.mounts.local_mounts import LocalMountSources, MountSourceKind
from dray.compose.mounts.mount_plan import (
    ClusterFacts,
    has_config_file_name,
    iter_bind_mounts,
    make_mount_problem,
    plan_mounts,
)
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
    """Return the bind mounts that a first `dray up` to a remote cluster refuses or warns of."""
    directory = request.project_directory or posixpath.dirname(request.files[0])
    files = LocalMountSources(directory, read_mount_source, canonical.local_sources)
    cluster = ClusterFacts(has_directories=True)
    plan = plan_directories(project, files, cluster)
    problems = plan_mounts(plan.project, canonical.config, files, cluster).refusals
    volumes = {path.path for path in plan.paths if path.key}
    for bind in (bind for bind in iter_bind_mounts(project) if bind.path in volumes):
        is_missing = files.read_source(bind.path).kind is MountSourceKind.MISSING
        if is_missing and has_config_file_name(bind.mount):
            text = f"{files.format_path(bind.path)} does not exist, so it becomes a directory"
            problems.append(make_mount_problem(canonical.config, bind, text, ""))
    return problems
