"""Runs the checks of `dray up` that need no cluster: request size and local bind mounts."""

from __future__ import annotations

import posixpath
from typing import TYPE_CHECKING

from dray.cli.compose.local_files import read_source
from dray.cli.compose.local_mounts import LocalFiles
from dray.cli.compose.mount_plan import ClusterFacts, plan_mounts
from dray.client.large import apply_requests
from dray.compose import LoadRequest, Problem
from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.compose.canonical.config import Canonical
    from dray.model import ProjectSpec

__all__ = ["mount_warnings", "request_refusals"]


def request_refusals(project: ProjectSpec, canonical: Canonical) -> tuple[Problem, ...]:
    """Return why no request can carry a project, such as a service that is too large."""
    try:
        apply_requests(project, {})
    except DrayError as error:
        field = error.context.get("field", "")
        position = canonical.where(tuple(field.split("."))) if field else None
        return (Problem(position, "", error.message, error.hint),)
    return ()


def mount_warnings(
    project: ProjectSpec, canonical: Canonical, request: LoadRequest
) -> list[Problem]:
    """Return the bind mounts that a first `dray up` to a remote cluster refuses."""
    directory = request.project_directory or posixpath.dirname(request.files[0])
    files = LocalFiles(directory, read_source, canonical.local_sources)
    return plan_mounts(project, canonical.config, files, ClusterFacts()).refusals
