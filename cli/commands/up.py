"""Deploy a project, or update it from its Compose file, and wait until it runs."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dray.cli.command_line.arguments import (
    add_compose_flags,
    add_format_flag,
    add_wait_flags,
    parse_duration_s,
    parse_scale_argument,
)
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

if TYPE_CHECKING:
    from dray.cli.watching.core import WatchRule
    from dray.client import Client
    from dray.compose import Loaded, LoadRequest, Problem
    from dray.errors import DrayError
    from dray.model import ProjectSpec
    from dray.views import ApplyProjectResponse, ServiceChange

__all__ = ["add_arguments", "run"]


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
        "--build", action="store_true", help="build all images (default: only missing ones)"
    )
    building.add_argument("--no-build", action="store_true", help="do not build images")
    parser.add_argument(
        "--pull",
        nargs="?",
        const="always",
        default="",
        metavar="always|missing",
        help="resolve tags again, and update services whose image has changed; "
        "`missing` keeps pinned images whatever `pull_policy` says",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="show what would change, without changing anything"
    )
    parser.add_argument(
        "--remove-orphans", action="store_true", help="remove services that are not in the file"
    )
    parser.add_argument(
        "--force-recreate",
        action="store_true",
        help="replace all tasks, even those that have not changed",
    )
    parser.add_argument(
        "-w",
        "--watch",
        action="store_true",
        help="keep running, and apply file changes as `develop.watch` says, until Ctrl-C",
    )
    add_wait_flags(parser)
    parser.add_argument(
        "--wait", action="store_true", help="wait until the services run, even with -d"
    )
    parser.add_argument(
        "--wait-timeout",
        dest="timeout",
        type=parse_duration_s,
        default=argparse.SUPPRESS,
        metavar="DURATION",
        help="the same as --timeout",
    )
    for flags in (("-y", "--yes"), ("--quiet-pull",)):
        parser.add_argument(*flags, action="store_true", help="no effect: this is the default")
    parser.add_argument("--no-color", action="store_true", help="no colours, as with $NO_COLOR")
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> int:
    """Deploy the project, and follow its files if that is asked for."""
    _normalize_pull_flag(args)
    if not args.watch:
        return _deploy(args, context)
    from dray.cli.exit_status import UsageError
    from dray.cli.watching.loop import watch_files

    if args.dry_run or args.detach:
        raise UsageError("--watch cannot be combined with --dry-run or --detach")
    status = 0 if getattr(args, "no_up", False) else _deploy(args, context)
    if status not in (ExitCode.CONVERGED, ExitCode.TIMED_OUT):
        return status
    project, rules = _load_watch_rules(args, context)
    return watch_files(args, context, project, rules, _deploy)


def _normalize_pull_flag(args: argparse.Namespace) -> None:
    """Treat a word after --pull that is not a policy as a service, as in `up --pull web`."""
    from dray.cli.exit_status import UsageError

    pull = getattr(args, "pull", "")
    if pull in ("never", "build", "policy"):
        raise UsageError(
            f"--pull is `always` or `missing`, not `{pull}`", hint="set `pull_policy` in the file"
        )
    if pull not in ("", "always", "missing"):
        args.services, pull = [pull, *args.services], "always"
    args.pull = pull


def _load_watch_rules(
    args: argparse.Namespace, context: Context
) -> tuple[str, tuple[WatchRule, ...]]:
    """Return the project's name and its watch rules."""
    from pathlib import Path

    from dray.cli.compose.files import build_load_request
    from dray.cli.watching.core import parse_watch_rules
    from dray.compose import Rejected, load
    from dray.files import DiskFiles

    files = DiskFiles()
    request = build_load_request(args, dict(context.settings.environment), str(Path.cwd()), files)
    loaded = load(request, files)
    assert not isinstance(loaded, Rejected), "it was loaded a moment ago"
    return loaded.project.name, parse_watch_rules(loaded.config, args.services)


def _deploy(args: argparse.Namespace, context: Context) -> int:
    """Load the files, apply the project, and wait for it."""
    import asyncio
    import dataclasses
    import time
    from pathlib import Path

    from dray.cli.compose.files import build_load_request
    from dray.cli.exit_status import UsageError
    from dray.compose import Rejected, load
    from dray.errors import DrayError
    from dray.files import DiskFiles

    args.detach = args.detach and not args.wait
    if args.services and args.remove_orphans:
        raise UsageError(
            "--remove-orphans needs the whole file: name no services",
            hint="use only one of the two",
        )
    files = DiskFiles()
    read_at_s = time.monotonic()
    environment = dict(context.settings.environment)
    request = build_load_request(args, environment, str(Path.cwd()), files)
    request = dataclasses.replace(request, services=tuple(args.services))
    loaded = load(request, files)
    if isinstance(loaded, Rejected):
        return _report_errors(context, loaded.problems)
    for problem in loaded.warnings:
        context.warn(f"warning: {problem}")
    if loaded.refusals:
        return _report_errors(context, loaded.refusals)
    for problem in loaded.ignored:
        context.warn(f"ignored: {problem}")
    loaded = _with_local_file_copies(args, context, loaded, request)
    if loaded.refusals:
        return _report_errors(context, loaded.refusals)
    in_file = frozenset(service.name for service in loaded.project.services)
    loaded = _select_services(args, loaded)
    images: dict[str, str] = {}
    if loaded.builds:
        from dray.cli.compose.images import build_images

        loaded, images = build_images(args, context, loaded)
    try:
        return asyncio.run(_apply(args, context, loaded, in_file, images, read_at_s))
    except DrayError as error:
        add_source_position(error, loaded)
        raise


def _select_services(args: argparse.Namespace, loaded: Loaded) -> Loaded:
    """Return the project with only the requested services, at the requested scale."""
    import dataclasses

    from dray.cli.compose.build_command import order_builds_by_dependency
    from dray.cli.compose.selection import apply_scale_overrides, select_services

    project = loaded.project
    if args.services:
        project = select_services(project, args.services, with_dependencies=not args.no_deps)
    builds = order_builds_by_dependency(
        loaded.builds, {service.name for service in project.services}
    )
    return dataclasses.replace(
        loaded, project=apply_scale_overrides(project, dict(args.scales)), builds=builds
    )


def _with_local_file_copies(
    args: argparse.Namespace, context: Context, loaded: Loaded, request: LoadRequest
) -> Loaded:
    """Return the project with copies of the files that nodes lack, or with refusals."""
    import dataclasses
    import os.path

    from dray.cli.compose.mount_check import resolve_local_mounts

    directory = request.project_directory or os.path.dirname(request.files[0])
    if args.watch:
        from dray.cli.watching.core import parse_watch_rules
        from dray.cli.watching.restart_files import with_sync_restart_files

        started = with_sync_restart_files(
            loaded.project, parse_watch_rules(loaded.config), directory
        )
        loaded = dataclasses.replace(loaded, project=started)
    services = frozenset(
        service.name for service in _select_services(args, loaded).project.services
    )
    return resolve_local_mounts(
        context, loaded, directory, services, is_recreated=args.force_recreate
    )


def add_source_position(error: DrayError, loaded: Loaded) -> None:
    """Prefix the cluster's error with the file and line, if it names a Compose field."""
    error.message = _source_position_prefix(loaded, error.context.get("field", "")) + error.message


def _source_position_prefix(loaded: Loaded, field: str) -> str:
    """Return a field's position in the file as a message prefix; empty if unknown."""
    from dray.compose import Position
    from dray.compose.parse.tree import mark_at

    steps = tuple(field.split("."))
    services: Any = loaded.config.get("services")
    if steps[2:] == ("x-dray", "ingress") and "x-ports" in services[steps[1]]:
        steps = (*steps[:2], "x-ports")  # the equivalent key
    mark = mark_at(loaded.config, steps) if steps[0] else None
    return f"{Position(*mark)}: " if mark and steps[0] in loaded.config else ""


def _report_errors(context: Context, problems: tuple[Problem, ...]) -> ExitCode:
    for problem in problems:
        context.warn(str(problem))
    context.warn("nothing was changed")
    return ExitCode.REFUSED


def _warn_about_orphans(
    context: Context, project: str, changes: Sequence[ServiceChange], in_file: Collection[str]
) -> list[ServiceChange]:
    """Warn of services that the file lacks; return the changes without unselected services."""
    from dray.views import ChangeKind

    kept = [change for change in changes if change.kind is ChangeKind.KEPT]
    if orphans := [change.service for change in kept if change.service not in in_file]:
        context.warn(
            f"warning: project {project} still has services that the file does not have: "
            f"{', '.join(orphans)}; they keep running (remove them with --remove-orphans)"
        )
    return [change for change in changes if change not in kept or change.service not in in_file]


async def _apply(
    args: argparse.Namespace,
    context: Context,
    loaded: Loaded,
    in_file: Collection[str],
    built: Mapping[str, str],
    read_at_s: float,
) -> ExitCode:
    """Apply a project, or a part of it, and wait for it.

    Args:
        args: The command line.
        context: Where to write.
        loaded: What is applied.
        in_file: All services of the file.
        built: Images that the nodes are to be given: ids by reference.
        read_at_s: When the file was read, monotonic.
    """
    import asyncio
    import dataclasses
    import time

    from dray.cli.compose.image_pins import pin_images
    from dray.cli.connection import open_client, print_warnings
    from dray.cli.wait.removed import retry_after_removal
    from dray.client import Write

    project = loaded.project
    credentials = await asyncio.to_thread(_read_registry_credentials, context, project)
    async with open_client(context) as client:
        await _warn_about_unresolved_hosts(client, context, loaded)
        project = await pin_images(client, project, credentials, context.warn, pull=args.pull)
        if not args.dry_run:
            await _run_preflight_steps(client, context, project, built, credentials)
        reply = await retry_after_removal(
            client,
            context,
            project.name,
            args.timeout,
            lambda: client.apply_project(
                project,
                Write(dry_run=args.dry_run),
                remove_absent_services=args.remove_orphans,
                force_replace=args.force_recreate,
                registry_credentials=credentials,
            ),
        )
        read_ago_s = time.monotonic() - read_at_s
        # Imported only now, so that the deployment does not wait for the reporting code.
        from dray.cli.views.changes import ChangesView
        from dray.cli.wait.converged import report_changes_and_wait
        from dray.cli.wait.overwritten import (
            warn_about_overwritten_changes,
            warn_if_changed_by_others,
        )

        print_warnings(context, reply.header)
        changes = _warn_about_orphans(context, project.name, reply.services, in_file)
        reply = dataclasses.replace(reply, services=tuple(changes))
        if args.dry_run:
            return _print_dry_run_plan(context, project, reply)
        view = ChangesView(project.name, reply.revision, reply.services)
        await warn_about_overwritten_changes(
            client, context, project.name, reply.services, read_ago_s
        )
        status = await report_changes_and_wait(client, context, args, project.name, view)
        if status is not ExitCode.CONVERGED or args.detach:
            return status
        is_replaced = await warn_if_changed_by_others(client, context, project.name, reply.services)
        return ExitCode.REFUSED if is_replaced else status


def _read_registry_credentials(context: Context, project: ProjectSpec) -> dict[str, bytes]:
    """Return the local credentials for a project's registries. Blocking."""
    from dray.access.registry_logins import read_registry_credentials
    from dray.images import registry_of

    registries = {registry_of(spec.task.container.image.reference) for spec in project.services}
    return read_registry_credentials(registries, dict(context.settings.environment), context.warn)


async def _warn_about_unresolved_hosts(client: Client, context: Context, loaded: Loaded) -> None:
    """Warn about host names that do not resolve to the cluster."""
    services = loaded.project.services
    if any(service.dray.ingress for service in services):
        from dray.cli.compose.host_names import collect_ingress_warnings

        for service, reason in await collect_ingress_warnings(client, services):
            position = _source_position_prefix(loaded, f"services.{service}.x-dray.ingress")
            context.warn(f"warning: {position}{reason}")


async def _run_preflight_steps(
    client: Client,
    context: Context,
    project: ProjectSpec,
    built: Mapping[str, str],
    credentials: Mapping[str, bytes],
) -> None:
    """Run the preflight steps, which fail before anything is changed."""
    from dray.cli.compose.existing_volumes import check_existing_compose_volumes
    from dray.cli.compose.image_transfer import send_images
    from dray.cli.compose.prepull import prepull_images

    await check_existing_compose_volumes(client, project)
    if built:
        await send_images(client, built, context.err, is_color=context.settings.is_color)
    await prepull_images(client, context, project, credentials)


def _print_dry_run_plan(
    context: Context, spec: ProjectSpec, reply: ApplyProjectResponse
) -> ExitCode:
    from dray.cli.settings import OutputFormat
    from dray.cli.views.changes import (
        PlanView,
        change_lines,
        pending_reason_lines,
        update_batch_lines,
    )
    from dray.views import PlannedActionKind

    project = spec.name

    # The dry run covers all projects; other projects' pending tasks are irrelevant here.
    unplaced = [pending for pending in reply.unplaced if pending.slots[0].project == project]
    actions = [
        action
        for action in reply.actions
        if action.slot.project == project or action.kind is not PlannedActionKind.CREATE
    ]
    view = PlanView(actions, unplaced)
    if context.settings.output_format in (None, OutputFormat.TABLE):
        lines = [
            *change_lines(project, reply.services),
            *update_batch_lines(spec, reply.services),
            *pending_reason_lines(unplaced),
        ]
        context.out.writelines(f"{line}\n" for line in lines)
    context.print_result(view)
    if unplaced:
        context.warn("the nodes lack free capacity for some tasks; nothing was changed")
        return ExitCode.REFUSED
    return ExitCode.CONVERGED
