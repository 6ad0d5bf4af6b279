"""Show the versions of this command, and of the cluster's schedulers and nodes.

If the cluster does not respond, it prints a warning and the version of this command, and exits
with 0.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from dray import __version__
from dray.cli.base.arguments import add_format_flag, parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError, Unavailable

if TYPE_CHECKING:
    from dray.cli.views.init_and_version import ComponentVersion
    from dray.client import Client


EXAMPLES = {
    "dray version": "check which nodes still need an upgrade",
    "dray version --client": "show only this command's version, without connecting",
}

CONNECT_TIMEOUT_S: Final = 2.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_format_flag(parser)
    parser.add_argument("-f", dest="format", metavar="FORMAT", help="like --format")
    parser.add_argument("--short", action="store_true", help="only this command's version number")
    parser.add_argument(
        "--client", action="store_true", help="only this command's version, as `dray --version`"
    )
    parser.add_argument(
        "--timeout",
        type=parse_duration_s,
        default=CONNECT_TIMEOUT_S,
        metavar="DURATION",
        help=f"how long to wait for the cluster's first response (default: {CONNECT_TIMEOUT_S:g}s)",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the client's version first, then those that the cluster reports."""
    if args.short:
        print(__version__, file=context.out)
        return ExitCode.CONVERGED
    import platform

    from dray.cli.views.init_and_version import ComponentVersion, VersionsView

    system = f"{platform.system().lower()}/{platform.machine()}"
    components = [ComponentVersion("client", __version__, platform.python_version(), system)]
    if not args.client and context.settings.has_cluster():
        try:
            components += context.call(lambda client: _fetch_versions(client, args.timeout))
        except DrayError as error:
            context.warn(f"warning: the cluster's versions are unknown: {error}")
    context.print_result(VersionsView(tuple(components)))
    return ExitCode.CONVERGED


async def _fetch_versions(client: Client, timeout_s: float) -> list[ComponentVersion]:
    """Return the versions of the schedulers and nodes.

    Only the first call has the short timeout: listing thousands of nodes takes longer.
    """
    import asyncio

    from dray.cli.views.init_and_version import list_cluster_versions

    try:
        async with asyncio.timeout(timeout_s):
            await client.get_cluster_info()
    except TimeoutError:
        raise Unavailable(
            f"no scheduler responded within {timeout_s:g} s", hint="see `dray status`"
        ) from None
    status, listed = await client.get_status(), await client.list_nodes()
    return list_cluster_versions(status.schedulers, listed.nodes)
