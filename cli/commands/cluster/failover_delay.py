"""Show or set how long a node must be down before its tasks are replaced."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode

EXAMPLES = {
    "dray cluster failover-delay --delay 30s": "wait 30 s before replacing a lost node's tasks",
    "dray cluster failover-delay --zone-delay 10m": "wait 10 min for a zone that is cut off",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "--delay",
        type=parse_duration_s,
        metavar="DURATION",
        help="the delay of services without x-dray.failover_delay, such as 30s; by default 0, "
        "and 30s for those with a replicated volume",
    )
    parser.add_argument(
        "--zone-delay",
        type=parse_duration_s,
        metavar="DURATION",
        help="their delay when a whole zone is cut off, if it is longer; 2m by default",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Set the delays that are given, and print both."""
    from dray.units import format_duration

    if args.delay is None and args.zone_delay is None:
        cluster = context.call(lambda client: client.get_cluster_info()).cluster
    else:
        cluster = context.call(
            lambda api: api.update_cluster(
                failover_delay_s=args.delay, zone_failover_delay_s=args.zone_delay
            )
        ).cluster
    assert cluster is not None, "every response names the cluster"
    print(f"failover delay: {format_duration(cluster.failover_delay_s)}", file=context.out)
    zone_delay_s = cluster.choose_failover_delay_s(None, is_zone_cut_off=True)
    print(f"for a zone that is cut off: {format_duration(zone_delay_s)}", file=context.out)
    return ExitCode.CONVERGED
