"""Show the logs of services, merged from all nodes in chronological order."""

from __future__ import annotations

import argparse
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.addresses import HostPort
from dray.cli.command_line.arguments import parse_past_time
from dray.cli.command_line.targets import add_project_flags, parse_target, resolve_project
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode, UsageError
from dray.utils.terminal_text import get_raw_stream

if TYPE_CHECKING:
    from dray.views import LogLine, LogQuery, RouteStatus, StreamLogsResponse


EXAMPLES = {
    "dray logs -f shop/web": "follow the logs of all replicas",
    "dray logs --since 10m -t shop/web.2": "show the last 10 minutes of replica 2",
    "dray logs --previous shop/web": "show what the last container wrote before it ended",
    "dray logs --grep '(?i)timeout' shop/web": "search all kept lines",
}

TAIL_LINES_MAX = 100_000
TAIL_LINES_DEFAULT = "100"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE[.SLOT]",
        help="only these services (default: all); with --access also host names",
    )
    add_project_flags(parser, has_short_file=False)
    parser.add_argument(
        "-f", "--follow", action="store_true", help="follow: keep printing new lines"
    )
    parser.add_argument(
        "-n",
        "--tail",
        metavar="N",
        help=(
            'number of lines from the end of each replica\'s log, or "all" (default: 100; all '
            "with --since, --until or --grep)"
        ),
    )
    parser.add_argument(
        "--since",
        type=parse_past_time,
        metavar="TIME",
        help="since this time: 10m (ago), 2026-01-31T15:04, or a Unix time",
    )
    parser.add_argument(
        "--until",
        type=parse_past_time,
        metavar="TIME",
        help="until this time, written as for --since",
    )
    _add_filters(parser)
    parser.add_argument(
        "-t", "--timestamps", action="store_true", help="show the time of each line"
    )
    parser.add_argument(
        "--no-log-prefix", action="store_true", help="do not print the name of the task"
    )
    parser.add_argument(
        "--access",
        action="store_true",
        help="requests through the cluster's proxies, if `dray ingress enable --access-log` has "
        "them logged",
    )
    parser.add_argument("--no-color", action="store_true", help="no colours, as with $NO_COLOR")


def _add_filters(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--previous",
        action="store_true",
        help="only the container of each replica that ended last, by a crash or an update",
    )
    parser.add_argument(
        "--revision",
        type=int,
        metavar="N",
        help="only the containers of this revision of one service; see `dray history`",
    )
    parser.add_argument(
        "--grep",
        default="",
        metavar="PATTERN",
        help="only lines that match this regular expression (RE2), searched on the nodes; "
        "(?i) at its start ignores case",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the lines until they end, or until Ctrl-C."""
    import asyncio

    return asyncio.run((_print_access_log if args.access else _print_logs)(args, context))


async def _print_logs(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.log_lines import LogLineFormatter

    is_color = context.settings.is_color and context.out.isatty()
    printer = LogLineFormatter(
        has_prefix=not args.no_log_prefix, has_time=args.timestamps, is_color=is_color
    )
    async for lines in _stream_log_lines(_build_log_query(args, context), context):
        get_raw_stream(context.out).writelines(printer.format_line(line) for line in lines)
        context.out.flush()
    return ExitCode.CONVERGED


async def _print_access_log(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print the access log: the last matching requests, or new ones with `--follow`."""
    from dray.cli.connection import open_client
    from dray.cli.views.access_log import AccessLogFormatter
    from dray.cluster.ingress import PROXY

    async with open_client(context) as client:
        routes = (await client.get_ingress()).routes
    hosts = {text for text in args.services if any(text in status.route.hosts for status in routes)}
    args.services = [text for text in args.services if text not in hosts]
    if hosts and not args.services:
        args.project_name = PROXY.project  # no service is asked for
    query = _build_log_query(args, context)

    def is_wanted(status: RouteStatus) -> bool:
        service = status.service
        is_named = not query.services or service.service in query.services
        is_host = not hosts.isdisjoint(status.route.hosts)
        return is_host or (service.project == query.project and is_named)

    printer = AccessLogFormatter(routes, is_wanted)
    proxy_query = replace(query, project=PROXY.project, services=(), slots=())
    last: deque[str] = deque(maxlen=query.tail)
    proxy_query = (
        proxy_query
        if query.follow or query.tail is None
        else replace(proxy_query, tail=TAIL_LINES_MAX)
    )
    async for lines in _stream_log_lines(proxy_query, context):
        texts = filter(None, map(printer.format_line, lines))
        if query.follow:
            context.out.writelines(texts)
            context.out.flush()
        else:
            last.extend(texts)
    context.out.writelines(last)
    if not printer.has_seen_request:
        context.warn("no request was logged: `dray ingress enable --access-log` has them logged")
    return ExitCode.CONVERGED


async def _stream_log_lines(
    query: LogQuery, context: Context
) -> AsyncIterator[tuple[LogLine, ...]]:
    """Yield log lines as they arrive, and print the stream's notices."""
    import asyncio

    from dray.cli.connection import open_client
    from dray.cli.context import reload_context
    from dray.cli.log_stream import stream_logs_with_resume

    now = context
    next_host: HostPort | None = None

    async def stream(query: LogQuery) -> AsyncIterator[StreamLogsResponse]:
        nonlocal now, next_host
        if next_host is not None:
            now = await asyncio.to_thread(reload_context, now, next_host)
        async with open_client(now) as client:
            try:
                async for reply in client.stream_logs(query):
                    yield reply
            finally:
                next_host = client.channels.host

    async for reply in stream_logs_with_resume(query, stream):
        yield reply.lines
        for notice in reply.notices:
            context.warn(notice.message)


def _build_log_query(args: argparse.Namespace, context: Context) -> LogQuery:
    from dray.views import LogQuery

    names = [parse_target(text, args, context) for text in args.services]
    projects = {name.project for name in names} or {resolve_project(args, context)}
    slots = tuple(sorted({name.slot for name in names if name.slot}))
    if len(projects) > 1 or (slots and len({name.service for name in names}) > 1):
        raise UsageError(
            "logs can be shown for one project at a time, and replicas of one service",
            hint="name one project",
        )
    if args.access and (args.previous or args.revision is not None):
        raise UsageError("--access takes neither --previous nor --revision")
    if args.revision is not None and not 1 <= args.revision < 2**63:
        raise UsageError(f"--revision takes a number from `dray history`, not {args.revision}")
    is_search = args.since is not None or args.until is not None or bool(args.grep)
    tail = args.tail or ("all" if is_search else TAIL_LINES_DEFAULT)
    if tail != "all" and not (tail.isdecimal() and int(tail) <= TAIL_LINES_MAX):
        raise UsageError(f"--tail takes 0 to {TAIL_LINES_MAX} or all, not {tail!r}")
    return LogQuery(
        project=projects.pop(),
        services=tuple(sorted({name.service for name in names})),
        slots=slots,
        tail=None if tail == "all" else int(tail),
        since_unix_s=args.since,
        until_unix_s=args.until,
        follow=args.follow,
        previous=args.previous,
        revision=args.revision,
        grep=args.grep,
    )
