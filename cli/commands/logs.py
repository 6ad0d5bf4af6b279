"""Show the logs of services, merged from all nodes in chronological order.

It exits with 1 if lines are missing because a node did not respond; with `--follow` it waits for
that node.
"""

from __future__ import annotations

import argparse
import contextlib
from collections import Counter, deque
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.addresses import HostPort
from dray.cli.base.arguments import (
    parse_past_time,
    parse_past_time_ns,
    reports_as_compose,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import (
    add_index_flag,
    add_project_flags,
    get_declared_services,
    is_named_by_file,
    load_declared_services,
    parse_replica,
    read_variables,
    resolve_project,
)
from dray.cli.base.times import format_time_ns
from dray.errors import DrayError, NotFound, UsageError
from dray.utils.terminal_text import get_raw_stream
lazy from dray.cli.workflows.services.selection import fetch_services, list_pre_start_steps

if TYPE_CHECKING:
    from dray.views import LogLine, LogPage, LogQuery, RouteStatus, StreamLogsResponse


EXAMPLES = {
    "dray logs -f shop/web": "follow the logs of all replicas",
    "dray logs --since 10m -t shop/web.2": "show the last 10 minutes of replica 2",
    "dray logs --previous shop/web": "show what the last container wrote before it ended",
    "dray logs --search timeout shop/web": "search all kept lines",
    "dray logs --at 2026-01-31T03:12 -t shop/web": "show the lines around a time",
}

TAIL_LINES_MAX = 100_000
TAIL_LINES_DEFAULT = "100"
PAGE_LINES_DEFAULT = 50  # on each side


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE[.N]",
        help="only these services (default: all of the file, except those with `attach: false` or "
        "an inactive profile); with --access also host names",
    )
    add_project_flags(parser, has_short_file=False)
    parser.add_argument(
        "-f",
        "--follow",
        action="store_true",
        help="follow: print new lines until the containers have exited",
    )
    parser.add_argument(
        "-n",
        "--tail",
        metavar="N",
        help=(
            'number of lines from the end of each replica\'s log, or "all" (default: all; 100 '
            "on a terminal or with --access, unless a time or a search is given)"
        ),
    )
    parser.add_argument(
        "--since",
        type=parse_past_time,
        metavar="TIME",
        help="since this time: 10m (ago), 02:30, 2026-01-31T15:04, or a Unix time",
    )
    parser.add_argument(
        "--until",
        type=parse_past_time,
        metavar="TIME",
        help="until this time, written as for --since",
    )
    _add_page_flags(parser)
    add_index_flag(parser)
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


def _add_page_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--at",
        type=parse_past_time_ns,
        metavar="TIME",
        help=f"one page: {PAGE_LINES_DEFAULT} lines of all replicas together on each side of this "
        "time, written as for --since or as -t prints it",
    )
    parser.add_argument(
        "--before", type=_parse_count, metavar="N", help="one page: N lines before --at, or the end"
    )
    parser.add_argument(
        "--after", type=_parse_count, metavar="N", help="one page: N lines from --at on"
    )


def _parse_count(text: str) -> int:
    if not text.isdecimal() or len(text) > 9:
        raise argparse.ArgumentTypeError(f"{text[:40]!r} is not a number of lines")
    return int(text)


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
    search = parser.add_mutually_exclusive_group()
    search.add_argument(
        "--search",
        default="",
        metavar="TEXT",
        help="only lines that contain this text in any letter case, searched on the nodes",
    )
    search.add_argument(
        "--grep",
        default="",
        metavar="PATTERN",
        help="only lines that match this regular expression (RE2); (?i) at its start ignores case",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the lines until they end, or until Ctrl-C."""
    import asyncio

    if args.access:
        return asyncio.run(_print_access_log(args, context))
    query = _build_log_query(args, context)
    try:
        if (names := _select_default_services(args, context, query.project)) is not None:
            if not names:
                return ExitCode.CONVERGED
            query = replace(query, services=names)
        return asyncio.run(_print_logs(args, context, query))
    except NotFound:
        if reports_as_compose(args) and not query.services:
            return ExitCode.CONVERGED
        declared = load_declared_services(args, context)
        is_declared = declared and declared.keys() >= set(query.services)
        if len(query.services) > 1 or query.has_filter or not is_declared:
            raise
        return ExitCode.CONVERGED  # not deployed yet


async def _print_logs(args: argparse.Namespace, context: Context, query: LogQuery) -> ExitCode:
    from dray.cli.views.log_lines import LogLineFormatter

    is_color = context.is_color and (context.out.isatty() or context.settings.ansi == "always")
    names: dict[str, str] = {}
    printer = LogLineFormatter(
        has_prefix=not args.no_log_prefix,
        has_time=args.timestamps,
        is_color=is_color,
        is_time_exact=bool(query.search or query.page),
        container_names=names if reports_as_compose(args) else None,
    )
    has_defaults = not (args.tail or args.since is not None or query.follow or query.has_filter)
    query = replace(query, with_matches=is_color)
    line_counts: Counter[tuple[object, str]] = Counter()  # by slot and task
    stream = _LogStream(
        context, outlasts_stop=not (is_named_by_file(args) or reports_as_compose(args))
    )
    async with contextlib.aclosing(stream.read(query)) as received:
        batches = received if query.previous else _drop_one_offs(received, context, query, args)
        if reports_as_compose(args) and not (query.previous or query.revision):
            batches = _drop_replaced(batches, context, query.project, names)
        async for lines in batches:
            printer.widen_prefix(lines)
            get_raw_stream(context.out).writelines(printer.format_line(line) for line in lines)
            context.out.flush()
            if has_defaults and not query.page:
                line_counts.update((line.slot, line.task_id) for line in lines)
    if query.tail and max(line_counts.values(), default=0) >= query.tail:
        context.warn(f"note: these are the last {query.tail} lines; `--tail all` shows all")
    if len({slot for slot, _ in line_counts}) < len(line_counts):
        context.warn("note: this includes replaced containers; see --since and --revision")
    for note in _describe_other_pages(query.page, stream.edges_unix_ns) if query.page else ():
        context.warn(note)
    return stream.exit_code


def _describe_other_pages(page: LogPage, edges_unix_ns: tuple[int, int]) -> Iterator[str]:
    """Yield the flags that continue a page on each side."""
    count = max(page.lines_before, page.lines_after)
    for side, flag, unix_ns in zip(
        ("older", "newer"), ("before", "after"), edges_unix_ns, strict=True
    ):
        if unix_ns:
            yield f"note: {side} lines: --at {format_time_ns(unix_ns)} --{flag} {count}"


async def _drop_one_offs(
    batches: AsyncIterator[tuple[LogLine, ...]],
    context: Context,
    query: LogQuery,
    args: argparse.Namespace,
) -> AsyncIterator[tuple[LogLine, ...]]:
    """Yield the lines, except those of one-off runs that the query does not name."""
    import asyncio

    from dray.cli.base.connection import open_client
    from dray.cli.workflows.services.one_offs import is_one_off
    from dray.names import job_of_run

    deployed, is_announced = None, False
    declared: Collection[str] = ()
    async for lines in batches:
        names = {line.slot.service for line in lines if line.slot}.difference(query.services)
        runs = set(filter(job_of_run, names))
        if runs and deployed is None:
            declared = await asyncio.to_thread(load_declared_services, args, context)
            with contextlib.suppress(DrayError):  # then no line is left out
                async with open_client(context) as client:
                    deployed = await fetch_services(client, query.project)
        hidden = {
            run for run in runs if deployed is not None and is_one_off(run, deployed, declared)
        }
        if hidden and not is_announced:
            is_announced = True
            command = f"dray logs {query.project}/{max(hidden)}"
            context.warn(f"note: one-off runs are left out; `{command}` shows one")
        yield tuple(line for line in lines if not line.slot or line.slot.service not in hidden)


async def _drop_replaced(
    batches: AsyncIterator[tuple[LogLine, ...]],
    context: Context,
    project: str,
    names: dict[str, str],
) -> AsyncIterator[tuple[LogLine, ...]]:
    """Yield the lines, except those of a replica's earlier containers, which Compose has lost.

    Args:
        names: Gets the `container_name` of each service, before the first line.
    """
    from dray.cli.base.connection import open_client
    from dray.cli.views.compose.containers import index_by_slot
    from dray.cli.workflows.services.containers import fetch_containers

    async with open_client(context) as client:
        containers = await fetch_containers(client, project)
    current = index_by_slot(containers)
    names.update(
        (item.record.spec.name, item.record.spec.task.container_name) for item in containers
    )

    def is_current(line: LogLine) -> bool:
        container = current.get(line.slot) if line.slot else None
        if container is None or container.task is None:
            return True
        is_own = line.task_id == (container.task.job_result or container.task).task_id
        return is_own or line.unix_ns / 1e9 >= container.started_unix_s

    async for lines in batches:
        yield tuple(filter(is_current, lines))


def _select_default_services(
    args: argparse.Namespace, context: Context, project: str
) -> tuple[str, ...] | None:
    """Return the deployed services that the Compose file selects; None: it leaves none out."""
    if args.services:
        return None
    hidden, declared = _list_hidden_services(args, context), get_declared_services(args)
    if not declared:
        return None
    deployed = context.call(lambda client: client.list_services(project)).services
    specs = [service.record.spec for service in deployed]
    names = {spec.name for spec in specs if spec.dray.run is None}
    if orphans := names - declared.keys() - list_pre_start_steps(specs):
        context.warn(f"note: services that the file lacks are left out; `-p {project}` shows all")
    return tuple(sorted(names - hidden - orphans)) if orphans or names & hidden else None


def _list_hidden_services(args: argparse.Namespace, context: Context) -> set[str]:
    """Return the file's services that have `attach: false`, or no active profile."""
    if not (args.profiles or get_declared_services(args)):
        return set()
    default = read_variables(args, context).get("COMPOSE_PROFILES", "")
    active = {profile.strip() for profile in args.profiles or default.split(",")}
    return {
        name
        for name, service in get_declared_services(args).items()
        if service.get("attach") is False
        or (service.get("profiles") and active.isdisjoint(("*", *service["profiles"])))
    }


async def _print_access_log(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print the access log: the last matching requests, or new ones with `--follow`."""
    from dray.cli.base.connection import open_client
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
    stream = _LogStream(context)
    async with contextlib.aclosing(stream.read(proxy_query)) as batches:
        async for lines in batches:
            texts = filter(None, map(printer.format_line, lines))
            if query.follow:
                context.out.writelines(texts)
                context.out.flush()
            else:
                last.extend(texts)
    context.out.writelines(last)
    if not printer.has_seen_request and not stream.exit_code:
        context.warn("no request was logged: `dray ingress enable --access-log` has them logged")
    return stream.exit_code


class _LogStream:
    """Reads log lines, and prints the stream's notices.

    Attributes:
        exit_code: A failure once a node that has requested lines has not sent them.
        edges_unix_ns: Where the older and the newer page meet the one that was read; 0: nowhere.
    """

    def __init__(self, context: Context, *, outlasts_stop: bool = True) -> None:
        self.exit_code = ExitCode.CONVERGED
        self.edges_unix_ns = (0, 0)
        self._context = context
        self._outlasts_stop = outlasts_stop
        self._next_host: HostPort | None = None

    async def read(self, query: LogQuery) -> AsyncGenerator[tuple[LogLine, ...]]:
        """Yield log lines as they arrive. Close it, so that its connection is closed in order."""
        from dray.cli.workflows.logs.stream import stream_logs_with_resume

        waits_for_nodes = query.follow and not query.previous
        async with contextlib.aclosing(stream_logs_with_resume(query, self._connect)) as replies:
            async for reply in replies:
                yield reply.lines
                if reply.older_unix_ns or reply.newer_unix_ns:
                    self.edges_unix_ns = (reply.older_unix_ns, reply.newer_unix_ns)
                for notice in reply.notices:
                    self._context.warn(notice.message)
                    if notice.node_id and not waits_for_nodes:
                        self.exit_code = ExitCode.REFUSED

    async def _connect(self, query: LogQuery) -> AsyncGenerator[StreamLogsResponse]:
        import asyncio

        from dray.cli.base.connection import open_client
        from dray.cli.base.context import reload_context
        from dray.cli.workflows.logs.stream import follow_until_exit

        if self._next_host is not None:
            self._context = await asyncio.to_thread(reload_context, self._context, self._next_host)
        async with open_client(self._context) as client:
            try:
                replies = (
                    follow_until_exit(client, query, outlasts_stop=self._outlasts_stop)
                    if query.follow
                    else client.stream_logs(query)
                )
                async with contextlib.aclosing(replies):
                    async for reply in replies:
                        yield reply
            finally:
                self._next_host = client.channels.host


def _build_log_query(args: argparse.Namespace, context: Context) -> LogQuery:
    from dray.views import LogQuery

    if args.index and len(args.services) != 1:
        raise UsageError("--index needs exactly one service")
    names = [parse_replica(text, args, context) for text in args.services]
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
    page = _build_page(args)
    is_search = args.since is not None or args.until is not None or args.grep or args.search or page
    is_piped = not args.access and not context.out.isatty()
    tail = args.tail or ("all" if is_search or is_piped else TAIL_LINES_DEFAULT)
    tail = "all" if tail.startswith("-") and tail[1:].isdecimal() else tail  # as in Docker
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
        search=args.search,
        page=page,
    )


def _build_page(args: argparse.Namespace) -> LogPage | None:
    from dray.views import LogPage

    has_count = args.before is not None or args.after is not None
    if args.at is None and not has_count:
        return None
    if args.follow or args.tail or args.access:
        raise UsageError("--at, --before and --after take none of --follow, --tail and --access")
    if args.after and args.at is None:
        raise UsageError("--after needs --at")
    counts = (args.before or 0, args.after or 0) if has_count else (PAGE_LINES_DEFAULT,) * 2
    return LogPage(args.at or 0, *counts)
