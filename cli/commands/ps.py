"""List the tasks of services, and their state."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format_flag
from dray.cli.command_line.targets import (
    NoProjectError,
    add_project_flags,
    parse_services,
    project_from_flags,
    resolve_project,
)
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode, UsageError

EXAMPLES = {
    "dray ps -p shop": "list the tasks of shop",
    "dray ps -a shop/worker": "include crashed containers and replaced tasks",
    "dray ps -n n2": "list the tasks on node n2",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services", nargs="*", metavar="[PROJECT/]SERVICE", help="only these services"
    )
    add_project_flags(parser, default="all projects")
    parser.add_argument("-n", "--node", default="", help="only tasks on this node")
    parser.add_argument(
        "-a",
        "--all",
        action="store_true",
        help="include replaced tasks and exited containers",
    )
    parser.add_argument(
        "-q",
        "--quiet",
        action="store_true",
        help="print only container ids, as Docker on their node knows them (with -a: also of "
        "exited ones); see -n",
    )
    add_format_flag(parser)
    parser.epilog = (
        "States: pending = not yet assigned to a node; starting; running; unhealthy = "
        "running, but its health check fails; failed = exited with an error, and may be "
        "restarted; completed = exited successfully; stopping; unknown = its node "
        "is not connected to the leader, or Docker does not respond there; crash-loop = its "
        "container exited early 3 times in a row and is restarted (in JSON: is_crash_looping); "
        "replaced = an earlier task of the slot, with -a."
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show every slot: what it runs, where, and why not."""
    from dray.cli.views.tasks import TasksView, container_ids

    services = args.services
    if services:
        try:
            project, services = parse_services(services, args, context)
        except NoProjectError as error:
            hint = f"{error.hint}; a whole project: -p {services[0]}"
            raise UsageError(error.message, hint=hint) from error
    else:
        # The ids are piped to commands that stop containers, so list one project, as Compose does.
        project = (resolve_project if args.quiet else project_from_flags)(args, context)
    reply = context.call(
        lambda client: client.list_tasks(
            project,
            services,
            node=args.node,
            with_ended=args.all,
            with_history=args.all and not args.quiet,
        )
    )
    if reply.header.is_observed is False:
        context.warn("there is no leader, so the state of tasks is unknown")
    if args.quiet:
        ids = container_ids(reply.tasks, with_ended=args.all)
        context.out.writelines(f"{container_id}\n" for container_id in ids)
        return ExitCode.CONVERGED
    context.print_result(TasksView(reply.tasks, context.unix_s()))
    return ExitCode.CONVERGED
