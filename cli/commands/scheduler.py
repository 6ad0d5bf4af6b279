"""Run a scheduler, or show its settings."""

from __future__ import annotations

import argparse

from dray.cli.base.context import Context
from dray.cli.base.daemon_launcher import add_daemon_actions, run_daemon

EXAMPLES = {
    "dray scheduler run": "run a scheduler in the foreground",
    "dray scheduler config": "show each setting and its source",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    add_daemon_actions(parser, "scheduler")


def run(args: argparse.Namespace, _context: Context) -> int:
    """Hand over to the daemon."""
    return run_daemon("scheduler", args.action, args.settings)
