"""Add, list and remove the places to which volumes and the cluster's state are backed up.

A target is a restic repository, encrypted with a passphrase. Volumes name it in `x-dray.backup`.
Keep its URL, credentials and passphrase outside the cluster: they are all that a restore needs.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_actions, add_format_flag, parse_keep
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.access.backup_credentials import add_target_flags, read_target_access
from dray.cli.workflows.access.secret_input import add_passphrase_flag, read_passphrase

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Backup, BackupCredentials, BackupTargetSpec


EXAMPLES = {
    "dray backup-target add offsite s3://my-bucket/dray": "uses your AWS_* variables",
    "dray backup-target add nas node://host3/srv/backups": "store backups on another node",
    "dray backup-target ls": "show the targets and the last cluster backup",
    "dray backup-target ls offsite": "list its backups of the cluster's state, with their ids",
    "dray backup-target save-state offsite": "back up the cluster's state now",
    "dray backup-target rm-backup offsite 4f1c09ab": "delete a backup, such as one made by hand",
    "dray backup-target rm nas": "stop using a target; its backups stay",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    adding = actions.add_parser("add", help="create or open a repository, and add it as a target")
    listing = actions.add_parser("ls", help="list the targets")
    listing.add_argument(
        "name", nargs="?", metavar="NAME", help="list this target's backups of the cluster's state"
    )
    add_format_flag(listing)
    saving = actions.add_parser("save-state", help="back up the cluster's state to a target now")
    removing = actions.add_parser("rm", help="remove a target from the cluster; its backups stay")
    deleting = actions.add_parser("rm-backup", help="delete backups from a target by their ids")
    for action in (adding, saving, removing, deleting):
        action.add_argument("name", metavar="NAME", help="the target's name")
    deleting.add_argument("backup_ids", nargs="+", metavar="ID", help="the id of a backup")
    deleting.add_argument("-y", "--yes", action="store_true", help="do not ask")
    adding.add_argument(
        "url",
        metavar="URL",
        help="s3://BUCKET/PREFIX, s3:https://HOST/BUCKET, sftp://USER@HOST/PATH, node://NODE/PATH, "
        "or a directory that every node has mounted",
    )
    add_passphrase_flag(adding)
    add_target_flags(adding)
    schedule = adding.add_mutually_exclusive_group()
    schedule.add_argument(
        "--cluster-schedule",
        default="@daily",
        metavar="SCHEDULE",
        help="when the cluster's state is backed up there, in UTC (default: @daily)",
    )
    schedule.add_argument(
        "--no-cluster-backup", action="store_true", help="do not back up the cluster's state there"
    )
    adding.add_argument(
        "--cluster-keep",
        type=parse_keep,
        metavar="KEEP",
        help="the backups of the cluster's state to keep: a number, or tiers such as "
        "daily=14,monthly=12 (default: a year)",
    )
    adding.add_argument("--replace", action="store_true", help="replace the target of this name")
    removing.add_argument(
        "--force", action="store_true", help="even if volumes are backed up to it"
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    from dray.cli.views.backups import BackupsView, BackupTargetsView

    if args.action == "add":
        spec, credentials = _read_target(args)
        context.call(lambda client: _add_target(client, context, args, spec, credentials))
    elif args.action == "ls" and args.name:
        listed = context.call(lambda client: client.list_backups("", target=args.name))
        context.print_result(BackupsView("", listed.backups, context.unix_s()))
    elif args.action == "ls":
        reply = context.call(lambda client: client.list_backup_targets())
        context.print_result(BackupTargetsView(reply.targets, context.unix_s()))
    elif args.action == "rm":
        context.call(lambda client: client.remove_backup_target(args.name, force=args.force))
        print(f"{args.name}: removed; its backups stay where they are", file=context.out)
    elif args.action == "rm-backup":
        _remove_backups(args, context)
    else:
        context.call(lambda client: _save_cluster(client, context, args.name))
    return ExitCode.CONVERGED


def _read_target(args: argparse.Namespace) -> tuple[BackupTargetSpec, BackupCredentials]:
    from dray.model.retention import DEFAULT_RETENTION, split_retention
    from dray.restic.location import parse_location
    from dray.views import BackupCredentials, BackupTargetSpec

    parse_location(args.url)  # before asking for anything
    schedule = "" if args.no_cluster_backup else _normalize_schedule(args.cluster_schedule)
    access = read_target_access(args, args.url, read_passphrase(args.passphrase_file, is_new=True))
    keep, tiers = split_retention(args.cluster_keep or DEFAULT_RETENTION)
    return BackupTargetSpec(access.url, schedule, keep, tiers), BackupCredentials(
        access.password,
        access.s3_access_key,
        access.s3_secret_key,
        access.s3_region,
        access.ca_certificates,
        access.ssh_key,
        access.known_hosts,
    )


def _normalize_schedule(text: str) -> str:
    """Return a schedule with its interval in seconds; the scheduler validates it."""
    from dray.units import parse_duration

    keyword, _, duration = text.strip().partition(" ")
    return f"@every {parse_duration(duration.strip()):.0f}s" if keyword == "@every" else text


async def _add_target(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    spec: BackupTargetSpec,
    credentials: BackupCredentials,
) -> None:
    from dray.cli.terminal.transfer_progress import TransferDisplay

    with TransferDisplay(context, args.name) as display:
        async for reply in client.set_backup_target(
            args.name, spec, credentials, replace=args.replace
        ):
            display.show(reply.progress)
            if reply.summary:
                print(f"{args.name}: {reply.summary} at {spec.url}", file=context.out)
    context.warn("keep the passphrase outside the cluster: nothing else opens these backups")
    if spec.url.startswith("s3:"):
        context.warn(
            "note: a versioned bucket, as on Backblaze B2, frees no space without a lifecycle rule "
            "that deletes noncurrent versions"
        )


def _remove_backups(args: argparse.Namespace, context: Context) -> None:
    from dray.cli.terminal.confirm import require_confirmation
    from dray.cli.views.backups import format_backup
    from dray.views.text import pluralize

    async def remove(client: Client, *, dry_run: bool) -> list[Backup]:
        replies = client.remove_backups(args.name, args.backup_ids, dry_run=dry_run)
        return [backup async for reply in replies for backup in reply.backups]

    for backup in context.call(lambda client: remove(client, dry_run=True)):
        owner = f"{backup.project}/{backup.volume}" if backup.volume else "the cluster's state"
        print(f"{owner}: {format_backup(backup)}", file=context.out, flush=True)
    require_confirmation(args, context, "Delete these backups?")
    removed = context.call(lambda client: remove(client, dry_run=False))
    print(f"{args.name}: deleted {pluralize(len(removed), 'backup')}", file=context.out)


async def _save_cluster(client: Client, context: Context, name: str) -> None:
    from dray.cli.terminal.transfer_progress import TransferDisplay
    from dray.cli.views.backups import format_saved

    with TransferDisplay(context, name) as display:
        async for reply in client.back_up_cluster(name):
            display.show(reply.progress)
            if reply.saved is not None:
                print(f"the cluster's state: {format_saved(reply.saved)}", file=context.out)
