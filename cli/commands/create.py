"""Deploy a project without starting its services, as `dray up --no-start` does.

Replicas get their containers and volumes, and `dray start` or `dray up` starts them.
Services that run already are updated, and keep running.
"""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_compose_flags, parse_scale_argument
from dray.cli.base.context import Context

EXAMPLES = {"dray create --build": "build and deploy the project, but start nothing"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services", nargs="*", metavar="SERVICE", help="only these services and their dependencies"
    )
    add_compose_flags(parser)
    text = "as for `dray up`"
    parser.add_argument("--pull", default="", metavar="always|missing|never", help=text)
    parser.add_argument(
        "--scale",
        dest="scales",
        action="append",
        type=parse_scale_argument,
        default=[],
        metavar="SERVICE=REPLICAS",
        help=text,
    )
    for flags in (
        *("--build", "--no-build", "--force-recreate", "--no-recreate", "--remove-orphans"),
        *("--quiet-pull", "--dry-run", "-y --yes"),
    ):
        parser.add_argument(*flags.split(), action="store_true", help=text)


def run(args: argparse.Namespace, context: Context) -> int:
    """Do what `dray up --no-start` does, which has more flags."""
    from dray.cli.commands import up

    return up.run_with_defaults(args, context, no_start=True)
