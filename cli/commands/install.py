"""Install a bundle of dray on this host, as /opt/dray/VERSION.

On a host that is not in a cluster it also becomes the current release, which the `dray` command
and the daemons use. A node keeps running its current release, unless you add --activate.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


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
        help="switch a node to it, and restart dray's daemons; containers and etcd keep running",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Install the bundle, and activate it if that is safe or was requested."""
    import asyncio
    import os

    from dray.bundle.running import find_running_bundle
    from dray.errors import FailedPrecondition, UsageError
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
    print(f"dray {version} is installed in {directory}", file=context.out)
    if args.activate or not is_node(layout):
        asyncio.run(switch_release(layout, version))
        asyncio.run(restart_daemons(layout))
        print(f"dray {version} is the current release", file=context.out)
    elif read_current_release(layout) != version:
        context.warn(
            f"this node keeps its current release; to switch: {directory}/bin/dray install "
            "--activate"
        )
    return ExitCode.CONVERGED
