"""Implements the actions of `dray volume` that use a backup target."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, replace

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.transfer_progress import TransferDisplay
from dray.cli.views.backups import (
    BackupsView,
    describe_policies,
    describe_restore,
    format_backup,
    format_saved,
)
from dray.cli.workflows.storage.cancel_operation import note_if_interrupted
from dray.client import Client, Write
from dray.clock import SystemClock
from dray.errors import DrayError, NotFound, UsageError
from dray.restic.selection import parse_moment
from dray.views import BackupSelection, RestoreVolumeResponse


async def run_backup_action(
    args: argparse.Namespace, context: Context, confirm: Callable[[str], None]
) -> ExitCode:
    """Run an action that uses a backup target; `confirm` raises unless the user agrees."""
    project, _, volume = args.volume.partition("/")
    if not project:
        raise UsageError(f"{args.volume} is not PROJECT[/VOLUME]", hint="see `dray volume ls`")
    if args.action == "backup" and args.nodes:
        raise UsageError("--node needs a FILE: a backup target gets the current copy")
    if args.action == "restore":
        _check_restore_arguments(args, volume)
    selection = _parse_selection(args)
    async with open_client(context) as client:
        match args.action:
            case "list-backups":
                reply = await client.list_backups(project, volume, target=args.backup_target)
                context.print_result(BackupsView(project, reply.backups, SystemClock().unix_s()))
                if context.is_table:
                    protected = (await client.list_protected_volumes(project)).volumes
                    for line in describe_policies(protected, volume):
                        print(line, file=context.err)
            case "backup" | "verify" if not volume:
                return await _run_for_project(client, context, project, args, selection)
            case "backup":
                await _back_up(client, context, project, volume, args)
            case "verify":
                await _verify(client, context, project, volume, selection)
            case _:
                await _restore(client, context, args, selection, confirm)
    return ExitCode.CONVERGED


def _parse_selection(args: argparse.Namespace) -> BackupSelection:
    moment = parse_moment(getattr(args, "at", "latest"), SystemClock().unix_s())
    if isinstance(moment, str):
        return BackupSelection(moment, target=args.backup_target)
    return BackupSelection("", None if math.isinf(moment) else moment, args.backup_target)


async def _run_for_project(
    client: Client,
    context: Context,
    project: str,
    args: argparse.Namespace,
    selection: BackupSelection,
) -> ExitCode:
    """Back up or verify each volume of a project. One failure stops no other."""
    if selection.backup_id:
        raise UsageError("a backup's id belongs to one volume", hint="name PROJECT/VOLUME")
    reply = await client.list_protected_volumes(project, with_unprotected=True)
    # Without any policy, the project stands for all its data, as a volume without one does.
    names = [volume.volume for volume in reply.volumes or reply.unprotected if volume.node]
    if not names:
        raise NotFound(f"project {project} has no data on any node", hint="see `dray volume ls`")
    for volume in reply.unprotected if reply.volumes else ():
        context.warn(f"note: {project}/{volume.volume} has no backup policy, and is left out")
    status, saved = ExitCode.CONVERGED, set[str]()
    for name in names:
        try:
            if args.action == "verify":
                await _verify(client, context, project, name, selection)
            elif name not in saved:
                saved |= await _back_up(client, context, project, name, args)
        except DrayError as error:
            context.warn(f"error: {project}/{name}: {error}")
            status = ExitCode.REFUSED
    return status


async def _back_up(
    client: Client, context: Context, project: str, volume: str, args: argparse.Namespace
) -> set[str]:
    """Return the volumes that were saved: others may go with this one."""
    subject, names = f"{project}/{volume}", set()
    with note_if_interrupted(context, subject), TransferDisplay(context, subject) as display:
        async for reply in client.back_up_volume(
            project, volume, target=args.backup_target, accept_size=args.accept_size
        ):
            display.show(reply.progress)
            if (saved := reply.saved) is not None:
                names.add(saved.backup.volume)
                name = f"{project}/{saved.backup.volume}"
                print(f"{name}: {format_saved(saved)}", file=context.out, flush=True)
    return names


async def _verify(
    client: Client, context: Context, project: str, volume: str, selection: BackupSelection
) -> None:
    subject = f"{project}/{volume}"
    with note_if_interrupted(context, subject), TransferDisplay(context, subject) as display:
        async for reply in client.verify_backup(project, volume, selection):
            display.show(reply.progress)
            if reply.backup is not None:
                text = f"{project}/{volume}: {format_backup(reply.backup)} is verified"
                print(f"{text}: {reply.summary}", file=context.out)


def _check_restore_arguments(args: argparse.Namespace, volume: str) -> None:
    if args.at is None:
        raise UsageError(
            "name the backup to restore",
            hint=f"add --at latest, or a time or id from `dray volume list-backups {args.volume}`",
        )
    if len(args.nodes) > 1:
        raise UsageError("a volume is restored on one node")
    project, _, destination = args.into.partition("/")
    if args.into and (not project or (destination and not volume)):
        raise UsageError("--into needs PROJECT/VOLUME for one volume, or PROJECT")


@dataclass(frozen=True, slots=True)
class _Restore:
    """The restore of one volume: its source and destination are (project, volume)."""

    source: tuple[str, str]
    destination: tuple[str, str]
    selection: BackupSelection
    node: str

    @property
    def name(self) -> str:
        return "/".join(self.destination)

    def call(
        self, client: Client, write: Write, *, discard_old_data: bool = False
    ) -> AsyncGenerator[RestoreVolumeResponse]:
        return client.restore_volume(
            *self.destination,
            self.selection,
            write,
            node=self.node,
            source=self.source,
            discard_old_data=discard_old_data,
        )


async def _restore(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    selection: BackupSelection,
    confirm: Callable[[str], None],
) -> None:
    """Plan all restores, ask once, and run them with exactly the planned backups and nodes."""
    project, _, volume = args.volume.partition("/")
    into_project, _, into_volume = (args.into or project).partition("/")
    names = [volume] if volume else await _list_backed_up(client, project, args.backup_target)
    restores = []
    for name in names:
        destination = (into_project, into_volume or name)
        wanted = _Restore((project, name), destination, selection, "".join(args.nodes))
        restores.append(await _plan_restore(client, context, wanted))
    confirm("Restore it?" if len(restores) == 1 else f"Restore these {len(restores)} volumes?")
    for index, restore in enumerate(restores):
        try:
            await _run_restore(client, context, restore, args.discard_present_data)
        except (DrayError, asyncio.CancelledError) as error:
            first = index if isinstance(error, DrayError) else index + 1  # Ctrl-C lets it finish
            if first and (left := ", ".join(other.name for other in restores[first:])):
                context.warn(f"warning: not restored: {left}; do not start their services yet")
            raise
    with contextlib.suppress(DrayError):  # the project may not be deployed; the data is restored
        services = (await client.list_services(into_project)).services
        if any(service.record.spec.is_stopped for service in services):
            context.warn(f"note: `dray start -p {into_project}` starts its stopped services")


async def _list_backed_up(client: Client, project: str, target: str) -> list[str]:
    """Return a project's volumes that have a policy and data; or else all that have a backup."""
    protected = (await client.list_protected_volumes(project)).volumes
    names = [volume.volume for volume in protected if volume.node]
    if not names:
        backups = (await client.list_backups(project, target=target)).backups
        names = sorted({backup.volume for backup in backups if not backup.is_before_restore})
    if not names:
        raise UsageError(f"project {project} has no backups", hint="see `dray volume ls`")
    return names


async def _plan_restore(client: Client, context: Context, restore: _Restore) -> _Restore:
    """Print what a restore would do; return it with that backup and node."""
    [plan] = [reply async for reply in restore.call(client, Write(dry_run=True))]
    assert plan.backup is not None
    for line in describe_restore(restore.name, "/".join(restore.source), plan):
        context.warn(line)
    chosen = BackupSelection(plan.backup.backup_id, target=plan.backup.target)
    return replace(restore, selection=chosen, node=plan.node)


async def _run_restore(
    client: Client, context: Context, restore: _Restore, discard_old_data: bool
) -> None:
    """Run a restore, and show its progress."""
    with (
        note_if_interrupted(context, restore.name),
        TransferDisplay(context, restore.name) as display,
    ):
        async for last in restore.call(client, Write(), discard_old_data=discard_old_data):
            display.show(last.progress)
            if last.saved is not None:
                text = f"{restore.name}: the present data is in {format_backup(last.saved.backup)}"
                print(text, file=context.out, flush=True)
    print(f"{restore.name} is restored on {restore.node}", file=context.out, flush=True)
