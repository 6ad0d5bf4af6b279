"""Deploy a project, or update it from its Compose file, and wait until it runs.

Services that have exited, such as migrations, run again. Flags that follow the logs keep it in the
foreground until the containers exit, and Ctrl-C then stops the services.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from dray.cli.base.arguments import (
    WAIT_TIMEOUT_S_MAX,
    add_compose_flags,
    add_format_flag,
    add_show_values_flag,
    add_stop_flags,
    parse_duration_s,
    parse_scale_argument,
    read_stop_grace_s,
    reports_as_compose,
    select_files,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.foreground.flags import add_attach_flags, check_attach_flags
from dray.errors import FailedPrecondition, InvalidCompose, UsageError
lazy from dray.cli.terminal.confirm import ask_yes_no
lazy from dray.views import ClientStep

if TYPE_CHECKING:
    from dray.cli.workflows.compose.connection import Connection
    from dray.cli.workflows.file_sync.core import WatchRule
    from dray.cli.workflows.foreground.session import Foreground
    from dray.client import Client
    from dray.deploy.deployment import Deployment
    from dray.model import ProjectSpec
    from dray.views import ApplyProjectResponse


EXAMPLES = {
    "dray up": "deploy compose.yaml of this directory, and wait until it runs",
    "dray up --dry-run": "preview the changes",
    "dray up --dry-run --notes": "also list all notes, warnings and risks of the project",
    "dray up -f compose.yaml -f prod.yaml --pull always": "merge two files; re-resolve tags",
    "dray up --exit-code-from tests": "run the tests, stop the rest, and return their exit code",
}


def _parse_place(text: str) -> tuple[str, str]:
    path, _, place = text.rpartition("=")
    if not path or place not in ("copy", "server"):
        raise argparse.ArgumentTypeError(f"{text!r} is neither PATH=copy nor PATH=server")
    return path, place


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services", nargs="*", metavar="SERVICE", help="only these services and their dependencies"
    )
    parser.add_argument(
        "--no-deps", action="store_true", help="only the named services, without their dependencies"
    )
    parser.add_argument(
        "--scale",
        dest="scales",
        action="append",
        type=parse_scale_argument,
        default=[],
        metavar="SERVICE=REPLICAS",
        help="number of replicas, instead of the file's; repeat for more services",
    )
    add_compose_flags(parser)
    building = parser.add_mutually_exclusive_group()
    building.add_argument(
        "--build",
        action="store_true",
        help="build all images (default: those that the project lacks)",
    )
    building.add_argument("--no-build", action="store_true", help="do not build images")
    building.add_argument(
        "--images-from",
        default="",
        metavar="PROJECT",
        help="deploy the images that this project's services of the same names run",
    )
    parser.add_argument(
        "--pull",
        nargs="?",
        const="always",
        default="",
        metavar="always|missing|never",
        help="resolve tags again, and update services whose image has changed. "
        "With --build, also pull base images. "
        "`missing` keeps the deployed images whatever `pull_policy` says, "
        "and `never` also fails if no node has an image",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="show what would change, without changing anything"
    )
    parser.add_argument(
        "--remove-orphans", action="store_true", help="remove services that are not in the file"
    )
    for flag, text in (
        ("--force-recreate", "replace the tasks of the named services, or of all, even unchanged"),
        ("--always-recreate-deps", "replace the tasks of the named services' dependencies"),
        ("--no-recreate", "deployed services keep their settings, unless --scale adds replicas"),
        ("--no-start", "deploy the services that do not run yet as stopped ones"),
        ("-V --renew-anon-volumes", "replace the tasks, and delete their anonymous volumes first"),
        ("--no-compare", "this once, accept a release whose requests fail or hang, but no crash"),
        ("--send-data", "also send the files of local directories that look like databases"),
        ("--quiet-build", "hide the output of builds, unless they fail"),
    ):
        parser.add_argument(*flag.split(), action="store_true", help=text)
    _add_local_path_flags(parser)
    parser.add_argument(
        "-w",
        "--watch",
        action="store_true",
        help="keep running, and apply file changes as `develop.watch` says, until Ctrl-C",
    )
    add_attach_flags(parser)
    _add_reporting_flags(parser)


def _add_local_path_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--overwrite",
        action="append",
        default=[],
        metavar="PATH",
        help="let a local file or directory replace files in the cluster that dray did not write",
    )
    parser.add_argument(
        "--place",
        action="append",
        default=[],
        type=_parse_place,
        dest="places",
        metavar="PATH=PLACE",
        help="change where a read-only path is: `copy`, or `server` for this node's own",
    )


def _add_reporting_flags(parser: argparse.ArgumentParser) -> None:
    add_stop_flags(parser)
    parser.add_argument(
        "--wait", action="store_true", help="wait until the services run, even with -d"
    )
    parser.add_argument(
        "--wait-timeout",
        type=parse_duration_s,
        metavar="DURATION",
        help="as --timeout, but 0 is a week; in the foreground it limits only the start",
    )
    parser.add_argument(
        "-y",
        "--yes",
        action="store_true",
        help="do not ask before replacing a project that was deployed from other files",
    )
    parser.add_argument(
        "--notes",
        action="store_true",
        help="print all notes and warnings (default: only new ones that need an action)",
    )
    parser.add_argument("--quiet-pull", action="store_true", help="no effect: this is the default")
    parser.add_argument("--no-color", action="store_true", help="no colours, as with $NO_COLOR")
    add_show_values_flag(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> int:
    """Deploy the project, and follow its files if that is asked for."""
    _normalize_pull_flag(args)
    args.is_attached = check_attach_flags(args)
    if args.no_start and (args.is_attached or args.watch):
        raise UsageError("--no-start cannot be combined with flags that follow logs or files")
    if args.wait_timeout is not None:
        args.timeout = args.wait_timeout or WAIT_TIMEOUT_S_MAX
    if not args.watch:
        return _deploy(args, context)
    from dray.cli.workflows.file_sync.loop import watch_files

    if args.dry_run or args.detach:
        raise UsageError("--watch cannot be combined with --dry-run or --detach")
    status = 0 if getattr(args, "no_up", False) else _deploy(args, context)
    if status not in (ExitCode.CONVERGED, ExitCode.TIMED_OUT):
        return status
    project, rules = _load_watch_rules(args, context)
    return watch_files(args, context, project, rules, _deploy)


def run_with_defaults(args: argparse.Namespace, context: Context, **flags: object) -> int:
    """Run `up` for another command, whose `args` lack some of its flags."""
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    return run(argparse.Namespace(**(vars(parser.parse_args([])) | vars(args) | flags)), context)


def _normalize_pull_flag(args: argparse.Namespace) -> None:
    """Treat a word after --pull that is not a policy as a service, as in `up --pull web`."""
    pull = getattr(args, "pull", "")
    if pull in ("build", "policy"):  # Compose takes these too
        args.build, pull = args.build or pull == "build", ""
    if pull not in ("", "always", "missing", "never"):
        args.services, pull = [pull, *args.services], "always"
    args.pull = pull


def _load_watch_rules(
    args: argparse.Namespace, context: Context
) -> tuple[str, tuple[WatchRule, ...]]:
    """Return the project's name and its watch rules."""
    from dray.access.secret_sources import SecretSources
    from dray.cli.workflows.file_sync.core import parse_watch_rules
    from dray.compose import Rejected, load
    from dray.compose.types import SecretScope
    from dray.deploy.files import build_load_request
    from dray.files import DiskFiles

    files, environment = DiskFiles(), dict(context.settings.environment)
    sources = SecretSources.for_deployment(environment)
    request = build_load_request(select_files(args), environment, str(Path.cwd()), files, sources)
    loaded = load(replace(request, secret_scope=SecretScope.INTERPOLATION), files, sources)
    if isinstance(loaded, Rejected):
        raise InvalidCompose(str(loaded.problems[0]))
    return loaded.project.name, parse_watch_rules(loaded.config, args.services)


def _deploy(args: argparse.Namespace, context: Context) -> int:
    """Load the files, apply the project, and wait for it."""
    from dray.cli.workflows.compose.connection import Connection
    from dray.deploy.deployment import Deployment
    from dray.deploy.options import DeployOptions

    args.detach = args.detach and not (args.wait or reports_as_compose(args))
    options = DeployOptions(
        services=args.services,
        no_deps=args.no_deps,
        scale=dict(args.scales),
        build=args.build,
        no_build=args.no_build,
        pull=args.pull,
        dry_run=args.dry_run,
        remove_orphans=args.remove_orphans,
        force_recreate=args.force_recreate or args.renew_anon_volumes,
        no_start=args.no_start,
        send_data=args.send_data,
        overwrite=[os.path.abspath(path) for path in args.overwrite],
        places={os.path.abspath(path): place for path, place in args.places},
        timeout_s=args.timeout,
        stop_grace_s=read_stop_grace_s(args, context.warn),
        recreate_deps=args.always_recreate_deps,
        no_recreate=args.no_recreate,
        no_compare=args.no_compare,
        images_from=args.images_from,
        quiet_build=args.quiet_build,
        all_notices=args.notes,
        yes=args.yes,
    )
    environment = dict(context.settings.environment)
    may_ask = sys.stdin.isatty() and context.err.isatty()
    try:
        deployment = Deployment(select_files(args), options, environment, context, may_ask=may_ask)
        if args.watch:
            _add_restart_files(deployment)
        with Connection(context) as connection:
            return _submit(args, context, deployment, connection)
    except InvalidCompose as error:
        for problem in error.problems:
            context.warn(problem)
        context.warn("nothing was changed")
        return ExitCode.REFUSED


def _submit(
    args: argparse.Namespace, context: Context, deployment: Deployment, connection: Connection
) -> int:
    """Apply the project, and in between build and ask as the cluster needs it."""
    if deployment.loaded.declared_services and not deployment.loaded.project.services:
        raise FailedPrecondition(
            "no service is selected: all have profiles", hint="add --profile NAME"
        )
    connection.call(deployment.prepare)
    apply = partial(_apply, args, context, deployment)
    while isinstance(status := connection.call(apply), ClientStep):
        connection.disconnect()
        if status is ClientStep.BUILD:
            deployment.build_images()
        elif ask_yes_no(context, "Replace it?"):
            deployment.confirm()
        else:
            context.warn("nothing was changed; `-p NAME` deploys the files as another project")
            return ExitCode.REFUSED
    return status


def _add_restart_files(deployment: Deployment) -> None:
    """Add the files that `sync+restart` rules have containers start with."""
    from dray.cli.workflows.file_sync.core import parse_watch_rules
    from dray.cli.workflows.file_sync.restart_files import with_sync_restart_files

    loaded = deployment.loaded
    rules = parse_watch_rules(loaded.config)
    project = with_sync_restart_files(loaded.project, rules, deployment.directory)
    deployment.loaded = replace(loaded, project=project)


async def _renew_volumes(
    client: Client, context: Context, args: argparse.Namespace, project: str, names: Collection[str]
) -> None:
    from dray.cli.workflows.services.renewal import discard_anonymous_volumes

    await discard_anonymous_volumes(client, context, args, project, names)


async def _prepare_foreground(
    args: argparse.Namespace, context: Context, deployment: Deployment, client: Client
) -> Foreground | None:
    """Return what follows an attached `up`."""
    if not args.is_attached:
        return None
    from dray.cli.workflows.foreground.session import Foreground

    foreground = Foreground(client, context, args, deployment.loaded)
    await foreground.prepare()
    return foreground


async def _apply(
    args: argparse.Namespace, context: Context, deployment: Deployment, client: Client
) -> int | ClientStep:
    """Apply a project, or a part of it, and wait for it; or return the step that comes first."""
    project = deployment.loaded.project
    show_values = client.with_values = getattr(args, "show_values", False)
    needs_proxies = False
    if any(service.dray.ingress for service in project.services):
        from dray.cli.workflows.ingress import auto_enable

        needs_proxies = await auto_enable.is_awaiting_host_name(client)
    foreground = await _prepare_foreground(args, context, deployment, client)
    renew = partial(_renew_volumes, client, context, args, project.name)

    def adapt(spec: ProjectSpec) -> ProjectSpec:
        loaded = replace(deployment.loaded, project=spec)
        return foreground.adapt(loaded).project if foreground else spec

    reply = await deployment.apply(
        client,
        adapt=adapt,
        enables_ingress=needs_proxies,
        renew_volumes=renew if args.renew_anon_volumes else None,
    )
    if isinstance(reply, ClientStep):
        return reply
    # Imported only now, so that the deployment does not wait for the reporting code.
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.wait import deployed
    from dray.views.text import change_lines

    if args.dry_run:
        return _print_dry_run_plan(context, project, reply, show_values=show_values)
    proxies = await auto_enable.start_proxies(client, context) if needs_proxies else None
    view = ChangesView(project.name, reply.revision, reply.services, project)
    if foreground:
        context.err.writelines(
            f"{line}\n"
            for line in change_lines(project.name, reply.services, show_values=show_values)
        )
        await deployed.print_addresses(client, context, view)
        return await foreground.follow(reply.services)
    is_plain = not (args.detach or args.wait or args.watch)
    if is_plain and deployment.result.is_first and context.err.isatty():
        _print_next_commands(context, deployment.result.hidden_notices)
    return await deployed.report_deployment(client, context, args, view, proxies)


def _print_next_commands(context: Context, hidden_count: int) -> None:
    more = "; for differences from Compose: dray up --notes" if hidden_count else ""
    print(f"for the logs: dray logs -f{more}", file=context.err)


def _print_dry_run_plan(
    context: Context, spec: ProjectSpec, reply: ApplyProjectResponse, *, show_values: bool = False
) -> ExitCode:
    from dray.cli.terminal.json_progress import report_service_steps
    from dray.cli.views.changes import PlanView, pending_reason_lines, update_batch_lines
    from dray.views import PlannedActionKind
    from dray.views.text import change_lines

    project = spec.name

    # The dry run covers all projects; other projects' pending tasks are irrelevant here.
    unplaced = [pending for pending in reply.unplaced if pending.slots[0].project == project]
    actions = [
        action
        for action in reply.actions
        if action.slot.project == project or action.kind is not PlannedActionKind.CREATE
    ]
    view = PlanView(actions, unplaced)
    report_service_steps(context.err, reply.services)
    if context.is_table:
        lines = [
            *change_lines(project, reply.services, show_values=show_values),
            *update_batch_lines(spec, reply.services),
            *pending_reason_lines(unplaced),
        ]
        context.out.writelines(f"{line}\n" for line in lines)
    context.print_result(view)
    if unplaced:
        context.warn("the nodes lack free capacity for some tasks; nothing was changed")
        return ExitCode.REFUSED
    context.out.flush()
    context.warn("this was a dry run; nothing was changed")
    return ExitCode.CONVERGED
