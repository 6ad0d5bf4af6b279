"""Let an address or a network reach the cluster's API, in ufw or firewalld of all managers.

dray connects with ssh to the managers that this computer has set up, and to those of --on. Managers
that you add later get the same rules. A cloud's own firewall is not changed.
"""

from __future__ import annotations

import argparse

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError

EXAMPLES = {
    "dray cluster allow 198.51.100.7 203.0.113.0/24": "admit a teammate, and the runners of CI",
    "dray cluster allow": "admit this computer after its address has changed",
    "dray cluster allow --remove 198.51.100.7": "close the port to an address again",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "sources",
        nargs="*",
        metavar="ADDRESS[/PREFIX]",
        help="who may connect (default: the address that your ssh connection comes from)",
    )
    parser.add_argument("--remove", action="store_true", help="remove their rules instead")
    parser.add_argument(
        "-y", "--yes", action="store_true", help="do not ask before this computer is shut out"
    )
    parser.add_argument(
        "--on",
        dest="destinations",
        action="append",
        default=[],
        metavar="[USER@]HOST",
        help="a manager that another computer has set up; repeatable",
    )
    parser.set_defaults(no_firewall=False, docker_host="")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Change the managers' firewalls."""
    import asyncio

    from dray.cli.workflows.remote.api_firewall import allow_clients
    from dray.cli.workflows.remote.core.firewall import parse_source

    for text in args.sources:
        if not parse_source(text):
            raise UsageError(f"{text!r} is not the IP address or network of another computer")
    asyncio.run(allow_clients(args, context))
    return ExitCode.CONVERGED
