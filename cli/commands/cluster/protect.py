"""Back up, replicate and fail over all data whose Compose file has no keys for that.

The defaults also apply to projects that are deployed later. A file's own keys win. Without a
setting, this shows the defaults and what they cover. It fails if written data is left without what
was asked for; the defaults are stored all the same.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_format_flag, add_timeout_flag, parse_duration_s, parse_keep
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.cli.views.data_protection import ProtectionView
    from dray.client import Client
    from dray.views import ProtectionChange

EXAMPLES = {
    "dray cluster protect": "show the defaults, and the data that they leave out",
    "dray cluster protect --copies 2 --volume-loss 1m --wait": "survive the loss of a node",
    "dray cluster protect --backup-to offsite": "back up all data daily",
    "dray cluster protect -p ci --copies 1 --no-backup": "exempt one project",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "-p",
        "--project-name",
        action="append",
        default=[],
        metavar="NAME",
        help="only this project; may be repeated (default: the cluster)",
    )
    parser.add_argument("--copies", type=int, metavar="N", help="how many nodes hold each volume")
    parser.add_argument(
        "--volume-loss",
        type=_parse_volume_loss_s,
        metavar="DURATION",
        help="fail over to a replica if at most this much is lost, such as 1m; or wait",
    )
    backup = parser.add_mutually_exclusive_group()
    backup.add_argument("--backup-to", type=_parse_target, metavar="TARGET", help="a backup target")
    backup.add_argument(
        "--no-backup", action="store_const", const="", dest="backup_to", help="make no backups"
    )
    parser.add_argument(
        "--backup-schedule", metavar="CRON", help="when backups start, in UTC (default: @daily)"
    )
    parser.add_argument(
        "--backup-keep",
        type=parse_keep,
        metavar="KEEP",
        help="what to keep: a number, tiers such as daily=14,monthly=12, or default (a year)",
    )
    parser.add_argument(
        "--reset", action="store_true", help="remove the defaults; data and backups stay"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--dry-run", action="store_true", help="only show what would happen")
    mode.add_argument(
        "--wait",
        action="store_true",
        help="wait until each volume is failover ready and has a verified backup, or an obstacle",
    )
    add_timeout_flag(parser, "how long --wait waits; the cluster continues afterwards", "1h")
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask")
    add_format_flag(parser)


def _parse_volume_loss_s(text: str) -> float:
    if text == "accept":
        raise argparse.ArgumentTypeError(
            "accept cannot be a default, because it starts services on empty volumes; "
            "set it in the file of a service whose data may be lost"
        )
    if text == "wait":
        return 0.0
    if not (duration_s := parse_duration_s(text)):
        raise argparse.ArgumentTypeError("write wait, or a duration above zero, such as 1m")
    return duration_s


def _parse_target(text: str) -> str:
    if not text:  # an unset shell variable must not switch backups off
        raise argparse.ArgumentTypeError("name a backup target, or pass --no-backup")
    return text


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the defaults; or show what a change does, ask, and store it."""
    from dray.cli.terminal.confirm import require_confirmation
    from dray.cli.workflows.storage.unprotected import report_unprotected
    from dray.client import Write

    change = _read_change(args)
    view = context.call(lambda client: _fetch_view(client, args.project_name, change))
    if not context.is_table or view.reply.data:
        context.print_result(view)
    notes_stream = context.out if context.is_table else context.err
    for note in view.list_notes() if context.is_table or change else ():
        print(note, file=notes_stream)
    context.out.flush()
    if change is not None and not args.dry_run:
        require_confirmation(args, context, "Change the defaults?")
        write = Write(if_revision=view.reply.revision)
        context.call(lambda client: client.update_protection(change, write))
        hint = "" if args.wait else " `dray volume ls` shows what is protected."
        print(f"The defaults are stored.{hint}", file=notes_stream, flush=True)
    if not args.wait:
        return report_unprotected(context, view.reply)
    from dray.cli.workflows.storage.protection_wait import wait_until_protected

    projects, timeout_s = args.project_name, args.timeout
    return context.call(lambda client: wait_until_protected(client, context, projects, timeout_s))


def _read_change(args: argparse.Namespace) -> ProtectionChange | None:
    from dray.data.retention import write_default_retention
    from dray.views import ProtectionChange, ProtectionDefaults

    values = ProtectionDefaults(
        copies=args.copies,
        volume_loss_max_s=args.volume_loss,
        backup_target=args.backup_to,
        backup_schedule=args.backup_schedule,
    )
    if args.backup_keep is not None:
        values = write_default_retention(values, args.backup_keep)
    if values == ProtectionDefaults() and not args.reset:
        return None
    return ProtectionChange(tuple(args.project_name), values, args.reset)


async def _fetch_view(
    client: Client, projects: list[str], change: ProtectionChange | None
) -> ProtectionView:
    from dray.cli.views.data_protection import ProtectionView
    from dray.cli.workflows.diagnostics.changed_files import list_volume_warnings
    from dray.cli.workflows.storage.inventory import fetch_inventory

    reply = await client.get_protection(projects, change=change)
    changed = {
        data.node for data in reply.data if change and (data.is_changed or data.needs_conversion)
    }
    known = {node.record.name for node in (await client.list_nodes()).nodes} if changed else set()
    sizes_bytes: dict[tuple[str, str], int] = {}
    if nodes := changed & known:  # measuring reads all files of a node's volumes
        inventory = await fetch_inventory(client, nodes, with_sizes=True)
        sizes_bytes = {
            (node, volume.name): volume.size_bytes
            for node, storage in inventory.storage_by_node.items()
            for volume in storage.volumes
            if volume.size_bytes is not None
        }
        wanted = {(data.node, data.name) for data in reply.data if data.node in nodes}
        sizes_bytes |= await _measure_directories(client, wanted - sizes_bytes.keys())
    # Each conversion creates the Docker volume anew, which no container may have meanwhile.
    converted = [(data.project, data.name) for data in reply.data if data.needs_conversion]
    discarded = await list_volume_warnings(client, converted if change else ())
    return ProtectionView(reply, tuple(projects), sizes_bytes, change, discarded)


async def _measure_directories(
    client: Client, wanted: set[tuple[str, str]]
) -> dict[tuple[str, str], int]:
    """Return the sizes of host directories, which Docker does not measure, by node and name."""
    if not wanted:
        return {}
    nodes, names = (sorted(set(values)) for values in zip(*wanted, strict=True))
    try:
        inventories = (await client.inspect_data(names, nodes)).inventories
    except DrayError:  # the plan counts them as unmeasured
        return {}
    return {
        (inventory.node, entry.name): entry.size_bytes
        for inventory in inventories
        for entry in inventory.entries
        if (inventory.node, entry.name) in wanted and not (entry.is_partial or entry.is_remote)
    }
