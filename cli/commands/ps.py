"""List the tasks of services, and their state."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import (
    NoProjectError,
    add_project_flags,
    are_declared,
    note_difference_for_scripts,
    parse_services,
    resolve_project,
    select_listed_project,
)
from dray.cli.workflows.services.selection import (
    fetch_services,
    list_pre_start_steps,
    list_stopped_replicas,
)
from dray.errors import NotFound, UsageError

if TYPE_CHECKING:
    from dray.views import Task

DOCKER_STATES: Final = ("created", "running", "restarting", "exited", "paused", "removing", "dead")
_NODE_NAMES_SHOWN_MAX: Final = 5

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
        "exited ones and of `dray run`); see -n",
    )
    parser.add_argument(
        "--services",
        dest="lists_services",
        action="store_true",
        help="print only the names of the services that run (with -a: of all)",
    )
    parser.add_argument(
        "--status",
        action="append",
        choices=DOCKER_STATES,
        metavar="STATE",
        help="only containers in this state of Docker's: created, running, restarting or exited",
    )
    parser.add_argument(
        "--filter",
        dest="status",
        action="append",
        type=_parse_filter,
        metavar="status=STATE",
        help="like --status",
    )
    add_format_flag(parser)
    parser.epilog = (
        "States: pending = not yet assigned to a node; starting; running; unhealthy = "
        "running, but its health check fails; failed = exited with an error, and may be "
        "restarted; completed = exited successfully; stopping; unknown = its node "
        "is not connected to the leader, or Docker does not respond there; crash-loop = its "
        "container exited early 3 times in a row and is restarted (in JSON: is_crash_looping); "
        "stopped = `docker stop` or `docker kill` has ended it (in JSON: failed); "
        "replaced = an earlier task of the replica, with -a."
    )


def _parse_filter(text: str) -> str:
    key, _, state = text.partition("=")
    if key != "status" or state not in DOCKER_STATES:
        raise argparse.ArgumentTypeError(f"write status= and one of {', '.join(DOCKER_STATES)}")
    return state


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
        is_one_project = args.quiet or args.lists_services or args.status
        project = (resolve_project if is_one_project else select_listed_project)(args, context)
    tasks = _fetch_tasks(args, context, project, services)
    if args.quiet:
        if not args.all:
            tasks = _drop_one_offs(context, project, services, tasks)
        ids = container_ids(tasks, with_ended=args.all or bool(args.status))
        context.out.writelines(f"{container_id}\n" for container_id in ids)
    elif args.lists_services:
        names = _list_service_names(args, context, project, tasks)
        context.out.writelines(f"{name}\n" for name in names if not services or name in services)
    else:
        view = TasksView(tasks, context.unix_s())
        context.print_result(view)
        if context.is_table:  # on standard error, since scripts read the table's rows
            context.out.flush()
            context.err.writelines(f"{line}\n" for line in view.list_url_lines())
        if len({task.slot.project for task in tasks}) > 1:
            note_difference_for_scripts(context, "this lists all projects; -p chooses one")
    return ExitCode.CONVERGED


def _fetch_tasks(
    args: argparse.Namespace, context: Context, project: str, services: Sequence[str]
) -> list[Task]:
    from dray.cli.views.tasks import to_docker_state

    try:
        reply = context.call(
            lambda client: client.list_tasks(
                project,
                services,
                node=args.node,
                with_ended=args.all,
                with_history=args.all and not (args.quiet or args.lists_services or args.status),
            )
        )
    except NotFound:
        if args.node or not are_declared(services, args):
            raise
        # Some are not deployed yet.
        tasks = _fetch_tasks(args, context, project, ()) if services else []
        return [task for task in tasks if task.slot.service in services]
    if reply.header.is_observed is False:
        context.warn("there is no leader, so the state of tasks is unknown")
    elif args.quiet or args.lists_services or args.status:  # these show no state
        _warn_about_unknown_states(context, reply.tasks)
    return [task for task in reply.tasks if not args.status or to_docker_state(task) in args.status]


def _warn_about_unknown_states(context: Context, tasks: Sequence[Task]) -> None:
    from dray.views.text import join_truncated

    if nodes := sorted({task.node_name for task in tasks if task.state.name == "UNKNOWN"}):
        names = join_truncated(nodes, _NODE_NAMES_SHOWN_MAX)
        context.warn(f"warning: the state of containers on {names} is unknown; see `dray node ls`")


def _drop_one_offs(
    context: Context, project: str, named: Sequence[str], tasks: list[Task]
) -> list[Task]:
    from dray.cli.workflows.services.one_offs import is_one_off
    from dray.names import job_of_run

    runs = {task.slot.service for task in tasks if job_of_run(task.slot.service)} - set(named)
    deployed = context.call(lambda client: fetch_services(client, project)) if runs else {}
    hidden = {name for name in runs if is_one_off(name, deployed, ())}
    return [task for task in tasks if task.slot.service not in hidden]


def _list_service_names(
    args: argparse.Namespace, context: Context, project: str, tasks: Sequence[Task]
) -> list[str]:
    from dray.cli.views.tasks import to_docker_state
    from dray.names import job_of_run

    states = args.status or (DOCKER_STATES if args.all else ("running", "paused", "restarting"))
    names = {task.slot.service for task in tasks if to_docker_state(task) in states}
    services = context.call(lambda client: fetch_services(client, project)).values()
    if "exited" in states and not args.node:  # a stopped service has no tasks
        names.update(list_stopped_replicas(services))
    names -= list_pre_start_steps(service.record.spec for service in services)
    return sorted(name for name in names if not job_of_run(name))
