"""Upgrade dray on all nodes from bundles, or show how far the upgrade is.

The cluster is backed up, and every node verifies and tests the release before anything restarts.
Then the daemons restart on one manager, or a tenth of the workers, at a time; etcd is last.
Containers keep running. A node that does not become ready goes back by itself, and the upgrade
stops. It continues if this command is interrupted.
"""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag, add_ready_timeout_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError

EXAMPLES = {
    "dray cluster upgrade dray-0.2.0-linux-amd64.tar.zst": "upgrade all nodes, and follow it",
    "dray cluster upgrade": "show how far it is, or why it has stopped",
    "dray cluster upgrade --rollback": "go back to the previous release",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "bundles",
        nargs="*",
        metavar="BUNDLE",
        help="the release's archive for each architecture of the nodes: a file, as from "
        "`dray bundle`, or URL#sha256=CHECKSUM",
    )
    parser.add_argument(
        "--rollback",
        action="store_true",
        help="go back to the previous release, or to that of the bundles; etcd stays as it is",
    )
    add_ready_timeout_flag(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Start an upgrade or a rollback and follow it, or show the latest one."""
    from dray.cli.views.upgrades import UpgradeView
    from dray.cli.workflows.upgrade.command import run_upgrade

    if args.ready_timeout and not (args.bundles or args.rollback):
        raise UsageError("name a bundle first", hint="dray cluster upgrade BUNDLE")
    if args.bundles or args.rollback:
        context.call(lambda client: run_upgrade(client, args, context))
    else:
        context.print_result(UpgradeView(context.call(lambda client: client.get_upgrade())))
    return ExitCode.CONVERGED
