"""Prints a project's images, volumes, processes and usage, and the projects, as Compose does."""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import parse_services
from dray.cli.views.compose import resources
from dray.cli.views.compose.containers import Container
from dray.cli.views.compose.formats import Row, dump_json, format_rows
from dray.cli.workflows.listings.containers import print_lines, select_project
from dray.cli.workflows.services.containers import fetch_containers, select_active, warn_if_unknown
from dray.cli.workflows.services.main_process import ask_container
from dray.cli.workflows.storage.inventory import fetch_inventory, report_skipped_nodes
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.directories import is_directory_key
from dray.errors import UsageError
from dray.utils.concurrency import gather_or_cancel, run_both
from dray.utils.terminal_text import get_raw_stream
from dray.views import ExecStart, TaskTarget

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client

STATS_INTERVAL_S: Final = 1.0
FIRST_USAGE_TIMEOUT_S: Final = 15.0  # nodes measure a new container only after an interval
_CLEAR_SCREEN: Final = "\x1b[2J\x1b[H"


def print_images(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run `dray compose images`."""
    project, names = parse_services(args.services, args, context)
    rows, skipped = context.call(lambda client: _fetch_image_rows(client, project, names))
    if args.quiet:
        print_lines(context, dict.fromkeys(row["ID"].rpartition(":")[2] for row in rows))
    elif args.template == "json":
        print_lines(context, [dump_json(rows)])
    else:
        print_lines(context, resources.tabulate_images(rows, context.unix_s()))
    return report_skipped_nodes(context, skipped, are_named=True, has_results=bool(rows))


async def _fetch_image_rows(
    client: Client, project: str, names: Collection[str]
) -> tuple[list[Row], Sequence[str]]:
    containers, listed = await run_both(
        fetch_containers(client, project, names), client.list_nodes()
    )
    nodes = {node.record.name: node.info for node in listed.nodes}
    homes = [item.task.node_name if item.task else "" for item in containers]
    if not containers:
        return [], ()
    # A container whose task is gone, such as that of a job, may have been on any node.
    inventory = await fetch_inventory(client, set(homes) if set(homes) <= nodes.keys() else ())
    rows = []
    for container, home in zip(containers, homes, strict=True):
        for node in sorted(inventory.storage_by_node, key=home.__ne__):
            if image := resources.find_image(container, inventory.storage_by_node[node].images):
                info = nodes[node]
                platform = f"{info.platform.os}/{info.platform.architecture}" if info else ""
                rows.append(resources.build_image_row(container, image, platform))
                break
    return rows, inventory.skipped_node_messages


def print_projects(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run `dray compose ls`."""
    listed, services = context.call(
        lambda client: run_both(client.list_projects(), client.list_services())
    )
    projects = [
        project
        for project in listed.projects
        if not args.filter or any(pattern.search(project.name) for pattern in args.filter)
    ]
    rows = resources.build_project_rows(projects, services.services, with_stopped=args.all)
    if args.quiet:
        return print_lines(context, (row["Name"] for row in rows))
    is_json = args.template == "json"
    return print_lines(context, [dump_json(rows)] if is_json else resources.tabulate_projects(rows))


def print_volumes(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run `dray volumes`."""
    project, names = select_project(args, context)
    inventory = context.call(fetch_inventory)
    wanted = {f"{project}/{name}" for name in names}
    volumes = {
        volume.name: volume
        for storage in inventory.storage_by_node.values()
        for volume in storage.volumes
        if volume.project == project
        if not (parse_anonymous_key(volume.key) or is_directory_key(volume.key))
        if not names or wanted & {user.partition(" ")[0] for user in volume.mounted_by}
    }
    rows = [resources.build_volume_row(volumes[name]) for name in sorted(volumes)]
    table, headings = resources.VOLUMES_TABLE, resources.VOLUMES_HEADINGS
    print_lines(
        context,
        sorted(volumes) if args.quiet else format_rows(rows, args.template, table, headings),
    )
    # A backup script would take an incomplete list for all volumes.
    skipped = inventory.skipped_node_messages
    return report_skipped_nodes(context, skipped, are_named=True, has_results=bool(rows))


def print_processes(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run `dray compose top`."""
    project, names = parse_services(args.services, args, context)

    async def fetch(client: Client) -> list[str]:
        containers = await fetch_containers(client, project, names)
        warn_if_unknown(context, containers)
        running = [
            (item, item.task) for item in containers if item.task and item.state == "running"
        ]
        outputs = await gather_or_cancel(
            ask_container(
                client, ExecStart(TaskTarget(task.task_id, project), lists_processes=True)
            )
            for _, task in running
        )
        pairs = zip(running, outputs, strict=True)
        return resources.tabulate_processes([(item, json.loads(text)) for (item, _), text in pairs])

    return print_lines(context, context.call(fetch))


def print_stats(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run `dray stats`."""
    if args.services and (args.all_projects or args.aggregate):
        raise UsageError("--all-projects and --aggregate cannot be combined with a service")
    project, names = ("", []) if args.all_projects else select_project(args, context)

    async def follow(client: Client) -> None:
        nodes = (await client.list_nodes()).nodes
        memory = {node.record.name: node.info.capacity.memory_bytes for node in nodes if node.info}
        while True:
            containers = await _fetch_measured(client, project, names, is_patient=args.no_stream)
            lines = _format_stats(
                args, containers if args.all else select_active(containers), memory
            )
            if context.out.isatty() and not args.no_stream:
                get_raw_stream(context.out).write(_CLEAR_SCREEN)
            print_lines(context, lines)
            if args.no_stream:
                return
            await asyncio.sleep(STATS_INTERVAL_S)

    context.call(follow)
    return ExitCode.CONVERGED


def _format_stats(
    args: argparse.Namespace, containers: Sequence[Container], memory_by_node: Mapping[str, int]
) -> list[str]:
    rows = [
        resources.build_stats_row(
            item,
            memory_by_node.get(item.task.node_name, 0) if item.task else 0,
            is_truncated=not args.no_trunc,
        )
        for item in containers
    ]
    if args.aggregate:
        rows, headings = resources.sum_project_stats(containers), resources.PROJECT_STATS_HEADINGS
    elif args.all_projects:
        rows, headings = resources.add_projects(containers, rows), resources.ALL_STATS_HEADINGS
    else:
        return format_rows(rows, args.template, resources.STATS_TABLE, resources.STATS_HEADINGS)
    table = "\t".join(f"{{{{.{key}}}}}" for key in headings)
    return format_rows(rows, args.template, table, headings)


async def _fetch_measured(
    client: Client, project: str, names: Collection[str], *, is_patient: bool
) -> list[Container]:
    """Return the containers with their usage; with `is_patient`, wait for the first one of each."""
    from dray.utils.polling import poll

    async for _ in poll(client.clock, STATS_INTERVAL_S, FIRST_USAGE_TIMEOUT_S):
        containers = await fetch_containers(client, project, names, with_usage=True)
        running = (item.task for item in containers if item.task and item.state == "running")
        if not is_patient or all(task.usage is not None for task in running):
            break
    return containers
