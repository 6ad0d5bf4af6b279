"""Builds the images of a project, pushes them, and names them by their content."""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Collection, Iterable
from typing import Any, cast

from dray.cli.compose.build_command import make_build_command, select_builds
from dray.cli.compose.docker_client import (
    LocalImage,
    build_image,
    has_docker_command,
    inspect_local_images,
    push_image,
    tag_image,
)
from dray.cli.compose.image_transfer import select_images_to_send, with_content_references
from dray.cli.context import Context
from dray.compose import Build, Loaded
from dray.errors import FailedPrecondition, NotFound
from dray.images import names_registry

__all__ = ["build_images"]


def build_images(
    args: argparse.Namespace, context: Context, loaded: Loaded
) -> tuple[Loaded, dict[str, str]]:
    """Build and push what is asked for or missing, and name it by its content.

    Returns:
        The project with those names, and the images that the nodes are to be given: ids by name.

    Raises:
        FailedPrecondition: A build or push failed, or an image is neither here nor anywhere else.
    """
    if not args.no_build and not args.dry_run:
        _build_and_push(args, context, loaded)
    names = {service.name for service in loaded.project.services}
    selected = tuple(
        spec for spec in loaded.builds if spec.service in names
    )  # without the services that they build on
    loaded = dataclasses.replace(loaded, builds=selected)
    try:
        local = _inspect_built_images(loaded.builds) if has_docker_command() else {}
    except FailedPrecondition:
        if not args.no_build:
            raise
        local = {}  # without an engine there are none; the nodes pull what a registry has
    if not args.dry_run:
        _check_images_exist(loaded, local)
    images = select_images_to_send(loaded.builds, local)
    if not args.dry_run:
        for reference, image_id in images.items():
            tag_image(image_id, reference)
    return dataclasses.replace(
        loaded, project=with_content_references(loaded.project, local)
    ), images


def _inspect_built_images(builds: Iterable[Build]) -> dict[str, LocalImage]:
    """Return the built images that exist locally.

    A multi-platform image is identified by its id, which covers all platforms.
    """
    images = inspect_local_images(spec.image for spec in builds)
    for spec in builds:
        platforms: Any = spec.options.get("platforms") or ()
        if spec.image in images and len(platforms) > 1:
            images[spec.image] = dataclasses.replace(images[spec.image], content_digest="")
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


def _fetch_deployed_references(context: Context, project: str) -> frozenset[str]:
    """Return the image references that a project has deployed, which their registries must have."""
    from dray.cli.connection import call_cluster

    try:
        spec = call_cluster(context, lambda client: client.get_project(project)).spec
    except NotFound:
        return frozenset()
    services = spec.services if spec is not None else ()
    return frozenset(service.task.container.image.reference for service in services)


def _build_and_push(args: argparse.Namespace, context: Context, loaded: Loaded) -> None:
    """Build what is asked for or missing, and push what its registry lacks."""
    config = cast("dict[str, Any]", loaded.config)
    images = {spec.service: spec.image for spec in loaded.builds}
    present = {} if args.build else inspect_local_images(images.values())
    for spec in select_builds(loaded.builds, config["services"], present, is_forced=args.build):
        platform = config["services"][spec.service].get("platform") or ""
        secrets = config.get("secrets") or {}
        command = make_build_command(spec, secrets, images, platform)
        build_image(command, context.err, dict(context.settings.environment))
    to_push = {
        reference: image
        for reference, image in inspect_local_images(images.values()).items()
        # With containerd's store even an unpushed image has a digest, equal to its id.
        if names_registry(reference) and image.registry_digest in {"", image.image_id}
    }
    are_all_unpushed = not any(image.registry_digest for image in to_push.values())
    deployed = (
        frozenset[str]()
        if are_all_unpushed
        else _fetch_deployed_references(context, loaded.project.name)
    )
    for reference, image in to_push.items():
        if f"{reference}@{image.registry_digest}" not in deployed:
            push_image(reference, context.err)
