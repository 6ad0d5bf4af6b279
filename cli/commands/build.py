"""Build the images of services on this computer, without deploying them.

The next `dray up` or `dray run` sends them to the nodes, or pushes them to their registry.
"""

from __future__ import annotations

import argparse
import contextlib
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_compose_flags
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError, NotFound

if TYPE_CHECKING:
    from dray.deploy.images.building import Targets
    from dray.model import ProjectSpec

CLUSTER_TIMEOUT_S: Final = 3.0

EXAMPLES = {"dray build --no-cache web": "build the image of web from scratch"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("services", nargs="*", metavar="SERVICE", help="only these services")
    add_compose_flags(parser)
    parser.add_argument(
        "--build-arg",
        dest="build_args",
        action="append",
        default=[],
        metavar="NAME[=VALUE]",
        help="set an argument of the Dockerfile; without a value, copy it from here",
    )
    parser.add_argument(
        "--ssh",
        action="append",
        default=[],
        metavar="default|ID=PATH",
        help="let the builds use an SSH agent or key, as `build.ssh` does",
    )
    for flags, text in (
        ("--no-cache", "run every step again"),
        ("--pull", "pull newer base images"),
        ("--push", "push the images afterwards, as `dray push` does"),
        ("--with-dependencies", "also build the services that they depend on"),
        ("-q --quiet", "print the output of a build only if it fails"),
    ):
        parser.add_argument(*flags.split(), action="store_true", help=text)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Build the images, for the nodes' platform if a cluster responds."""
    import asyncio

    from dray.cli.workflows.compose.built_images import load_selection, push_images
    from dray.deploy.images.build_command import override_build
    from dray.deploy.images.building import run_builds

    environment = dict(context.settings.environment)
    loaded = load_selection(args, context, with_dependencies=args.with_dependencies)
    if not loaded.builds:
        context.warn("nothing to build: no selected service has `build`")
    builds = [
        override_build(build, args.build_args, args.ssh, no_cache=args.no_cache, pull=args.pull)
        for build in loaded.builds
    ]
    targets = asyncio.run(_fetch_targets(context, loaded.project)) if builds else {}
    run_builds(builds, loaded, environment, None if args.quiet else context.err, targets)
    if args.push:
        push_images(context, loaded, is_quiet=args.quiet)
    return ExitCode.CONVERGED


async def _fetch_targets(context: Context, project: ProjectSpec) -> Targets:
    import asyncio

    from dray.cli.base.connection import open_client
    from dray.deploy.images.building import fetch_targets

    with contextlib.suppress(DrayError, TimeoutError):  # a build needs no cluster
        async with asyncio.timeout(CLUSTER_TIMEOUT_S), open_client(context) as client:
            deployed = None
            with contextlib.suppress(NotFound):
                deployed = (await client.get_project(project.name, with_environment=False)).spec
            return await fetch_targets(client, project, deployed)
    if context.settings.context is not None:
        context.warn("warning: the cluster did not report its platforms; Docker's default applies")
    return {}
