"""Browse and manage the cluster in a terminal UI. Navigate with the arrow keys."""

from __future__ import annotations

import argparse
import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import CliSettings
from dray.cli.base.targets import add_project_flags, project_from_flags
from dray.errors import UsageError

if TYPE_CHECKING:
    import asyncio

    from dray.cli.dashboard.core.page_locations import PageKind
    from dray.cli.tui.startup_screen import StartupScreen
    from dray.views import GetClusterInfoResponse


EXAMPLES = {"dray ui nodes": "open the list of nodes"}

REQUEST_FLUSH_DELAY_S: Final = 0.001  # lets requests go out before imports block the event loop
FIRST_SNAPSHOT_TIMEOUT_S: Final = 0.5  # for the cluster's initial state
REDRAW_INTERVAL_S: Final = 0.05
START_PAGE_NAMES: Final = (
    *("projects", "services", "tasks", "nodes", "events", "jobs", "use"),
    *("images", "volumes", "routes", "secrets", "problems"),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "page",
        nargs="?",
        choices=START_PAGE_NAMES,
        default=START_PAGE_NAMES[0],
        metavar="PAGE",
        help=f"page to start with: {', '.join(START_PAGE_NAMES)} (default: {START_PAGE_NAMES[0]})",
    )
    add_project_flags(parser, default="all projects")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the TUI until the user quits."""
    import asyncio

    from dray.cli.dashboard.core.page_locations import PageKind

    if not is_terminal():
        raise UsageError("this is not a terminal", hint="`dray ps` and `dray ls` print lists")
    return asyncio.run(run_tui(context, project_from_flags(args, context), PageKind(args.page)))


def is_terminal() -> bool:
    """Return whether the command is attached to a terminal."""
    # Keys come from stdin, and Textual draws on stderr.
    return sys.stdin.isatty() and sys.stdout.isatty() and sys.stderr.isatty()


async def run_tui(context: Context, project: str, kind: PageKind) -> ExitCode:
    """Run the TUI, starting on a given page.

    Raises:
        DrayError: The cluster cannot be reached, or refuses.
    """
    import asyncio

    from dray.cli.base.connection import open_client
    from dray.cli.dashboard.cluster_watch import follow_cluster
    from dray.cli.dashboard.core.cluster_state import ClusterState

    settings, cluster, has_snapshot = context.settings, ClusterState(), asyncio.Event()

    def told() -> None:
        if cluster.has_snapshot:
            has_snapshot.set()

    async with open_client(context) as client:
        following = asyncio.create_task(follow_cluster(cluster, client, project, told), name="news")
        cluster_info = asyncio.create_task(client.get_cluster_info(), name="first answer")
        try:
            await asyncio.sleep(REQUEST_FLUSH_DELAY_S)
            from dray.cli.tui.core.input_handling import Session  # overlaps the cluster's response
            from dray.cli.tui.startup_screen import StartupScreen

            session = Session(project, kind, cluster)
            with StartupScreen(session, is_color=settings.is_color) as startup_screen:
                await _draw_while_importing_textual(startup_screen, has_snapshot, cluster_info)
                from dray.cli.tui.app import ClusterApp

                await ClusterApp(
                    session,
                    client,
                    news=following,
                    access=_connection_flags(settings),
                    begins=startup_screen.release_terminal,
                    is_color=settings.is_color,
                ).run_async()
        finally:
            following.cancel()
            cluster_info.cancel()
            await asyncio.wait([following, cluster_info])
        if not following.cancelled() and (error := following.exception()) is not None:
            raise error
    return ExitCode.CONVERGED


async def _draw_while_importing_textual(
    startup_screen: StartupScreen,
    has_snapshot: asyncio.Event,
    cluster_info: asyncio.Task[GetClusterInfoResponse],
) -> None:
    """Show the cluster's state while the slower import of Textual is running.

    Raises:
        DrayError: No scheduler responds.
    """
    import asyncio

    startup_screen.draw()
    with suppress(TimeoutError):  # the import would slow the first picture down
        async with asyncio.timeout(FIRST_SNAPSHOT_TIMEOUT_S):
            await has_snapshot.wait()
    importing = asyncio.create_task(asyncio.to_thread(import_module, "dray.cli.tui.app"))
    waiting: set[asyncio.Task[Any]] = {importing, cluster_info}
    while waiting:
        startup_screen.draw()
        done, waiting = await asyncio.wait(
            waiting, timeout=REDRAW_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED
        )
        for task in done:
            task.result()


def _connection_flags(settings: CliSettings) -> tuple[str, ...]:
    """Return the flags by which another command talks to the same cluster."""
    if settings.context is not None:
        return ("--context", settings.context.name)
    hosts = ",".join(map(str, settings.hosts))
    return ("--host", hosts, *["--insecure"] * settings.insecure)
