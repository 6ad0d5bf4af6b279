"""Pull the images that the tags of services name now, without restarting anything.

The nodes that run the services get the images, and the next `dray up` or `dray run` uses them,
also after `dray down`. On a node, it moves the tags there, as `docker pull` does. If an image
cannot be pulled, its tag keeps its meaning, and the exit status is 1.
"""

from __future__ import annotations

import argparse
import io
from typing import TYPE_CHECKING

from dray.cli.base.arguments import (
    add_compose_flags,
    add_format_flag,
    select_files,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import NotFound, UsageError

if TYPE_CHECKING:
    from dray.compose import Loaded

EXAMPLES = {
    "dray pull": "pull all images, for the next `dray up`",
    "dray pull --dry-run": "see which tags have moved",
    "dray pull --dry-run --format json web": "the same for one service, for a script",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("services", nargs="*", metavar="SERVICE", help="only these services")
    add_compose_flags(parser)
    parser.add_argument(
        "--policy",
        choices=("always", "missing"),
        default="always",
        help="`missing` resolves only the tags that are new to the project (default: always)",
    )
    for flags, text in (
        ("--dry-run", "only show which tags and base images have moved"),
        ("--include-deps", "also pull the images of the services that they depend on"),
        ("--ignore-buildable", "leave out the images that a service builds"),
        ("--ignore-pull-failures", "exit with 0 even if an image cannot be pulled"),
        ("-q --quiet", "print no progress and no table"),
    ):
        parser.add_argument(*flags.split(), action="store_true", help=text)
    for flag in ("--parallel", "--no-parallel"):  # Compose has deprecated these
        parser.add_argument(flag, dest="is_ignored", action="store_true", help=argparse.SUPPRESS)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Pull the images, and list what has changed."""
    from dray.cli.terminal.json_progress import report_step
    from dray.cli.views.pulls import PullView
    from dray.deploy.images.base_images import check_base_images
    from dray.deploy.images.base_results import BaseImage
    from dray.deploy.images.pulling import pull_images
    from dray.views import PullOptions, PullStatus

    loaded, environment = _load_services(args, context), dict(context.settings.environment)
    options = PullOptions(args.policy == "missing", args.ignore_buildable, args.dry_run)
    output = Context(context.settings, context.out, io.StringIO()) if args.quiet else context
    results = context.call(lambda client: pull_images(client, loaded, options, environment, output))
    bases: dict[str, BaseImage] = {}
    if args.dry_run and loaded.builds and not (args.ignore_buildable or options.only_missing):
        bases = context.call(lambda c: check_base_images(c, loaded, environment, context.warn))
    if args.dry_run or not (args.quiet and context.is_table):
        # The table of a pull is progress, as in Compose: scripts expect no standard output.
        is_progress = context.is_table and not args.dry_run
        stream = context.err if is_progress else context.out
        Context(context.settings, stream, context.err).print_result(PullView(results, bases))
    for result in results:
        if result.status in (PullStatus.MOVED, PullStatus.NEW):
            report_step(context.err, result.service, "Downloading", parent=f"Image {result.image}")
    failed = [result for result in results if result.status is PullStatus.FAILED]
    for result in failed:
        context.warn(f"cannot pull {result.image} for {result.service}: {result.reason}")
    if not args.dry_run and any(result.status is PullStatus.MOVED for result in results):
        output.warn("nothing was restarted; `dray up` deploys the new images")
    return ExitCode.REFUSED if failed and not args.ignore_pull_failures else ExitCode.CONVERGED


def _load_services(args: argparse.Namespace, context: Context) -> Loaded:
    from dataclasses import replace

    from dray.deploy.deployment import Deployment
    from dray.deploy.options import DeployOptions

    options = DeployOptions(args.services, no_deps=not args.include_deps)
    selection = replace(select_files(args), allow_ignored=True)
    try:
        deployment = Deployment(selection, options, dict(context.settings.environment), context)
        deployment.report_file_notices()
        # A service may run the image that an unselected one builds.
        return replace(deployment.select_services(), builds=deployment.loaded.builds)
    except UsageError as error:  # an unknown service or a missing file; Compose exits with 1
        raise NotFound(error.message, hint=error.hint) from error
