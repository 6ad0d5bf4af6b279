"""Show the state of the cluster: leader, etcd, nodes, tasks and the last planning round."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    add_format(parser)


def run(_given: argparse.Namespace, context: Context) -> ExitCode:
    """Show the status; the exit status says whether there is a leader."""
    from dray.cli.connection import ask
    from dray.cli.views.details import StatusView
    from dray.clock import SystemClock

    reply = ask(context, lambda client: client.get_status())
    context.show(StatusView(reply, SystemClock().unix_s()))
    return ExitCode.CONVERGED if reply.leader is not None else ExitCode.REFUSED
