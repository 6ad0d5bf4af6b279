"""Selects and pushes the images that a project builds on this computer."""

from __future__ import annotations

import argparse
import io
from typing import TYPE_CHECKING, Any

from dray.cli.base.arguments import select_files
from dray.deploy.deployment import Deployment
from dray.deploy.images.docker_client import inspect_local_images, push_image
from dray.deploy.options import DeployOptions
from dray.errors import FailedPrecondition, NotFound, UsageError

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.compose import Loaded


def load_selection(
    args: argparse.Namespace, context: Context, *, with_dependencies: bool
) -> Loaded:
    """Return the project with the named services, or all, and their builds."""
    options = DeployOptions(args.services, no_deps=not with_dependencies)
    environment = dict(context.settings.environment)
    try:
        deployment = Deployment(select_files(args), options, environment, context)
        deployment.report_file_notices()
        return deployment.select_services()
    except UsageError as error:  # an unknown service or a missing file; Compose exits with 1
        raise NotFound(error.message, hint=error.hint) from error


def push_images(
    context: Context,
    loaded: Loaded,
    *,
    is_quiet: bool,
    ignores_failures: bool = False,
    ignores_missing: bool = False,
) -> None:
    """Push the built images that the file names, with their further tags."""
    config: Any = loaded.config["services"]
    selected = {spec.name for spec in loaded.project.services}
    references: list[str] = []
    for build in loaded.builds:
        if build.service in selected and config[build.service].get("image"):
            tags: Any = build.options.get("tags") or ()
            references += [build.image, *tags]
    if not references:
        context.warn("nothing to push: no selected service has both `build` and `image`")
    present = inspect_local_images(references) if ignores_missing else references
    for reference in dict.fromkeys(references):
        if reference not in present:
            context.warn(f"skipping {reference}: this computer does not have it")
            continue
        try:
            push_image(reference, io.StringIO() if is_quiet else context.err)
        except FailedPrecondition as error:
            if not ignores_failures:
                raise
            context.warn(f"warning: {error.message}")
