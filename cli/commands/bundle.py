"""Make a bundle of this version of dray for Linux hosts, and print its path.

A bundle contains dray with its own Python, etcd and restic. `dray init HOST` makes one by itself;
use this command for an upgrade, for cloud-init, or to install without ssh. The first run downloads
pinned packages and takes some minutes; the result is cached.
"""

from __future__ import annotations

import argparse

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode

EXAMPLES = {"dray bundle --architecture arm64": "make a bundle for ARM64 hosts"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "--architecture",
        choices=("amd64", "arm64"),
        default="amd64",
        help="that of the hosts (default: amd64)",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Make the bundle unless it is cached."""
    from dray.bundle.builder.assemble import make_bundle
    from dray.bundle.builder.workspace import Workspace

    workspace = Workspace(dict(context.settings.environment), context.warn)
    print(make_bundle(workspace, args.architecture), file=context.out)
    return ExitCode.CONVERGED
