"""Take over a running Docker Compose project, or the stacks of a Docker Swarm."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import (
    add_actions,
    add_compose_flags,
    add_format_flag,
    add_timeout_flag,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError, UsageError

if TYPE_CHECKING:
    from dray.cli.workflows.swarm.importing import CompletedMigrationStep
    from dray.views import Node


EXAMPLES = {
    "dray import compose": "take over the running project of this directory's compose.yaml",
    "dray import compose shop": "the same, with the files that Compose used on the server",
    "dray import compose shop --login": "let the server's scripts use a project imported earlier",
    "dray import compose shop --undo": "let Compose run it again",
    "dray import swarm": "write Compose files and a migration plan; change nothing",
    "dray import swarm shop --apply": "migrate the stack shop",
}

_DEFAULT_DOCKER_HOST: Final = "unix:///var/run/docker.sock"
_FOLDER: Final = "swarm"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add an action for each supported source."""
    actions = add_actions(parser)
    _add_compose_arguments(
        actions.add_parser(
            "compose",
            help="take over a project that `docker compose` runs on a node",
        )
    )
    swarm = actions.add_parser(
        "swarm", help="write the stacks of a Docker Swarm as Compose files, with a plan of the move"
    )
    swarm.add_argument(
        "stacks", nargs="*", metavar="STACK", help="with --apply: only these stacks (default: all)"
    )
    acting = swarm.add_mutually_exclusive_group()
    acting.add_argument("--apply", action="store_true", help="move the stacks, one after the other")
    acting.add_argument(
        "--dry-run", action="store_true", help="only write the files and the plan: the default"
    )
    swarm.add_argument(
        "--folder",
        type=Path,
        default=Path(_FOLDER),
        metavar="DIR",
        help=f"directory for the files; those that you have edited are kept (default: {_FOLDER})",
    )
    swarm.add_argument(
        "--docker-host",
        default=_DEFAULT_DOCKER_HOST,
        metavar="SOCKET",
        help=f"Docker Engine of a manager of the Swarm (default: {_DEFAULT_DOCKER_HOST})",
    )
    add_timeout_flag(
        swarm, "how long a stack may take to start; after that, the Swarm runs it again"
    )
    add_format_flag(swarm)


def _add_compose_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "project",
        nargs="?",
        metavar="PROJECT",
        help="use the files that Compose used for this project on its node (default: local files)",
    )
    add_compose_flags(parser)
    parser.add_argument("--node", default="", help="the node, if several have the project")
    acting = parser.add_mutually_exclusive_group()
    for flag, text in (
        ("--dry-run", "only show the plan"),
        ("--undo", "remove the project, keep its data, and start Compose's containers again"),
        ("--finish", "delete Compose's saved containers, which --undo needs"),
    ):
        acting.add_argument(flag, action="store_true", help=text)
    parser.add_argument(
        "--force",
        action="store_true",
        help="accept differences between files and containers, unless they lose data",
    )
    parser.add_argument(
        "--no-plugin",
        action="store_true",
        help="do not make `docker compose` on the node run `dray compose` for this project",
    )
    parser.add_argument(
        "--login",
        action=argparse.BooleanOptionalAction,
        help="leave a login for this project to the users of Docker's socket on the node, also "
        "after an import (default: yes on a manager; ask on a worker)",
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add_timeout_flag(
        parser, "how long the services may take to serve; after that, Compose runs them again"
    )
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the plan of an import, and carry it out if asked to."""
    import asyncio

    if args.action == "compose":
        from dray.cli.workflows.takeover.importing import import_compose

        return asyncio.run(import_compose(args, context))
    if not args.docker_host.startswith("unix:///"):
        raise UsageError(f"--docker-host {args.docker_host} must have the form unix:///PATH")
    if args.stacks and not args.apply:
        raise UsageError(
            "stacks can only be named with --apply", hint="the plan always has all stacks"
        )
    try:
        return asyncio.run(_run(args, context))
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


def _end_in_order(context: Context) -> None:
    """Cancel the command on the first signal; the Swarm keeps the stacks not yet migrated."""
    import asyncio
    import signal

    main = asyncio.current_task()
    assert main is not None

    def end() -> None:
        if main.cancelling():  # a second signal would leave things stopped on both sides
            return
        main.cancel()
        with contextlib.suppress(OSError):  # the terminal may be gone
            context.warn(
                "stopping: services that have not migrated are returned to the Swarm first"
            )

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # respect `nohup`
            asyncio.get_running_loop().add_signal_handler(number, end)


async def _run(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.workflows.swarm.core.views import SwarmPlanView
    from dray.cli.workflows.swarm.importing import apply_plan, select_steps, write_migration_plan
    from dray.clock import SystemClock
    from dray.machine.engine_client import EngineClient, dial_unix_socket

    socket_path = args.docker_host.removeprefix("unix://")
    hint = "start it, or name its socket with --docker-host"
    engine = EngineClient(lambda: dial_unix_socket(socket_path, hint))
    nodes = await _fetch_nodes(context, is_needed=args.apply)
    listing, plan = await write_migration_plan(args.folder, context, engine, nodes)
    if args.apply:
        _end_in_order(context)
        steps = select_steps(plan, args.stacks)
        moving = apply_plan(listing, plan, steps, context, engine, SystemClock(), args.timeout)
        async with contextlib.aclosing(moving):
            await _report_steps(context, moving)
        return ExitCode.CONVERGED
    context.print_result(SwarmPlanView(plan))
    for machine in plan.swarm_nodes:
        if not machine.is_joined and nodes:
            context.warn(f"{machine.name} is not a node of the cluster yet: `dray join` there")
    for stack in plan.stacks:
        for text in stack.notes:
            context.warn(f"{stack.project}/{text}")
        for text in stack.problems:
            context.warn(f"{stack.project} cannot move yet: {text}")
    return ExitCode.CONVERGED


async def _report_steps(context: Context, moving: AsyncIterator[CompletedMigrationStep]) -> None:
    """Report migrated stacks: at once as text, or at the end in structured formats."""
    from dray.cli.workflows.swarm.core.views import SwarmMigratedView

    is_plain = not context.is_table
    moved = []
    try:
        async for step in moving:
            moved.append((step.projects, step.pause_s))
            paused = f", with a pause of {step.pause_s:.1f} s" if step.pause_s else ""
            if not is_plain:
                print(f"{', '.join(step.projects)}: moved{paused}", file=context.out, flush=True)
    finally:
        if is_plain:
            context.print_result(SwarmMigratedView(tuple(moved)))


async def _fetch_nodes(context: Context, *, is_needed: bool) -> Sequence[Node]:
    """Return the cluster's nodes; none if a cluster is optional and does not exist yet."""
    from dray.cli.base.connection import open_client

    try:
        async with open_client(context) as client:
            return (await client.list_nodes()).nodes
    except DrayError as error:
        if is_needed:
            raise
        context.warn(
            f"no cluster responds yet, so the plan is not checked against one: {error.message}"
        )
        return ()
