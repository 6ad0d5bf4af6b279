"""Install a bundle of dray on this host, as /opt/dray/VERSION.

On a host that is not in a cluster it also becomes the current release, which the `dray` command
and the daemons use. A node keeps running its current release, unless you add --activate.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from dray.cli.base.arguments import add_ready_timeout_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import FailedPrecondition, UsageError

EXAMPLES = {
    "dray install dray-0.2.0-linux-amd64.tar.zst": "verify a bundle and install it",
    "dray install --activate": "switch this node to the bundle of this command",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "bundle",
        nargs="?",
        type=Path,
        metavar="BUNDLE",
        help="an archive or an unpacked directory (default: the bundle of this command)",
    )
    parser.add_argument(
        "--activate",
        action="store_true",
        help="restart a node's daemons with it, and go back unless they become ready; containers "
        "and etcd keep running, and stopped daemons stay stopped",
    )
    parser.add_argument(
        "--force", action="store_true", help="with --activate: neither test it nor go back"
    )
    add_ready_timeout_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Install the bundle, and activate it if that is safe or was requested."""
    import asyncio

    from dray.bundle.running import find_running_bundle
    from dray.host.installation import is_node, restart_daemons, switch_release
    from dray.host.layout import HostLayout
    from dray.host.releases import install_release, read_current_release

    if (bundle := args.bundle or find_running_bundle()) is None:
        raise UsageError(
            "this command is not part of a bundle",
            hint="name one: dray install dray-VERSION-linux-amd64.tar.zst",
        )
    if os.geteuid() != 0:
        raise FailedPrecondition("only root can change this host", hint="run it with sudo")
    layout = HostLayout()
    version = install_release(layout, bundle).version
    directory = layout.releases_directory / version
    print(f"dray {version} is installed in {directory}", file=context.out, flush=True)
    if args.activate or not is_node(layout):
        if args.force or not is_node(layout):
            asyncio.run(switch_release(layout, version))
            asyncio.run(restart_daemons(layout))
        else:
            _switch_node(version, args.ready_timeout, context)
        print(f"dray {version} is the current release", file=context.out)
    elif read_current_release(layout) != version:
        context.warn(
            f"this node keeps its current release; to switch: {directory}/bin/dray install "
            "--activate"
        )
    return ExitCode.CONVERGED


def _switch_node(version: str, timeout_s: float, context: Context) -> None:
    import asyncio

    from dray.cli.views.upgrades import format_log_tail
    from dray.cluster.upgrade_rules import DEFAULT_READY_TIMEOUT_S
    from dray.host.layout import HostLayout
    from dray.host.upgrade.job import switch_node
    from dray.host.upgrade.switch import StepFailed

    try:
        asyncio.run(switch_node(HostLayout(), version, timeout_s or DEFAULT_READY_TIMEOUT_S))
    except StepFailed as error:
        for line in format_log_tail(error.log_tail):
            print(line, file=context.err)
        raise
