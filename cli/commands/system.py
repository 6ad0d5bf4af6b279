"""Show Docker's disk usage on the nodes, and remove unused images and build caches."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_actions, add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.cli.core.storage_pruning import NodePrunePlan
    from dray.cli.workflows.storage.inventory import StorageInventory
    from dray.client import Client


EXAMPLES = {
    "dray system df": "show disk usage on all nodes",
    "dray system prune --all n1": "free disk space on n1",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    usage = actions.add_parser(
        "df", help="show the disk space of images, volumes and build caches on each node"
    )
    prune = actions.add_parser("prune", help="remove unused images and build caches")
    for action in (usage, prune):
        action.add_argument(
            "nodes", nargs="*", metavar="NODE", help="only these (default: all nodes)"
        )
    add_format_flag(usage)
    prune.add_argument(
        "-a",
        "--all",
        action="store_true",
        help=(
            "also remove images with a tag, unless a container or a kept revision needs them; of "
            "a service's builds, only the running and the previous one stay"
        ),
    )
    prune.add_argument(
        "--volumes",
        action="store_true",
        help="also remove anonymous volumes that no container uses and no service needs",
    )
    prune.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    return (
        _show_disk_usage(args, context)
        if args.action == "df"
        else _prune_unused_data(args, context)
    )


def _show_disk_usage(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.storage import DiskUsageView
    from dray.cli.workflows.storage.inventory import fetch_inventory, report_skipped_nodes

    inventory = context.call(lambda client: fetch_inventory(client, args.nodes, with_sizes=True))
    context.print_result(DiskUsageView(inventory.storage_by_node))
    return report_skipped_nodes(
        context,
        inventory.skipped_node_messages,
        are_named=bool(args.nodes),
        has_results=bool(inventory.storage_by_node),
    )


def _prune_unused_data(args: argparse.Namespace, context: Context) -> ExitCode:
    """List what would be removed, ask for confirmation, and remove exactly that."""
    from dray.cli.core.storage_pruning import plan_prune
    from dray.cli.terminal.confirm import ask_yes_no
    from dray.cli.views.storage import prune_lines
    from dray.cli.workflows.storage.cleanup import execute_prune_plans, fetch_needed_images
    from dray.cli.workflows.storage.inventory import fetch_inventory, report_skipped_nodes
    from dray.units import format_size
    from dray.views.text import pluralize

    async def plan(client: Client) -> tuple[list[NodePrunePlan], StorageInventory]:
        inventory = await fetch_inventory(client, args.nodes, with_sizes=True)
        needed = await fetch_needed_images(client)
        prunes = plan_prune(
            inventory.storage_by_node, needed, is_all=args.all, with_volumes=args.volumes
        )
        return prunes, inventory

    prunes, inventory = context.call(plan)
    missing, has_responses = inventory.skipped_node_messages, bool(inventory.storage_by_node)
    status = report_skipped_nodes(
        context, missing, are_named=bool(args.nodes), has_results=has_responses
    )
    if not prunes:
        more = "" if args.all else "; `--all` includes images with a tag"
        scope = " on the nodes that responded" if missing else ""
        print(f"nothing to remove{scope}{more}", file=context.out)
        return status
    for prune in prunes:
        context.out.writelines(f"{line}\n" for line in prune_lines(prune))
    context.out.flush()
    freed = format_size(sum(prune.freed_bytes_min for prune in prunes))
    where = pluralize(len(prunes), "node")
    if not args.yes:
        if not sys.stdin.isatty():
            raise UsageError("confirmation is needed, and this is not a terminal", hint="add --yes")
        if not ask_yes_no(context, f"Remove all of this from {where}? It frees at least {freed}."):
            return ExitCode.REFUSED
    problems = context.call(lambda client: execute_prune_plans(client, prunes))
    for line in problems:
        context.warn(f"warning: {line}")
    if problems:
        print(f"everything else was removed from {where}", file=context.out)
        return ExitCode.REFUSED
    print(f"removed from {where}; at least {freed} freed", file=context.out)
    return status
