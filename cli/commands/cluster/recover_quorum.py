"""Continue with this manager alone after losing quorum. Run it as root, on one manager only.

Containers keep running. Changes that this manager has missed are lost. If the other managers come
back, they stop instead of forming a second cluster.
"""

from __future__ import annotations

import argparse
import os
import sys

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.confirm import ask_yes_no
from dray.errors import FailedPrecondition, UsageError

EXAMPLES = {"dray cluster recover-quorum": "continue with this manager as the only one"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Make this manager the only one, and print the next steps."""
    import asyncio

    from dray.host.layout import HostLayout
    from dray.host.readdressing import HostReaddresser
    from dray.host.supervision.services import detect_service_manager

    if not args.yes and not sys.stdin.isatty():
        raise UsageError("there is no terminal to ask for confirmation", hint="add --yes")
    if os.geteuid() != 0:
        raise FailedPrecondition(
            "only root can change this host", hint="sudo dray cluster recover-quorum"
        )
    lost: list[str] = []

    def confirm(others: str) -> bool:
        lost.append(others)
        question = f"Continue without {others}? Make sure that they are switched off."
        if not (args.yes or ask_yes_no(context, question)):
            raise FailedPrecondition(
                "the recovery was declined, so the cluster still has no quorum",
                hint=f"start {others}, or run `dray cluster recover-quorum` again",
            )
        return True

    layout = HostLayout()
    steps = HostReaddresser(layout, detect_service_manager(layout), context.warn, confirm)
    result = asyncio.run(steps.recover_quorum())
    if not lost:
        print("the cluster has quorum: there is nothing to recover", file=context.out)
        return ExitCode.CONVERGED
    print(
        f"{result.name} is the only manager now; the cluster continues without {lost[0]}\n"
        "for each that is gone for good: dray node rm --force NAME\n"
        f"on each that comes back: dray readdress {result.address}\n"
        "to add managers: dray token --manager",
        file=context.out,
    )
    return ExitCode.CONVERGED
