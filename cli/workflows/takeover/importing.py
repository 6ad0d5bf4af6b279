"""Runs `dray import compose`: shows the plan, starts the takeover, and follows it.

The leader decides and drives everything after the start, so this command may end at any time.
"""

from __future__ import annotations

import argparse
import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from dray.access.registry_logins import read_registry_credentials
from dray.cli.base.arguments import select_files
from dray.cli.base.connection import open_client
from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.confirm import require_confirmation
from dray.cli.terminal.status_line import StatusLine
from dray.cli.workflows.takeover import login
from dray.cli.workflows.takeover.loading import ProjectFiles, describe_choices, find_project
from dray.cli.workflows.takeover.local_paths import resolve_local_paths
from dray.cli.workflows.takeover.node_files import NodeFiles
from dray.cli.workflows.takeover.views import TakeoverPlanView, describe_way_back
from dray.client import Write
from dray.clock import SystemClock
from dray.deploy.waiting import wait_for_result
from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, NotFound, UsageError
from dray.images import registry_of
from dray.response_warnings import label_warning
from dray.utils.polling import poll
from dray.views import Takeover, TakeoverPhase, WaitGoal, WaitQuery

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client

POLL_INTERVAL_S: Final = 0.25
EXTRA_WAIT_S: Final = 600.0  # beyond --timeout: for Compose's containers to stop and start again
_ACTIVITY_BY_PHASE: Final = {
    TakeoverPhase.STOPPING: "stopping Compose's containers",
    TakeoverPhase.STARTING: "waiting until the services serve",
    TakeoverPhase.RETURNING: "returning to Compose's containers",
    TakeoverPhase.CLOSING: "deleting Compose's saved containers",
}


async def import_compose(args: argparse.Namespace, context: Context) -> ExitCode:
    """Take a project over, follow its running takeover, or end that."""
    selection, environment = select_files(args), dict(context.settings.environment)
    has_local_flags = args.files or args.env_files or args.project_directory or args.project_name
    if args.project and has_local_flags:
        raise UsageError(
            "PROJECT means the files on its node, so no local ones can be named",
            hint=f"use `-p {args.project}` with local files",
        )
    if args.login is not None and (args.undo or args.finish):
        raise UsageError("--login and --no-login take neither --undo nor --finish")
    async with open_client(context) as client:
        name, files = args.project or args.project_name, None
        if not args.project and not (name and (args.undo or args.finish)):
            try:
                files = await asyncio.to_thread(ProjectFiles.on_this_host, selection, environment)
            except UsageError as error:
                error.hint = await describe_choices(client, args.node)
                raise
            name = (await asyncio.to_thread(files.outline)).project.name
        takeover = (await client.get_takeover(name)).takeover
        if args.undo or args.finish:
            await _end(client, context, args, name)
        elif takeover is None or not await _is_current(client, takeover):
            await _start(client, context, args, name, files)
        elif args.login is not None and not takeover.is_running:
            await client.set_node_login(name, Write(dry_run=args.dry_run), is_granted=args.login)
        if args.dry_run:
            return ExitCode.CONVERGED
        try:
            takeover = await _follow(client, context, name, args.timeout + EXTRA_WAIT_S)
        except asyncio.CancelledError:
            context.warn(f"it continues in the cluster; `dray import compose {name}` follows it")
            raise
        exit_code = _report(context, takeover, is_undo=args.undo)
        if takeover.phase is not TakeoverPhase.RETURNED:
            await login.report_login(client, context, name)
        return exit_code


async def _is_current(client: Client, takeover: Takeover) -> bool:
    """Return whether a takeover is under way, or has brought the project that is deployed."""
    if takeover.phase in _ACTIVITY_BY_PHASE or takeover.phase is TakeoverPhase.RETURNED:
        return takeover.phase is not TakeoverPhase.RETURNED
    try:
        project = (await client.get_project(takeover.project, with_environment=False)).project
    except NotFound:
        return False
    return project is not None and not project.is_removing


async def wait_if_removing(client: Client, context: Context, name: str, timeout_s: float) -> None:
    """Wait for an earlier `dray down` of the project; if it lasts, the takeover is refused."""
    try:
        project = (await client.get_project(name, with_environment=False)).project
    except NotFound:
        return
    if project is not None and project.is_removing:
        context.warn(f"project {name} is being removed: waiting for that")
        query = WaitQuery(name, (), project.revision, WaitGoal.REMOVED, timeout_s=timeout_s)
        await wait_for_result(client, query)


async def _start(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    name: str,
    files: ProjectFiles | None,
) -> None:
    """Show the plan, and start the takeover unless it is a dry run."""
    environment = dict(context.settings.environment)
    running = await find_project(client, name, args.node)
    node_files = NodeFiles(client, running.node)
    checkout = files.directory if files else None
    if files is None:
        files = await asyncio.to_thread(
            ProjectFiles.on_node, running, node_files, select_files(args), environment
        )
    loaded = await asyncio.to_thread(files.load, running.services)
    for problem in loaded.warnings:
        context.warn(f"warning: {problem}")
    for problem in loaded.ignored:
        context.warn(f"ignored: {problem}")
    paths = await resolve_local_paths(client, context, loaded, checkout, running, node_files)
    project = paths.project
    registries = {registry_of(spec.task.container.image.reference) for spec in project.services}
    start = partial(
        client.start_takeover,
        project,
        running.node,
        timeout_s=args.timeout,
        built_services=[build.service for build in loaded.builds],
        directories=paths.claims,
        accepts_differences=args.force,
        omits_plugin=args.no_plugin,
        registry_credentials=await asyncio.to_thread(
            read_registry_credentials, registries, environment, context.warn
        ),
        source=await asyncio.to_thread(files.build_source),
    )
    await wait_if_removing(client, context, name, args.timeout)
    plan = await start(Write(dry_run=True), leaves_login=args.login)
    context.print_result(TakeoverPlanView(running, plan, paths.mounts))
    context.out.flush()
    for warning in plan.differences:
        context.warn(label_warning(warning))
    context.warn(login.describe_plan(plan.login, name, running.node))
    if plan.differences and not args.force:
        raise FailedPrecondition(
            f"{name} would not run as it does now; nothing was changed",
            hint="use the files and variables that Compose used, run `docker compose up -d` first, "
            "or accept the differences with --force",
        )
    if not args.dry_run:
        login.require_consent(args, context, plan.login, running.node)
        question = f"Stop the containers of {name} on {running.node}, and start it with dray?"
        require_confirmation(args, context, question)
        await paths.directories.send(client)
        await start(Write(), leaves_login=plan.login is not None)


async def _end(client: Client, context: Context, args: argparse.Namespace, name: str) -> None:
    await client.end_takeover(name, Write(dry_run=True), is_undo=args.undo)
    question = f"Delete Compose's saved containers of {name}, with their files outside volumes?"
    if args.undo:
        question = f"Stop {name}, and run Compose's containers as they were, on the current data?"
    require_confirmation(args, context, question)
    await client.end_takeover(name, is_undo=args.undo)


async def _follow(client: Client, context: Context, name: str, timeout_s: float) -> Takeover:
    """Return a takeover once it is at rest; the managers may restart meanwhile."""
    with StatusLine(context.err) as line:
        async for _ in poll(SystemClock(), POLL_INTERVAL_S, timeout_s):
            try:
                takeover = (await client.get_takeover(name)).takeover
            except DrayError as error:
                if not error.retryable and not isinstance(error, DeadlineExceeded):
                    raise
                line.show(f"{name}: waiting for the cluster: {error.message}")
                continue
            if takeover is None:
                continue
            if takeover.phase not in _ACTIVITY_BY_PHASE:
                return takeover
            parts = (name, _ACTIVITY_BY_PHASE[takeover.phase], takeover.problem)
            line.show(": ".join(filter(None, parts)))
    raise DeadlineExceeded(
        f"the import of {name} has not ended, and continues in the cluster",
        hint=f"`dray import compose {name}` follows it, and `dray status` shows what it waits for",
    )


def _report(context: Context, takeover: Takeover, *, is_undo: bool) -> ExitCode:
    name, node = takeover.project, takeover.node
    if takeover.phase is not TakeoverPhase.RETURNED:
        context.warn(f"{name} was imported from Compose on {node}")
        for text in describe_way_back(takeover):
            context.warn(text)
        return ExitCode.CONVERGED
    if takeover.failure and not is_undo:
        context.warn(f"the import of {name} has failed: {takeover.failure}")
        context.err.writelines(f"  {line.rstrip()}\n" for line in takeover.log_tail)
    if takeover.problem:
        raise FailedPrecondition(
            f"dray has stopped {name}, but Compose does not run all of it: {takeover.problem}",
            hint=f"`dray import compose {name} --undo` tries again; or run "
            f"`docker compose up -d --force-recreate` on {node}",
        )
    context.warn(f"Compose runs {name} on {node} again, with its restart policies")
    return ExitCode.CONVERGED if is_undo else ExitCode.ROLLED_BACK
