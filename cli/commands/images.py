"""List the images on the nodes."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import note_difference_for_scripts

EXAMPLES = {"dray images n1 n2": "list the images on two nodes"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("nodes", nargs="*", metavar="NODE", help="only these (default: all nodes)")
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Query the nodes, and list each image once."""
    from dray.cli.views.storage import ImagesView
    from dray.cli.workflows.storage.inventory import fetch_inventory, report_skipped_nodes

    note_difference_for_scripts(
        context, "this lists the images of nodes; see `dray config --images`"
    )
    inventory = context.call(lambda client: fetch_inventory(client, args.nodes))
    context.print_result(ImagesView(inventory.storage_by_node, context.unix_s()))
    return report_skipped_nodes(
        context,
        inventory.skipped_node_messages,
        are_named=bool(args.nodes),
        has_results=any(storage.images for storage in inventory.storage_by_node.values()),
    )
