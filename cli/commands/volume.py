"""List the volumes of all nodes, and copy, back up, restore, fork, move or remove them."""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dray.cli.base.arguments import add_actions, add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.confirm import require_confirmation
from dray.errors import DrayError, ErrorCode, FailedPrecondition, Unavailable, UsageError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import StoredVolume, VolumeTarget


EXAMPLES = {
    "dray volume ls -p shop --size": "list the volumes of shop with their sizes",
    "dray volume cp ./photos shop/media:/": "copy a directory into a volume",
    "dray volume backup shop": "back up its volumes to their backup target now",
    "dray volume backup shop/media media.tar": "save a volume to a file",
    "dray volume list-backups shop/pgdata": "list its backups",
    "dray volume restore shop/pgdata --at 2h": "return to the last backup of two hours ago",
    "dray volume restore shop/pgdata --at latest --into staging": "give staging the data",
    "dray volume restore media.tar shop/media": "restore it from a file",
    "dray volume verify shop/pgdata": "check that the newest backup restores and starts",
    "dray volume move shop n2": "move all its data, with its services, to n2",
    "dray volume move shop/pgdata n2": "move one volume and its services",
    "dray volume fork shop/pgdata staging": "give staging a copy of the data",
    "dray volume failover shop": "use the replicas of all its lost volumes",
    "dray volume failover shop/pgdata": "use a replica, or start empty if there is none",
    "dray volume failover shop/pgdata --from n2": "use the stale copy on n2 for a lost volume",
    "dray volume dismiss shop": "stop reporting the writes that its failover lost",
    "dray volume cancel shop/pgdata": "end its operation, if that is stuck",
    "dray volume rm shop/cache": "delete a volume and its data",
}

_VOLUME_METAVAR = "PROJECT/VOLUME"
_BACKUP_TARGET_OPTIONS = ("backup_target", "at", "into", "discard_present_data", "accept_size")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    listing = actions.add_parser("ls", help="list volumes, and what uses them")
    listing.add_argument("-p", "--project-name", metavar="NAME", help="only those of this project")
    listing.add_argument(
        "-a", "--all", action="store_true", help="also anonymous volumes that belong to no project"
    )
    listing.add_argument(
        "-s", "--size", action="store_true", help="also show their size, and what snapshots hold"
    )
    add_format_flag(listing)
    copy = actions.add_parser(
        "cp", help="copy files into or out of a volume, whether its service runs or not"
    )
    copy.add_argument("-a", "--archive", action="store_true", help="keep owner and group")
    copy.add_argument("-L", "--follow-link", action="store_true", help="follow symbolic links")
    copy.add_argument("source", metavar="SOURCE", help=f"PATH, or {_VOLUME_METAVAR}:PATH")
    copy.add_argument("target", metavar="TARGET", help=f"PATH, or {_VOLUME_METAVAR}:PATH")
    save, restore = _add_backup_actions(actions)
    move = actions.add_parser("move", help="move data to another node, with its services")
    move.add_argument("volume", metavar="PROJECT[/VOLUME]")
    move.add_argument("target", metavar="NODE", help="node to move it to")
    move.add_argument(
        "--dismiss", action="store_true", help="then stop reporting the project's lost writes"
    )
    fork = actions.add_parser("fork", help="copy a replicated volume at once, while it is in use")
    fork.add_argument("volume", metavar=_VOLUME_METAVAR)
    fork.add_argument(
        "target", metavar="PROJECT[/VOLUME]", help="the copy; its present data is kept"
    )
    recover = actions.add_parser(
        "failover", help="replace a volume's lost copy by a replica, a stale copy or an empty one"
    )
    recover.add_argument(
        "volume", metavar="PROJECT[/VOLUME]", help="a project: all its lost volumes with replicas"
    )
    replacement = recover.add_mutually_exclusive_group()
    replacement.add_argument(
        "--from",
        dest="source",
        default="",
        metavar="NODE",
        help="use the replica or stale copy on this node; default: the newest replica",
    )
    replacement.add_argument(
        "--empty", action="store_true", help="start empty, as a volume without replicas does"
    )
    dismiss = actions.add_parser("dismiss", help="stop reporting the writes that a failover lost")
    dismiss.add_argument("volume", metavar="PROJECT[/VOLUME]")
    cancel = actions.add_parser("cancel", help="end the move, restore or backup of a volume")
    cancel.add_argument("volume", metavar=_VOLUME_METAVAR)
    remove = actions.add_parser("rm", help="remove volumes with their data")
    remove.add_argument("volumes", nargs="+", metavar=_VOLUME_METAVAR)
    for action in (restore, fork, recover, remove):
        action.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    for action in (listing, copy, save, restore, move, remove):
        action.add_argument(
            "-n",
            "--node",
            dest="nodes",
            action="append",
            default=[],
            metavar="NODE",
            help="only on this node; repeat for more",
        )


def _add_backup_actions(actions: Any) -> tuple[argparse.ArgumentParser, argparse.ArgumentParser]:
    """Add the actions for backups; return `backup` and `restore`."""
    save = actions.add_parser("backup", help="back up a volume now, or save it to a local file")
    save.add_argument("volume", metavar="PROJECT[/VOLUME]")
    save.add_argument(
        "file",
        nargs="?",
        metavar="FILE",
        help="write this new tar archive instead of using a backup target; stop writers first",
    )
    save.add_argument(
        "--accept-size",
        action="store_true",
        help="the volume has really shrunk: let its earlier, larger backups expire",
    )
    listing = actions.add_parser("list-backups", help="list the backups that a backup target has")
    listing.add_argument("volume", metavar="PROJECT[/VOLUME]")
    add_format_flag(listing)
    restore = actions.add_parser(
        "restore",
        help="replace a volume's data by a backup; the current data is saved first",
        usage="%(prog)s [options] PROJECT[/VOLUME] --at TIME\n"
        "       %(prog)s [options] FILE PROJECT/VOLUME",
    )
    restore.add_argument(
        "file", nargs="?", metavar="FILE", help="a file made by `dray volume backup`"
    )
    restore.add_argument(
        "volume", metavar="PROJECT[/VOLUME]", help="a project stands for all its backed-up volumes"
    )
    restore.add_argument(
        "--into",
        default="",
        metavar="PROJECT[/VOLUME]",
        help="restore into another or a new volume",
    )
    restore.add_argument(
        "--discard-present-data", action="store_true", help="do not back up what is replaced"
    )
    verify = actions.add_parser(
        "verify", help="check that a backup restores, and a database starts"
    )
    verify.add_argument("volume", metavar="PROJECT[/VOLUME]")
    for action, default in ((restore, None), (verify, "latest")):
        action.add_argument(
            "--at",
            default=default,
            metavar="TIME",
            help="the newest backup up to this time (latest, 2h, 2026-01-31T15:04), or its id",
        )
    for action, flag in (
        (save, "--to"),
        (listing, "--from"),
        (restore, "--from"),
        (verify, "--from"),
    ):
        action.add_argument(
            flag,
            dest="backup_target",
            default="",
            metavar="TARGET",
            help="the backup target (default: that of the volume's x-dray.backup, or the only one)",
        )
    return save, restore


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    import asyncio

    confirm = partial(require_confirmation, args, context)
    if args.action == "failover":
        from dray.cli.workflows.storage.replicas import recover_volume

        return asyncio.run(recover_volume(args, context, confirm))
    if args.action == "cancel":
        from dray.cli.workflows.storage.cancel_operation import cancel_operation

        return asyncio.run(cancel_operation(args.volume, context))
    if args.action == "fork":
        from dray.cli.workflows.storage.fork_and_revert import fork_volume

        return asyncio.run(fork_volume(args, context, confirm))
    if args.action in ("list-backups", "verify") or not getattr(args, "file", True):
        from dray.cli.workflows.storage.target_backups import run_backup_action

        return asyncio.run(run_backup_action(args, context, confirm))
    if any(getattr(args, name, None) for name in _BACKUP_TARGET_OPTIONS):
        raise UsageError(
            "a FILE cannot be combined with the options for a backup target",
            hint="with --at, name one volume or project",
        )
    actions = {
        "ls": _list_volumes,
        "cp": _copy_volume_files,
        "backup": _back_up_volume,
        "restore": _restore_volume,
        "move": _move_volume,
        "dismiss": _dismiss_lost_writes,
        "rm": _remove_volumes,
    }
    return asyncio.run(actions[args.action](args, context))


async def _dismiss_lost_writes(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client

    project, _, volume = args.volume.partition("/")
    if not project:
        raise UsageError(f"{args.volume} is not PROJECT[/VOLUME]", hint="see `dray volume ls`")
    async with open_client(context) as client:
        await client.dismiss_lost_writes(project, volume)
    print(f"the lost writes of {args.volume} are no longer reported", file=context.out)
    return ExitCode.CONVERGED


async def _list_volumes(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.core.storage_pruning import list_node_volumes
    from dray.cli.views.backups import list_protection_warnings
    from dray.cli.views.storage import VolumesView
    from dray.cli.views.volume_replicas import UNKNOWN_AGES_WARNING
    from dray.cli.workflows.services.selection import warn_of_unknown_project
    from dray.cli.workflows.storage.inventory import (
        fetch_inventory,
        fetch_protected_volumes,
        fetch_replicated_volumes,
        report_skipped_nodes,
    )

    project = args.project_name or ""
    async with open_client(context) as client:
        inventory = await fetch_inventory(
            client, args.nodes, with_sizes=args.size, with_records=True
        )
        protected = await fetch_protected_volumes(client, project)
        replicated, is_observed = await fetch_replicated_volumes(client, project)
        storage = inventory.storage_by_node
        replicated = [volume for volume in replicated if not args.nodes or volume.node in storage]
        protected = [volume for volume in protected if not args.nodes or volume.node in storage]
        volumes = list_node_volumes(
            storage,
            project,
            is_all=args.all,
            with_directories=True,
            protected=protected,
            replicated=replicated,
            is_observed=is_observed,
        )
        if not volumes:
            await warn_of_unknown_project(client, context, project)
    if replicated and not is_observed:
        context.warn(UNKNOWN_AGES_WARNING)
    context.print_result(
        VolumesView(volumes, context.unix_s(), is_complete=not inventory.skipped_node_messages)
    )
    degraded = (f"{v.project}/{v.volume}: {v.problem}" for v in replicated if v.problem)
    for line in (*list_protection_warnings(protected), *degraded):
        context.warn(f"warning: {line}")
    return report_skipped_nodes(
        context,
        inventory.skipped_node_messages,
        are_named=bool(args.nodes),
        has_results=bool(volumes),
    )


async def _find_volumes(
    client: Client,
    context: Context,
    names: Sequence[str],
    nodes: Sequence[str],
    *,
    with_sizes: bool = False,
    is_sure: bool = False,
    is_removal: bool = False,
) -> list[tuple[str, StoredVolume]]:
    """Return the named volumes, each with its node.

    Args:
        context: Receives warnings about nodes that do not respond, which may have them too.
        nodes: The nodes to search; empty for all.
        is_sure: Refuse unless all nodes respond, because one may have newer data.
        is_removal: Do not prefer the current copy over stale ones: the user must name the node.

    Raises:
        UsageError: One does not exist, or is on several nodes of which none is named.
        Unavailable: One is on none of the nodes that respond, and others do not.
    """
    from dray.cli.core.storage_pruning import find_volumes_by_name
    from dray.cli.workflows.storage.external_volumes import explain_unlisted
    from dray.cli.workflows.storage.inventory import fetch_inventory
    from dray.cli.workflows.storage.replicas import select_volume_copies

    known = await fetch_inventory(client, nodes, with_sizes=with_sizes)
    volumes = []
    for name in names:
        copies = find_volumes_by_name(name, known.storage_by_node)
        if not copies and known.skipped_node_messages:
            raise Unavailable(
                f"volume {name} may be on a node that did not respond: "
                f"{'; '.join(known.skipped_node_messages)}",
                hint="see `dray node ls`",
            )
        if not copies:
            raise await explain_unlisted(client, name)
        copies = select_volume_copies(name, copies, is_named=bool(nodes), is_removal=is_removal)
        if len(copies) > 1 and not nodes:
            where = ", ".join(node for node, _ in copies)
            raise UsageError(
                f"{name} is on several nodes: {where}", hint="choose one with --node NODE"
            )
        if is_sure and known.skipped_node_messages and not nodes:
            raise UsageError(
                f"{name} may also be on another node: {'; '.join(known.skipped_node_messages)}",
                hint=f"if its data is on {copies[0][0]}, add --node {copies[0][0]}",
            )
        volumes += copies
    for line in known.skipped_node_messages:
        context.warn(f"warning: {line}")
    return volumes


async def _find_one_volume(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    name: str,
    *,
    is_sure: bool = False,
) -> tuple[VolumeTarget, StoredVolume]:
    """Find the single copy of a volume that the command means."""
    from dray.views import VolumeTarget

    copies = await _find_volumes(client, context, [name], args.nodes, is_sure=is_sure)
    if len(copies) > 1:
        raise UsageError(
            f"{name} is on {len(copies)} of these nodes", hint="choose one with --node NODE"
        )
    node, volume = copies[0]
    if volume.is_stale and is_sure:
        raise UsageError(
            f"the copy of {name} on {node} is stale",
            hint=f"to make it the current one: `dray volume failover {name} --from {node}`",
        )
    if volume.is_stale:
        context.warn(f"warning: the copy of {name} on {node} is stale; services do not use it")
    return VolumeTarget(node, volume.name, volume.project), volume


async def _copy_volume_files(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.commands.cp import copy_and_report, parse_source_and_target
    from dray.views import CopyOptions, TaskTarget

    example = "dray volume cp ./file shop/data:/, or dray volume cp shop/data:/file ."
    source, target = parse_source_and_target(args, example)
    name, path = source or target or ("", "")
    async with open_client(context) as client:
        volume, _ = await _find_one_volume(client, context, args, name)
        options = CopyOptions(
            TaskTarget(), path, args.archive, follow_links=args.follow_link, volume=volume
        )
        await copy_and_report(client, context, args, options, is_out=source is not None)
    return ExitCode.CONVERGED


async def _back_up_volume(args: argparse.Namespace, context: Context) -> ExitCode:
    import asyncio

    from dray.cli.base.connection import open_client
    from dray.cli.workflows.storage.local_backups import back_up_volume
    from dray.units import format_size

    path = await asyncio.to_thread(_require_nonexistent_path, args.file)
    async with open_client(context) as client:
        target, volume = await _find_one_volume(client, context, args, args.volume)
        if writers := [user for user in volume.users if user not in volume.stopped_users]:
            context.warn(
                f"warning: {', '.join(writers)} may write to it during the copy; for a "
                "database, stop the service first, or back it up to a backup target"
            )
        size, warning = await back_up_volume(client, target, path, is_in_use=bool(writers))
    if warning:
        context.warn(f"warning: {warning}")
    print(f"{args.volume} on {target.node} saved: {format_size(size)} in {path}", file=context.out)
    return ExitCode.CONVERGED


def _require_nonexistent_path(name: str) -> Path:

    path = Path(name).absolute()
    if path.exists() or path.is_symlink():
        raise UsageError(f"{path} already exists", hint="choose another name")
    return path


def _unused_backup_path(name: str) -> Path:
    """Return an unused file name, so that an earlier safety copy is never overwritten."""
    names = (f"{name}{f'-{number}' if number > 1 else ''}.tar" for number in itertools.count(1))
    return next(path for path in (Path(name).absolute() for name in names) if not path.exists())


async def _restore_volume(args: argparse.Namespace, context: Context) -> ExitCode:
    """Check the backup, save what the volume has, and only then replace it."""
    import asyncio

    from dray.cli.base.connection import open_client
    from dray.cli.workflows.storage.local_backups import (
        back_up_volume,
        restore_volume,
        verify_backup_file,
    )
    from dray.units import format_size

    path = Path(args.file)
    backup = await asyncio.to_thread(verify_backup_file, path)
    size = format_size(backup.content_bytes)
    if not backup.has_checksum:
        context.warn(f"warning: {path} has no checksum: damage inside its files cannot be detected")
    async with open_client(context) as client:
        target, volume = await _find_one_volume(client, context, args, args.volume)
        if volume.users:
            hint = "stop the service first: `dray stop`, and `dray start` afterwards"
            if foreign := " ".join(user for user in volume.users if "/" not in user):
                hint = f"a stopped container counts too: run `docker rm {foreign}` on {target.node}"
            raise FailedPrecondition(f"{', '.join(volume.users)} uses {args.volume}", hint=hint)
        before = await asyncio.to_thread(_unused_backup_path, f"{volume.name}-before-restore")
        require_confirmation(
            args, context, f"Replace the data of {args.volume} on {target.node} by {size}?"
        )
        await back_up_volume(client, target, before)
        print(f"the old data is in {before}", file=context.out, flush=True)
        try:
            await restore_volume(client, target, path)
        except DrayError as error:
            if error.code not in (ErrorCode.FAILED_PRECONDITION, ErrorCode.INVALID_ARGUMENT):
                error.hint = "the volume has all of its old data or all of the backup; retry"
            raise
    print(f"{args.volume} on {target.node} restored: {size}", file=context.out)
    return ExitCode.CONVERGED


async def _move_volume(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.core.storage_pruning import volume_display_name
    from dray.cli.terminal.transfer_progress import TransferDisplay
    from dray.cli.workflows.diagnostics.changed_files import list_volume_warnings
    from dray.cli.workflows.storage.cancel_operation import note_if_interrupted
    from dray.cli.workflows.storage.external_volumes import find_unowned
    from dray.cli.workflows.storage.project_moves import is_project, move_project, warn_of_split
    from dray.cli.workflows.storage.replicas import find_replicated_volume, move_replicated_volume
    from dray.client import Write

    async with open_client(context) as client:
        if await is_project(client, args.volume):
            if args.nodes:
                raise UsageError("--node needs PROJECT/VOLUME: it chooses a copy of one volume")
            return await move_project(
                client, context, args.volume, args.target, dismisses=args.dismiss
            )
        if args.dismiss:
            raise UsageError(f"--dismiss needs a project, and there is none named {args.volume}")
        replicated = await find_replicated_volume(client, args.volume)
        if replicated and not replicated.is_plain:
            status = await move_replicated_volume(client, context, replicated, args.target)
            await warn_of_split(client, context, replicated.project, args.target)
            return status
        if unowned := await find_unowned(client, args.volume):  # the leader explains its refusal
            project, write = args.volume.partition("/")[0], Write(dry_run=True)
            await client.move_volume(project, unowned, args.target, write)
        source, volume = await _find_one_volume(client, context, args, args.volume, is_sure=True)
        if not volume.project:
            raise UsageError(f"{args.volume} belongs to no project: copy it by `dray volume cp`")
        if source.node != args.target:
            for warning in await list_volume_warnings(client, [(volume.project, volume.name)]):
                context.warn(f"warning: {warning}")
        replies = client.transfer_volume(
            volume.project, volume.name, args.target, source_node=source.node
        )
        name = volume_display_name(volume)
        with note_if_interrupted(context, name), TransferDisplay(context, name) as display:
            async for reply in replies:
                display.show(reply.progress)
        print(f"{args.volume} is on {args.target} now", file=context.out, flush=True)
        await warn_of_split(client, context, volume.project, args.target)
    return ExitCode.CONVERGED


async def _remove_volumes(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.core.storage_pruning import volume_display_name
    from dray.cli.views.storage import removal_line
    from dray.views import StorageRemoval

    async with open_client(context) as client:
        copies = await _find_volumes(
            client, context, args.volumes, args.nodes, with_sizes=True, is_removal=True
        )
        for node, volume in copies:
            if volume.users:
                raise FailedPrecondition(
                    f"{', '.join(volume.users)} uses {volume_display_name(volume)} on {node}; "
                    "nothing was removed",
                    hint="`dray down SERVICE` removes a service, `dray stop SERVICE` stops it",
                )
        for node, volume in copies:
            print(removal_line(node, volume), file=context.err)
        require_confirmation(args, context, "Remove these volumes with all their data?")
        problems = 0
        for node, volume in copies:
            removal = StorageRemoval(volumes=(volume.name,), removes_kept_containers=True)
            async for result in client.remove_storage(node, removal):
                problems += bool(result.problem)
                what = f"stays: {result.problem}" if result.problem else "removed"
                print(f"{volume_display_name(volume)} on {node} {what}", file=context.out)
    return ExitCode.REFUSED if problems else ExitCode.CONVERGED
