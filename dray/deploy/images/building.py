"""Builds the images of a project, pushes them, and names them by their content."""

from __future__ import annotations

import dataclasses
import io
import os
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, TextIO, cast

from dray.compose import Build, Loaded
from dray.deploy.images.build_command import make_build_command, select_builds
from dray.deploy.images.docker_client import (
    LocalImage,
    build_image,
    has_docker_command,
    inspect_local_images,
    push_image,
    tag_image,
)
from dray.deploy.images.image_transfer import select_images_to_send, with_content_references
from dray.deploy.options import DeployOptions, DeployOutput
from dray.errors import FailedPrecondition
from dray.images import names_registry
from dray.model import ProjectSpec

_VARIABLE_BYTES_MAX: Final = 130_000  # Linux refuses a variable of 128 KiB


def build_images(
    options: DeployOptions,
    output: DeployOutput,
    loaded: Loaded,
    environment: Mapping[str, str],
    deployed: ProjectSpec | None,
) -> tuple[Loaded, dict[str, LocalImage]]:
    """Build and push what is asked for or missing, and name it by its content.

    Returns:
        The project with those names, and the images that the nodes are to be given, by name.

    Raises:
        FailedPrecondition: A build or push failed, or an image is neither here nor anywhere else.
    """
    if not options.no_build and not options.dry_run:
        _build_and_push(options, output, loaded, environment, deployed)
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
    return _name_by_content(options, loaded, loaded.builds, local)


def use_shared_images(
    options: DeployOptions, loaded: Loaded, builds: Iterable[Build], deployed: ProjectSpec | None
) -> tuple[Loaded, dict[str, LocalImage]]:
    """Use the local images that unselected services have built; returns as `build_images` does.

    A reference that is deployed as written stays, so that its containers are kept.
    """
    wanted = {spec.task.container.image.reference for spec in loaded.project.services}
    for spec in deployed.services if deployed else ():
        wanted.discard(spec.task.container.image.reference)
    shared = tuple(b for b in builds if b.image in wanted and not names_registry(b.image))
    try:
        local = _inspect_built_images(shared) if shared and has_docker_command() else {}
    except FailedPrecondition:  # no engine
        local = {}
    return _name_by_content(options, loaded, shared, local)


def _name_by_content(
    options: DeployOptions,
    loaded: Loaded,
    builds: tuple[Build, ...],
    local: Mapping[str, LocalImage],
) -> tuple[Loaded, dict[str, LocalImage]]:
    images = select_images_to_send(builds, local)
    if not options.dry_run:
        for reference, image in images.items():
            tag_image(image.image_id, reference)
    return dataclasses.replace(
        loaded, project=with_content_references(loaded.project, local)
    ), images


def _inspect_built_images(builds: Iterable[Build]) -> dict[str, LocalImage]:
    """Return the built images that exist locally.

    A multi-platform image is identified by its id, which covers all platforms, and is sent whole.
    """
    images = inspect_local_images(spec.image for spec in builds)
    for spec in builds:
        platforms: Any = spec.options.get("platforms") or ()
        if spec.image in images and len(platforms) > 1:
            images[spec.image] = dataclasses.replace(
                images[spec.image], content_digest="", layers=()
            )
    return images


def _check_images_exist(loaded: Loaded, local: Collection[str]) -> None:
    """Refuse a service whose image can only come from a local build and was not built."""
    services = cast("dict[str, Any]", loaded.config["services"])
    for spec in loaded.builds:
        if spec.image not in local and not services[spec.service].get("image"):
            raise FailedPrecondition(
                f"the image of {spec.service} has to be built, and --no-build forbids it",
                hint="omit --no-build, or name an image in a registry with `image:`",
            )


def _build_and_push(
    options: DeployOptions,
    output: DeployOutput,
    loaded: Loaded,
    environment: Mapping[str, str],
    deployed: ProjectSpec | None,
) -> None:
    """Build what is asked for or missing, and push what its registry lacks."""
    config = cast("dict[str, Any]", loaded.config)
    images = {spec.service: spec.image for spec in loaded.builds}
    present = {} if options.build else inspect_local_images(images.values())
    builds = select_builds(loaded.builds, config["services"], present, is_forced=options.build)
    run_builds(builds, loaded, environment, None if options.quiet_build else output.err)
    to_push = {
        reference: image
        for reference, image in inspect_local_images(images.values()).items()
        # With containerd's store even an unpushed image has a digest, equal to its id.
        if names_registry(reference) and image.registry_digest in {"", image.image_id}
    }
    # What a project has deployed, its registry has.
    pushed = {
        spec.task.container.image.reference for spec in (deployed.services if deployed else ())
    }
    for reference, image in to_push.items():
        if f"{reference}@{image.registry_digest}" not in pushed:
            push_image(reference, output.err)


def run_builds(
    builds: Iterable[Build], loaded: Loaded, environment: Mapping[str, str], err: TextIO | None
) -> None:
    """Run some of a project's builds in turn. Without `err`, only a failure quotes their output."""
    services = cast("dict[str, Any]", loaded.config["services"])
    images = {spec.service: spec.image for spec in loaded.builds}
    for spec in builds:
        platform = services[spec.service].get("platform") or ""
        secrets, variables = _pass_resolved_secrets(loaded, spec)
        command = make_build_command(spec, secrets, images, platform)
        build_image(command, err or io.StringIO(), {**environment, **variables})


def _pass_resolved_secrets(loaded: Loaded, build: Build) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the definitions of the secrets for a build, and the variables that they refer to.

    A secret that was decrypted or came from a command has no file that Docker could read.
    """
    definitions = dict(cast("dict[str, Any]", loaded.config.get("secrets") or {}))
    mounts: Any = build.options.get("secrets") or ()
    needed = loaded.resolved_secrets & {mount["source"] for mount in mounts}
    variables = {}
    for index, secret in enumerate(loaded.project.secrets):
        if secret.key not in needed:
            continue
        if b"\0" in secret.content or len(secret.content) > _VARIABLE_BYTES_MAX:
            raise FailedPrecondition(
                f"cannot pass the secret {secret.key} to the build of {build.service}: "
                f"it is binary or larger than {_VARIABLE_BYTES_MAX:,} bytes",
                hint="use a plain file for it",
            )
        name = f"DRAY_BUILD_SECRET_{index}"
        definitions[secret.key], variables[name] = (
            {"environment": name},
            os.fsdecode(secret.content),
        )
    return definitions, variables
