"""Deploy a project, and update it when its files change, as `develop.watch` specifies."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_compose_flags
from dray.cli.base.context import Context

EXAMPLES = {"dray watch web": "deploy web, then sync or rebuild it when its files change"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services", nargs="*", metavar="SERVICE", help="only these services and their dependencies"
    )
    parser.add_argument(
        "--no-up",
        action="store_true",
        help="do not deploy the project first; it must be running already",
    )
    parser.add_argument(
        "--quiet", dest="quiet_build", action="store_true", help="hide the output of builds"
    )
    add_compose_flags(parser)


def run(args: argparse.Namespace, context: Context) -> int:
    """Do what `dray up --watch` does, which has more flags."""
    from dray.cli.commands import up

    parser = argparse.ArgumentParser()
    up.add_arguments(parser)
    others = vars(parser.parse_args([]))
    return up.run(argparse.Namespace(**(others | vars(args) | {"watch": True})), context)
