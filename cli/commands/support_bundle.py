"""Collect versions, status, problems, events and the daemons' logs into a file for a bug report.

It has no specs, environment variables, container output or credentials. It does have the names and
addresses of nodes, projects and users. If a part is missing, the file is still written, and the
exit status is 1. Only admins may collect from the cluster.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

from dray.cli.base.arguments import parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import FailedPrecondition

EXAMPLES = {"dray support-bundle": "write dray-support-TIME.tar.gz into this directory"}

_PRINTED_GAPS_MAX = 20


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "-o",
        "--output",
        type=Path,
        metavar="PATH",
        help="a new file (default: dray-support-TIME.tar.gz)",
    )
    parser.add_argument(
        "--timeout",
        type=parse_duration_s,
        default=120.0,
        metavar="DURATION",
        help="stop waiting for the cluster after this time (default: 2m)",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Write the file, and print its path and what it lacks."""
    from dray.cli.workflows.diagnostics.support_bundle import collect_bundle
    from dray.utils.atomic_files import write_file

    name = time.strftime("dray-support-%Y%m%dT%H%M%SZ", time.gmtime(context.unix_s()))
    path = args.output or Path(f"{name}.tar.gz")
    if path.exists() or not path.parent.is_dir():
        problem = "it exists" if path.exists() else "its directory does not exist"
        raise FailedPrecondition(f"cannot create {path}: {problem}", hint="name another with -o")
    bundle = collect_bundle(context, args.timeout)
    write_file(path, bundle.pack(name, context.unix_s()), 0o600)
    print(path, file=context.out, flush=True)
    for part, reason in sorted(bundle.missing.items())[:_PRINTED_GAPS_MAX]:
        context.warn(f"missing {part}: {reason}")
    if bundle.missing:
        context.warn(
            "the file is incomplete, as its summary.json lists; "
            "`sudo dray support-bundle` on a node collects that node's logs"
        )
    context.warn(
        "it has names and addresses of nodes, projects and users: read it before you share it"
    )
    return ExitCode.REFUSED if bundle.missing else ExitCode.CONVERGED
