"""Build the images of services on this computer, without deploying them.

The next `dray up` or `dray run` sends them to the nodes, or pushes them to their registry.
"""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_compose_flags, select_files
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode
from dray.errors import NotFound, UsageError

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
    for flags, text in (
        ("--no-cache", "run every step again"),
        ("--pull", "pull newer base images"),
        ("--with-dependencies", "also build the services that they depend on"),
        ("-q --quiet", "print the output of a build only if it fails"),
    ):
        parser.add_argument(*flags.split(), action="store_true", help=text)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Build the images; the cluster is not contacted."""
    from dray.deploy.deployment import Deployment
    from dray.deploy.images.build_command import override_build
    from dray.deploy.images.building import run_builds
    from dray.deploy.options import DeployOptions

    environment = dict(context.settings.environment)
    options = DeployOptions(args.services, no_deps=not args.with_dependencies)
    try:
        loaded = Deployment(select_files(args), options, environment, context).select_services()
    except UsageError as error:  # an unknown service or a missing file; Compose exits with 1
        raise NotFound(error.message, hint=error.hint) from error
    if not loaded.builds:
        context.warn("nothing to build: no selected service has `build`")
    builds = [
        override_build(build, args.build_args, no_cache=args.no_cache, pull=args.pull)
        for build in loaded.builds
    ]
    run_builds(builds, loaded, environment, None if args.quiet else context.err)
    return ExitCode.CONVERGED
