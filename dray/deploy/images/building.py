"""Builds the images of a project, for the platforms of their nodes."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Collection, Iterable, Mapping
from typing import Any, TextIO, TypeAlias, cast

from dray.client import Client
from dray.clock import SystemClock
from dray.cluster.platforms import (
    ServiceTargets,
    choose_platforms,
    find_targets,
    normalize_platform,
)
from dray.compose import Build, Loaded
from dray.deploy.images.build_command import make_build_command
from dray.deploy.images.build_graph import order_builds_by_dependency
from dray.deploy.images.build_variables import pass_arguments, pass_secrets
from dray.deploy.images.docker_client import (
    REMOTE_BUILD_HINT,
    build_image,
    fetch_engine_platform,
    tag_image,
)
from dray.deploy.images.image_transfer import (
    ALL_NODES_TIMEOUT_S,
    POLL_INTERVAL_S,
)
from dray.errors import FailedPrecondition, NotFound
from dray.model import NodeCondition, ProjectSpec
from dray.utils.polling import poll
from dray.views import Task

Targets: TypeAlias = Mapping[str, ServiceTargets]  # by service


async def fetch_targets(
    client: Client, project: ProjectSpec, deployed: ProjectSpec | None
) -> Targets:
    """Return the platforms of each service's nodes, waiting briefly for those of a new leader."""
    async for _ in poll(SystemClock(), POLL_INTERVAL_S, ALL_NODES_TIMEOUT_S):
        nodes = (await client.list_nodes()).nodes
        if all(node.info or node.condition is not NodeCondition.UNKNOWN for node in nodes):
            break
    tasks: Iterable[Task] = ()
    with contextlib.suppress(NotFound):
        tasks = (await client.list_tasks(project.name)).tasks
    return find_targets(project, deployed, nodes, tasks)


def _list_users(build: Build, loaded: Loaded, targets: Targets) -> list[ServiceTargets]:
    """Return the targets of the services that run a build's image, or one that is built on it."""
    dependents = (
        other
        for other in loaded.builds
        if (other.bases or other.options.get("additional_contexts"))
        and build in order_builds_by_dependency(loaded.builds, {other.service})
    )
    runners = {name for user in (build, *dependents) for name in (user.service, *user.runners)}
    selected = (spec.name for spec in loaded.project.services)
    return [targets[name] for name in selected if name in targets and name in runners]


def _list_requested_platforms(build: Build, loaded: Loaded) -> tuple[str, ...]:
    """Return the platforms that the user has chosen for a build; empty: the nodes decide."""
    services = cast("dict[str, Any]", loaded.config["services"])
    listed: Any = build.options.get("platforms") or ()
    platform = services[build.service].get("platform") or loaded.default_platform
    if listed and platform and normalize_platform(platform) not in map(normalize_platform, listed):
        raise FailedPrecondition(
            f"`build.platforms` of {build.service} lacks {platform}, the DOCKER_DEFAULT_PLATFORM",
            hint="add it there, or unset the variable",
        )
    return tuple(listed) or ((platform,) if platform else ())


def choose_build_platforms(build: Build, loaded: Loaded, targets: Targets) -> Collection[str]:
    """Return the platforms that the user has chosen for a build, or else those of its nodes."""
    return _list_requested_platforms(build, loaded) or choose_platforms(
        _list_users(build, loaded, targets)
    )


def run_builds(
    builds: Collection[Build],
    loaded: Loaded,
    environment: Mapping[str, str],
    err: TextIO | None,
    targets: Targets,
) -> None:
    """Run some of a project's builds in turn. Without `err`, only a failure quotes their output."""
    images = {spec.service: spec.image for spec in loaded.builds}
    native = fetch_engine_platform() if builds else ""
    for spec in builds:
        platforms = _list_requested_platforms(spec, loaded)
        best = choose_platforms(_list_users(spec, loaded, targets))
        if not platforms and best and native not in best:
            platforms = (min(best),)
        secrets, variables = pass_secrets(loaded, spec)
        resolved, arguments = pass_arguments(loaded, spec, environment)
        command = make_build_command(resolved, secrets, images, ",".join(platforms))
        try:
            build_image(command, err or io.StringIO(), {**environment, **arguments, **variables})
        except FailedPrecondition as error:  # its output went to the terminal, unread
            if foreign := sorted(set(map(normalize_platform, platforms)) - {native}):
                error.hint = (
                    f"this Docker is {native}, and needs buildx and an emulator for {foreign[0]}; "
                    f"if it lacks them (`exec format error`), {REMOTE_BUILD_HINT}"
                )
            raise
        # BuildKit of Docker 20 records no time for its tag, which tells that a cached build is new.
        with contextlib.suppress(FailedPrecondition):  # a builder may keep the image to itself
            tag_image(spec.image, spec.image)
