"""Roll a service or a project back to the last release that served well."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_format_flag, add_wait_flags, parse_revision
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_target, project_from_flags
from dray.errors import UsageError
lazy from dray.client import Write
lazy from dray.views import ChangeKind
lazy from dray.views.text import format_commit

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import ProjectSpec
    from dray.views import RevertProjectDataResponse, RevertProjectResponse


EXAMPLES = {
    "dray revert shop/web": "roll back to the last revision that worked",
    "dray revert shop/web 3": "roll back to revision 3",
    "dray revert -p shop": "roll all of shop back to the last release that worked",
    "dray revert -p shop --release 7 --dry-run": "see what a return to release 7 would change",
    "dray revert -p shop --with-data": "also undo a database migration",
}

_SECRETS_SHOWN_MAX = 10


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "service",
        nargs="?",
        metavar="[PROJECT/]SERVICE",
        help="without one, the project named by -p is reverted",
    )
    parser.add_argument(
        "revision",
        nargs="?",
        type=parse_revision,
        help="default: the last one that served well; see `dray history SERVICE`",
    )
    parser.add_argument(
        "--release",
        type=_parse_release,
        metavar="NUMBER",
        help="the project's release; default: the last one that served well; see `dray history`",
    )
    parser.add_argument("--dry-run", action="store_true", help="only show what would change")
    parser.add_argument(
        "--with-data",
        action="store_true",
        help="also return replicated volumes to their data from the end of that release",
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add_project_flags(parser)
    add_wait_flags(parser)
    add_format_flag(parser)


def _parse_release(text: str) -> int:
    if not text.isdecimal() or len(text) > 18 or not int(text):
        raise argparse.ArgumentTypeError(f"{text[:40]!r} is not the number of a release")
    return int(text)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Revert the service or the project, and wait for it to converge."""
    import asyncio

    if args.with_data and args.service is not None:
        raise UsageError(
            "--with-data reverts a whole project, because its services share the data",
            hint="use `dray revert -p PROJECT --with-data`",
        )
    if args.release and args.service is not None:
        raise UsageError(
            "--release reverts a whole project",
            hint="use `dray revert -p PROJECT --release NUMBER`, or `dray revert SERVICE REVISION`",
        )
    args.detach |= args.dry_run
    revert = _revert_project if args.service is None else _revert_service
    status = asyncio.run(revert(args, context))
    if args.dry_run:
        context.warn("this was a dry run; nothing was changed")
    return status


async def _revert_service(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.wait.converged import report_changes_and_wait

    name = parse_target(args.service, args, context, has_slot=False)
    async with open_client(context) as client:
        write = Write(dry_run=args.dry_run)
        reply = await client.revert_service(name.project, name.service, args.revision, write)
        if reply.to_revision and reply.service:  # an older scheduler does not name it
            is_unchanged = reply.service.kind is ChangeKind.UNCHANGED
            target = f"revision {reply.to_revision}"
            _print_target(
                context, f"{name.project}/{name.service}", target, is_unchanged=is_unchanged
            )
        changes = () if reply.service is None else (reply.service,)
        view = ChangesView(name.project, 0, changes)
        return await report_changes_and_wait(client, context, args, view)


def _print_target(context: Context, subject: str, target: str, *, is_unchanged: bool) -> None:
    if is_unchanged:
        context.warn(f"nothing to change: {subject} has the content of {target} already")
        context.warn("to go back further, name a number from `dray history`")
    else:
        context.warn(f"reverting {subject} to {target}")


async def _revert_directories(client: Client, context: Context, before: ProjectSpec) -> None:
    from dray.deploy.directories.shipping import update_reverted_volumes
    from dray.errors import DrayError

    try:
        after = (await client.get_project(before.name, with_environment=False)).spec
        await update_reverted_volumes(client, before, after or before, context.warn)
    except DrayError as error:
        error.message = f"the services are being reverted, but not all files: {error.message}"
        raise


async def _revert_project(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.terminal.confirm import require_confirmation
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.storage.fork_and_revert import revert_with_data
    from dray.cli.workflows.wait.converged import report_changes_and_wait

    project = project_from_flags(args, context)
    if not project:
        raise UsageError(
            "no service or project is named",
            hint="`dray revert PROJECT/SERVICE` reverts one service, `dray revert -p PROJECT` all "
            "of them",
        )
    async with open_client(context) as client:
        reply: RevertProjectResponse | RevertProjectDataResponse
        is_unchanged, commit = False, None
        if args.with_data:
            confirm = partial(require_confirmation, args, context)
            reply = await revert_with_data(
                client, context, project, confirm, to_release=args.release, is_dry_run=args.dry_run
            )
        else:
            before = (await client.get_project(project, with_environment=False)).spec
            write = Write(dry_run=args.dry_run)
            reply = await client.revert_project(project, write, to_release=args.release)
            is_unchanged, commit = reply.is_unchanged, reply.commit
            if before and not args.dry_run and any(volume.local for volume in before.volumes):
                await _revert_directories(client, context, before)
        if reply.to_release:  # an older scheduler does not name it
            origin = f", commit {format_commit(commit, with_subject=True)}" if commit else ""
            target = f"release {reply.to_release}{origin}"
            _print_target(context, project, target, is_unchanged=is_unchanged)
        if not is_unchanged:
            names = ", ".join(reply.kept_secrets[:_SECRETS_SHOWN_MAX])
            data = "" if args.with_data else ", and so does the data in volumes"
            context.warn(
                f"secrets{f' ({names})' if names else ''} stay at their current values{data}"
            )
        view = ChangesView(project, reply.revision, reply.services)
        return await report_changes_and_wait(client, context, args, view)
