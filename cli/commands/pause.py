"""Freeze the containers of services, as `docker pause` does, until `dray unpause`.

A paused container gets no traffic, and is not restarted for its health.
"""

from __future__ import annotations

import argparse

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments

EXAMPLES = {"dray pause shop/db": "freeze db, for example while its files are copied"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Pause the containers; fail if one may still run."""
    from dray.cli.workflows.services.pauses import set_paused

    return set_paused(args, context, is_paused=True)
