"""List the named volumes of a project, as `docker compose volumes` does.

It exits with 1 if a node does not respond. `dray volume ls` also shows nodes, sizes and backups.
"""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_template_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments

EXAMPLES = {"dray volumes -q shop/db": "print Docker's names of the volumes that db mounts"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)
    parser.add_argument("-q", "--quiet", action="store_true", help="print only the names")
    add_template_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Ask the nodes, and list each volume once."""
    from dray.cli.workflows.listings.resources import print_volumes

    return print_volumes(args, context)
