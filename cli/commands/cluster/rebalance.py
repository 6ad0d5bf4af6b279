"""Plan or apply the moves that spread tasks evenly over the nodes, or that empty some nodes."""

from __future__ import annotations

import argparse
import re
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_format_flag, add_wait_flags
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import RebalanceGoal, RebalanceSettings


EXAMPLES = {
    "dray cluster rebalance": "show the moves that would balance the nodes",
    "dray cluster rebalance --apply": "make them",
    "dray cluster rebalance --automatic on --between 02:00-05:00": "rebalance every night (UTC)",
}

MOVES_MAX: Final = 10_000
_TIME_WINDOW_PATTERN: Final = re.compile(
    r"([01]?\d|2[0-3]):([0-5]\d)-([01]?\d|2[0-3]):([0-5]\d)", re.ASCII
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    acting = parser.add_mutually_exclusive_group()
    acting.add_argument("--plan", action="store_true", help="only show the moves: the default")
    acting.add_argument("--apply", action="store_true", help="make the moves, a few at a time")
    acting.add_argument(
        "--stop", action="store_true", help="start no more moves; those under way are finished"
    )
    acting.add_argument(
        "--automatic",
        choices=["off", "suggest", "on"],
        help="what the cluster does when a node joins or returns: nothing, report an event "
        "(suggest, the default), or move tasks",
    )
    parser.add_argument(
        "--between",
        metavar="HH:MM-HH:MM",
        help="with --automatic: only at this time of day (UTC), and also whenever it begins",
    )
    parser.add_argument(
        "--compact",
        action="store_true",
        help="empty the most expensive nodes, instead of spreading evenly",
    )
    parser.add_argument(
        "--moves", type=int, default=100, metavar="N", help="at most N moves (default: 100)"
    )
    add_wait_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Plan, apply, stop or configure rebalancing; by default, print the planned moves."""
    from dray.views import RebalanceGoal

    if not 1 <= args.moves <= MOVES_MAX:
        raise UsageError(f"--moves takes 1 to {MOVES_MAX}, not {args.moves}")
    if args.between and not args.automatic:
        raise UsageError("--between requires --automatic")
    goal = RebalanceGoal.COMPACT if args.compact else RebalanceGoal.EVEN
    if args.apply:
        import asyncio

        return asyncio.run(_start_rebalancing(args, context, goal))
    if args.stop:
        return _stop_rebalancing(context)
    if args.automatic:
        return _set_automatic_mode(context, _parse_automatic_settings(args, goal))
    return _show_plan(args, context, goal)


def _show_plan(args: argparse.Namespace, context: Context, goal: RebalanceGoal) -> ExitCode:
    from dray.cli.views.changes import PlanView
    from dray.cli.workflows.diagnostics.changed_files import list_rebalance_warnings

    reply = context.call(lambda client: client.plan_rebalance(goal, args.moves))
    context.print_result(PlanView(reply.moves))
    if context.is_table:
        freed = ", ".join(reply.freed_nodes)
        print(
            f"{len(reply.moves)} moves" + (f"; empties {freed}" if freed else ""), file=context.out
        )
    for warning in context.call(lambda client: list_rebalance_warnings(client, reply.moves)):
        context.warn(f"warning: {warning}")
    return ExitCode.CONVERGED


async def _start_rebalancing(
    args: argparse.Namespace, context: Context, goal: RebalanceGoal
) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.workflows.diagnostics.changed_files import list_rebalance_warnings
    from dray.cli.workflows.wait.rebalanced import wait_for_rebalancing

    async with open_client(context) as client:
        plan = await client.plan_rebalance(goal, args.moves)
        for warning in await list_rebalance_warnings(client, plan.moves):
            context.warn(f"warning: {warning}")
        reply = await client.update_rebalancing(start=goal, moves_max=args.moves)
        assert reply.run_id is not None, "asked to begin"
        if args.detach:
            return ExitCode.CONVERGED
        return await wait_for_rebalancing(client, context, reply.run_id, args.timeout)


def _stop_rebalancing(context: Context) -> ExitCode:
    from dray.views.text import pluralize

    async def stop(client: Client) -> int:
        await client.update_rebalancing(stop=True)
        run = (await client.get_rebalancing()).run
        return len(run.moves) if run is not None else 0

    moving_count = context.call(stop)
    print(f"no more moves start; {pluralize(moving_count, 'task')} still moving", file=context.out)
    return ExitCode.CONVERGED


def _set_automatic_mode(context: Context, settings: RebalanceSettings) -> ExitCode:
    from dray.views.text import enum_name

    context.call(lambda client: client.update_rebalancing(settings=settings))
    print(f"automatic rebalancing: {enum_name(settings.mode)}", file=context.out)
    return ExitCode.CONVERGED


def _parse_automatic_settings(args: argparse.Namespace, goal: RebalanceGoal) -> RebalanceSettings:
    from dray.model import RebalanceMode
    from dray.views import RebalanceSettings

    mode = RebalanceMode[args.automatic.upper()]
    if not args.between:
        return RebalanceSettings(mode, goal)
    matched = _TIME_WINDOW_PATTERN.fullmatch(args.between)
    numbers = [] if matched is None else [int(number) for number in matched.groups()]
    if not numbers or numbers[:2] == numbers[2:]:
        raise UsageError(
            f"{args.between[:40]!r} is not a time of day", hint="write it as 02:00-05:00"
        )
    return RebalanceSettings(mode, goal, numbers[0] * 60 + numbers[1], numbers[2] * 60 + numbers[3])
