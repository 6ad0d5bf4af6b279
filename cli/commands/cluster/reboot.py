"""Reboot hosts one at a time, for example after a kernel update.

The leader drains each node, reboots it, and waits until it and its services are back. It stops at
the first one that does not return, and spreads the tasks evenly at the end. The reboot continues
if this command is interrupted.
"""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError

EXAMPLES = {
    "dray cluster reboot": "show what will be down, ask, and reboot all hosts",
    "dray cluster reboot --yes host2 host3": "reboot two hosts without asking",
    "dray cluster reboot --resume": "follow a reboot, or continue one that has stopped",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("nodes", nargs="*", metavar="NODE", help="only these nodes (default: all)")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--dry-run", action="store_true", help="only show the order and outages")
    action.add_argument("--stop", action="store_true", help="reboot no further host")
    action.add_argument("--resume", action="store_true", help="continue the latest reboot")
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for the result")
    parser.add_argument(
        "--step-timeout",
        type=parse_duration_s,
        default=0.0,
        metavar="DURATION",
        help="how long a drain, a boot or the return of services may take (default: 15m)",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Start, stop or resume a rolling reboot."""
    from dray.cli.workflows.nodes import reboot

    if (args.stop or args.resume) and (args.nodes or args.step_timeout):
        raise UsageError("--stop and --resume take neither nodes nor a timeout")
    if args.stop or args.resume:
        context.call(lambda client: client.update_reboot(stop=args.stop))
    elif not reboot.confirm_and_start(args, context):
        return ExitCode.CONVERGED
    if args.stop:
        drained = reboot.describe_drained_node(context.call(lambda client: client.get_reboot()))
        print(f"no further host is rebooted{drained}", file=context.out)
    elif not args.detach:
        context.call(lambda client: reboot.follow_reboot(client, context))
    return ExitCode.CONVERGED
