"""Let the paused containers of services continue."""

from __future__ import annotations

import argparse

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments

EXAMPLES = {"dray unpause shop/db": "undo `dray pause`"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Unpause the containers; fail if one may still be paused."""
    from dray.cli.workflows.services.pauses import set_paused

    return set_paused(args, context, is_paused=False)
