"""Push the built images of services to their registries. It needs no cluster.

Only services that have both `build` and `image` are pushed, with their `build.tags`.
"""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_compose_flags
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode

EXAMPLES = {"dray push web": "push the image that `dray build` has made for web"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("services", nargs="*", metavar="SERVICE", help="only these services")
    add_compose_flags(parser)
    for flags, text in (
        ("--ignore-missing", "skip the images that this computer does not have"),
        ("--ignore-push-failures", "warn about an image that cannot be pushed, and go on"),
        ("--include-deps", "also push the services that they depend on"),
        ("-q --quiet", "print the output of a push only if it fails"),
    ):
        parser.add_argument(*flags.split(), action="store_true", help=text)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Push the images in turn."""
    from dray.cli.workflows.compose.built_images import load_selection, push_images

    loaded = load_selection(args, context, with_dependencies=args.include_deps)
    push_images(
        context,
        loaded,
        is_quiet=args.quiet,
        ignores_failures=args.ignore_push_failures,
        ignores_missing=args.ignore_missing,
    )
    return ExitCode.CONVERGED
