"""Run this node's daemons until Ctrl-C, on hosts without systemd.

It runs those of etcd, the scheduler, the node daemon and the Docker API that have settings in
/etc/dray, and restarts them when they exit. Containers keep running when it stops.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode

EXAMPLES = {"dray daemon": "run the daemons in the foreground, as root"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    # Another root directory, for tests.
    parser.add_argument("--root", type=Path, default=Path("/"), help=argparse.SUPPRESS)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Supervise the daemons until SIGINT or SIGTERM."""
    import asyncio

    return asyncio.run(_supervise_daemons(args.root.absolute(), context))


async def _supervise_daemons(root: Path, context: Context) -> ExitCode:
    import asyncio
    import signal

    from dray.host.layout import HostLayout
    from dray.host.supervision.foreground import run_daemons

    def say(text: str) -> None:
        print(text, file=context.out, flush=True)

    def end(main: asyncio.Task[object]) -> None:
        if not main.cancelling():  # ignore a second signal during shutdown
            main.cancel()

    main = asyncio.current_task()
    assert main is not None
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, end, main)
    try:
        await run_daemons(HostLayout(root), say)
    except asyncio.CancelledError:
        say("stopped; containers keep running, and the next `dray daemon` takes them over")
    return ExitCode.CONVERGED
