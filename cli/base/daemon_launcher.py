"""Imports and starts the scheduler and node daemons on demand.

The `scheduler` and `node` packages have optional dependencies that a client installation may lack,
so commands import them inside functions, and a missing dependency gets a clear error.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import argparse

    from dray.errors import FailedPrecondition


DAEMON_ACTIONS = ("run", "config")


def add_daemon_actions(parser: argparse.ArgumentParser, program: str) -> None:
    """Add the `run` and `config` actions; the remaining arguments go to the daemon.

    Args:
        program: "scheduler" or "node".
    """
    parser.add_argument(
        "action",
        choices=DAEMON_ACTIONS,
        help="run the daemon, or print its effective settings",
    )
    import argparse

    parser.add_argument(
        "settings",
        nargs=argparse.REMAINDER,
        metavar="SETTING …",
        help=f"see `dray {program} run --help`",
    )


def run_daemon(program: str, action: str, arguments: Sequence[str]) -> int:
    """Hand the rest of the command line to a daemon, and return its exit status."""
    if program == "scheduler":
        from dray.scheduler.__main__ import main
    else:
        from dray.node.__main__ import main
    return main(action, arguments)


def explain_missing_dependency(error: ModuleNotFoundError) -> FailedPrecondition | None:
    """Return an error that names the extra to install; None if no daemon needed the module."""
    import traceback

    from dray.errors import FailedPrecondition

    for frame, _ in traceback.walk_tb(error.__traceback__):
        match frame.f_globals.get("__name__", "").split("."):
            case ["dray", "node" | "scheduler" as extra, *_]:
                return FailedPrecondition(
                    f"the {extra} cannot run: the Python module {error.name} is not installed",
                    hint="install it with its dependencies, from a checkout: "
                    f"pip install '.[{extra}]'",
                )
    return None
