"""List what happened in the cluster, and why; with -f, follow new events."""

from __future__ import annotations

import argparse
import json
import time
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_format_flag, parse_past_time
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import (
    add_project_flags,
    note_difference_for_scripts,
    parse_target,
    select_listed_project,
)
from dray.errors import UsageError
from dray.utils.terminal_text import escape_line

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import Event
    from dray.views import ListEventsResponse


EXAMPLES = {
    "dray events --warnings --since 1h": "show what went wrong in the last hour",
    "dray events --since 9h --until 8h": "show what happened in one hour of last night",
    "dray events -p shop --follow": "follow the events of shop",
}

TAIL_EVENTS_MAX = 1_000


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_project_flags(parser, has_short_file=False, default="all projects")
    parser.add_argument(
        "-f",
        "--follow",
        dest="files",
        action="append",
        nargs="?",
        metavar="FILE",
        help="follow: print new events until Ctrl-C; with a file it means --file",
    )
    parser.add_argument("--service", default="", help="only events of this service")
    parser.add_argument("-n", "--node", default="", help="only events of this node")
    parser.add_argument(
        "--since",
        type=parse_past_time,
        metavar="TIME",
        help="since this time: 10m (ago), 02:30, 2026-01-31T15:04, or a Unix time (default: any)",
    )
    parser.add_argument(
        "--until",
        type=parse_past_time,
        metavar="TIME",
        help="up to this time, written like --since (default: now)",
    )
    parser.add_argument(
        "--tail",
        type=int,
        default=50,
        metavar="N",
        help="the newest N events, 1 to 1000 (default: 50)",
    )
    parser.add_argument("--warnings", action="store_true", help="only warnings and errors")
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the newest events that match, the oldest of them first."""
    import asyncio

    from dray.cli.views.lists import EventsView
    from dray.cli.workflows.services.selection import warn_of_unknown_project
    from dray.model import EventLevel

    if not 1 <= args.tail <= TAIL_EVENTS_MAX:
        raise UsageError(f"--tail takes 1 to {TAIL_EVENTS_MAX}, not {args.tail}")
    named_files = args.files or []
    args.files = [path for path in named_files if path is not None]
    is_followed = None in named_files  # -f without a file
    if is_followed and args.until is not None:
        raise UsageError("--until lists past events, so it cannot be combined with --follow")
    if args.service:
        name = parse_target(args.service, args, context, has_slot=False)
        project, args.service = name.project, name.service
    else:
        project = select_listed_project(args, context)

    async def fetch(client: Client) -> ListEventsResponse:
        reply = await client.list_events(
            project=project,
            service=args.service,
            node=args.node,
            level_min=EventLevel.WARNING if args.warnings else EventLevel.INFO,
            since_unix_s=args.since,
            until_unix_s=args.until,
            items_max=args.tail,
        )
        if not reply.events:
            await warn_of_unknown_project(client, context, project)
        return reply

    reply = context.call(fetch)
    events = tuple(reversed(reply.events))
    context.print_result(EventsView(events, context.unix_s(), shows_times=args.until is not None))
    if not is_followed:
        note_difference_for_scripts(context, "this lists past events; --follow waits for new ones")
        return ExitCode.CONVERGED
    last = max((event.sequence for event in reply.events), default=0)
    return asyncio.run(follow(args, context, project, last))


async def follow(args: argparse.Namespace, context: Context, project: str, last: int) -> ExitCode:
    """Print the events that follow a given one, a line each, until Ctrl-C."""
    from dray.cli.base.connection import open_client
    from dray.cli.views.lists import EventsView
    from dray.views import WatchKind
    from dray.views.text import enum_name

    is_structured = not context.is_table
    is_caught_up = bool(last)
    async with open_client(context) as client:
        async for reply in client.watch([WatchKind.EVENT], project, is_patient=True):
            events = [change.event for change in reply.changes if change.event]
            for event in sorted(events, key=lambda item: item.sequence):
                if event.sequence <= last:
                    continue
                last = event.sequence
                if not is_caught_up or not _matches_filters(event, args, project):
                    continue
                if is_structured:
                    (fields,) = EventsView([event], 0.0).to_json()
                    context.out.write(json.dumps(fields) + "\n")
                else:
                    by = f" (by {event.by})" if event.by else ""
                    at = time.strftime("%H:%M:%S", time.localtime(event.unix_s))
                    line = (
                        f"{at}  {enum_name(event.level):<7}  {event.subject}  {event.message}{by}"
                    )
                    print(escape_line(line), file=context.out)
            context.out.flush()
            is_caught_up |= reply.is_complete  # skip the initial backlog
    return ExitCode.CONVERGED


def _matches_filters(event: Event, args: argparse.Namespace, project: str) -> bool:
    """Return whether an event matches the filters; the cluster filters only by project."""
    from dray.model import EventLevel

    if args.warnings and event.level is EventLevel.INFO:
        return False
    subject = event.subject
    if args.node:
        return subject == f"node {args.node}"
    service = f"{project}/{args.service}"
    if args.service:
        return subject == service or subject.startswith(f"{service}.")
    return not project or subject == project or subject.startswith(f"{project}/")
