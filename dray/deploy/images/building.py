"""Builds the images of a project, pushes them, and names them by their content."""

from __future__ import annotations

import contextlib
import dataclasses
import io
from collections.abc import Collection, Iterable, Mapping
from typing import Any, TextIO, TypeAlias, cast

from dray.client import Client
from dray.clock import SystemClock
from dray.compose import Build, Loaded
from dray.deploy.images.build_command import make_build_command, select_builds
from dray.deploy.images.build_graph import order_builds_by_dependency
from dray.deploy.images.build_variables import pass_arguments, pass_secrets
from dray.deploy.images.docker_client import (
    REMOTE_BUILD_HINT,
    LocalImage,
    build_image,
    fetch_engine_platform,
    has_docker_command,
    inspect_local_images,
    push_image,
    tag_image,
)
from dray.deploy.images.image_transfer import (
    ALL_NODES_TIMEOUT_S,
    POLL_INTERVAL_S,
    get_content_reference,
    select_images_to_send,
    with_content_references,
    with_reference,
)
from dray.deploy.images.platforms import (
    ServiceTargets,
    choose_platforms,
    find_targets,
    list_node_platforms,
    normalize_platform,
    restrict_to_platforms,
)
from dray.deploy.options import DeployOptions, DeployOutput
from dray.errors import FailedPrecondition, NotFound
from dray.images import names_registry
from dray.model import NodeCondition, ProjectSpec
from dray.utils.polling import poll
from dray.views import Task
lazy from dray.deploy.images.base_images import pull_base_images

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


def build_images(
    options: DeployOptions,
    output: DeployOutput,
    loaded: Loaded,
    environment: Mapping[str, str],
    deployed: ProjectSpec | None,
    *,
    targets: Targets,
) -> tuple[Loaded, dict[str, LocalImage]]:
    """Build and push what is asked for, missing or of the wrong platform; name it by its content.

    Returns:
        The project with those names, and the images that the nodes are to be given, by name.

    Raises:
        FailedPrecondition: A build or push failed, an image is neither here nor anywhere else, or
            no node can run it.
    """
    builds = []
    if not options.no_build and not options.dry_run:
        present = {} if options.build else _inspect_built_images(loaded.builds)
        present = _drop_foreign_images(output, loaded, present, targets)
        services = cast("dict[str, Any]", loaded.config["services"])
        builds = select_builds(loaded.builds, services, present, is_forced=options.build)
        if options.build and options.pull == "always":
            builds = pull_base_images(builds, output)
        run_builds(
            builds, loaded, environment, None if options.quiet_build else output.err, targets
        )
        _push_images(output, loaded, deployed)
    names = {service.name for service in loaded.project.services}
    # Without the services that they build on.
    selected = tuple(spec for spec in loaded.builds if spec.service in names)
    loaded = dataclasses.replace(loaded, builds=selected)
    try:
        local = _inspect_built_images(loaded.builds) if has_docker_command() else {}
    except FailedPrecondition:
        if not options.no_build:
            raise
        local = {}  # without an engine there are none; the nodes pull what a registry has
    if not options.dry_run:
        _check_images_exist(loaded, local)
    elif not options.no_build:
        local = _drop_foreign_images(output, loaded, local, targets)
    # A registry may have more platforms of an image than were pulled: only a build knows them all.
    known = {target.deployed_image: target.deployed_platforms for target in targets.values()}
    for name in filter(names_registry, local.keys() - {spec.image for spec in builds}):
        platforms = known.get(get_content_reference(name, local), ())
        local[name] = dataclasses.replace(local[name], platforms=platforms)
    loaded = _follow_builds(output, loaded, selected, local, deployed, is_forced=options.build)
    return _use_images(output, loaded, local, targets), _tag_images(options, loaded.builds, local)


def use_shared_images(
    options: DeployOptions,
    output: DeployOutput,
    loaded: Loaded,
    builds: Iterable[Build],
    deployed: ProjectSpec | None,
    *,
    targets: Targets,
) -> tuple[Loaded, dict[str, LocalImage]]:
    """Use the local images that unselected services have built; returns as `build_images` does.

    A reference that is deployed as written stays, so that its containers are kept.
    """
    written = (
        {spec.task.container.image.reference for spec in deployed.services} if deployed else ()
    )
    wanted = {
        spec.name
        for spec in loaded.project.services
        if spec.task.container.image.reference not in written
    }
    wanted -= {name for build in loaded.builds for name in build.runners}
    shared = tuple(b for b in builds if wanted & {*b.runners} and not names_registry(b.image))
    try:
        local = _inspect_built_images(shared) if shared and has_docker_command() else {}
    except FailedPrecondition:  # no engine
        local = {}
    loaded = _follow_builds(output, loaded, shared, local, deployed, is_forced=False)
    return _use_images(output, loaded, local, targets), _tag_images(options, shared, local)


def _follow_builds(
    output: DeployOutput,
    loaded: Loaded,
    builds: Iterable[Build],
    local: Mapping[str, LocalImage],
    deployed: ProjectSpec | None,
    *,
    is_forced: bool,
) -> Loaded:
    """Return the project in which the services that run a local build spell its name as it does.

    A service that is deployed in its own spelling, as earlier releases did, keeps its containers
    until there is a new build.
    """
    stored = {spec.name: spec for spec in deployed.services} if deployed else {}
    in_use = {spec.task.container.image.reference for spec in stored.values()}
    services = {spec.name: spec for spec in loaded.project.services}
    for build in (build for build in builds if build.image in local):
        is_new = is_forced or get_content_reference(build.image, local) not in in_use
        for name in services.keys() & build.runners:
            spec, old = services[name], stored.get(name)
            written = spec.task.container.image.reference
            if written != build.image and old and old.task.container.image.reference == written:
                if old.image_pin and old.image_pin.digest == local[build.image].registry_digest:
                    continue
                if not is_new:
                    output.warn(
                        f"warning: {name} may not run the image that {build.service} has built; "
                        "`dray up --build` updates it"
                    )
                    continue
            services[name] = with_reference(spec, build.image)
    project = dataclasses.replace(loaded.project, services=tuple(services.values()))
    return dataclasses.replace(loaded, project=project)


def _use_images(
    output: DeployOutput, loaded: Loaded, local: Mapping[str, LocalImage], targets: Targets
) -> Loaded:
    """Return the project with local images named by content, on the nodes that can run them."""
    project, warnings = restrict_to_platforms(
        with_content_references(loaded.project, local),
        {get_content_reference(name, local): image.platforms for name, image in local.items()},
        targets,
    )
    for warning in warnings:
        output.warn(f"warning: {warning}")
    return dataclasses.replace(loaded, project=project)


def _tag_images(
    options: DeployOptions, builds: tuple[Build, ...], local: Mapping[str, LocalImage]
) -> dict[str, LocalImage]:
    images = select_images_to_send(builds, local)
    if not options.dry_run:
        for reference, image in images.items():
            tag_image(image.image_id, reference)
    return images


def _inspect_built_images(builds: Iterable[Build]) -> dict[str, LocalImage]:
    """Return the built images that exist locally.

    A multi-platform image is identified by its id, which covers all platforms, and is sent whole.
    """
    images = inspect_local_images(spec.image for spec in builds)
    for spec in builds:
        if (image := images.get(spec.image)) is None:
            continue
        platforms: Any = spec.options.get("platforms") or ()
        if len(platforms) > 1:
            image = dataclasses.replace(image, content_digest="", layers=())
        elif image.architecture:
            platforms = (f"linux/{image.architecture}",)
        images[spec.image] = dataclasses.replace(
            image, platforms=image.platforms or tuple(platforms)
        )
    return images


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


def _drop_foreign_images(
    output: DeployOutput, loaded: Loaded, local: Mapping[str, LocalImage], targets: Targets
) -> dict[str, LocalImage]:
    """Return the local images without those that have to be built for another platform."""
    kept, services = dict(local), cast("dict[str, Any]", loaded.config["services"])
    for build in loaded.builds:
        image = kept.get(build.image)
        if not image or not image.platforms:
            continue
        if names_registry(build.image) and image.registry_digest:
            continue  # it may have been pulled, and a build would overwrite the registry's tag
        users = _list_users(build, loaded, targets)
        reference = get_content_reference(build.image, local)
        platform = services[build.service].get("platform")
        if not platform and any(user.running and user.is_unrestricted(reference) for user in users):
            continue  # an upgrade replaces no container
        fitting = list_node_platforms(image.platforms)
        if requested := (platform,) if platform else _list_requested_platforms(build, loaded):
            missing = frozenset(map(normalize_platform, requested)) - fitting
        else:
            best = choose_platforms(users)
            missing = frozenset() if best & fitting else best
        if missing:
            has, needs = ", ".join(image.platforms), ", ".join(sorted(missing))
            output.warn(
                f"note: the local {build.image} is for {has}, and needs a build for {needs}"
            )
            del kept[build.image]
    return kept


def _check_images_exist(loaded: Loaded, local: Collection[str]) -> None:
    """Refuse a service whose image can only come from a local build and was not built."""
    services = cast("dict[str, Any]", loaded.config["services"])
    for spec in loaded.builds:
        if spec.image not in local and not services[spec.service].get("image"):
            raise FailedPrecondition(
                f"the image of {spec.service} has to be built, and --no-build forbids it",
                hint="omit --no-build, or name an image in a registry with `image:`",
            )


def _push_images(output: DeployOutput, loaded: Loaded, deployed: ProjectSpec | None) -> None:
    """Push the images that their registries lack."""
    references = [spec.image for spec in loaded.builds if names_registry(spec.image)]
    to_push = {
        reference: image
        for reference, image in inspect_local_images(references).items()
        # With containerd's store even an unpushed image has a digest, equal to its id.
        if image.registry_digest in {"", image.image_id}
    }
    # What a project has deployed, its registry has.
    pushed = {
        spec.task.container.image.reference for spec in (deployed.services if deployed else ())
    }
    for reference, image in to_push.items():
        if f"{reference}@{image.registry_digest}" not in pushed:
            push_image(reference, output.err)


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
