"""Imports and starts the scheduler and node daemons on demand.

The `scheduler` and `node` packages have optional dependencies that a client installation may lack,
so their modules are imported by name and a missing dependency gets a clear error.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import argparse

__all__ = ["DAEMON_ACTIONS", "add_daemon_actions", "load_part", "run_daemon"]

DAEMON_ACTIONS = ("run", "config")


def add_daemon_actions(parser: argparse.ArgumentParser, program: str) -> None:
    """Add the `run` and `config` actions; the remaining arguments go to the daemon.

    Args:
        parser: The command's parser.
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
    """Hand the rest of the command line to a daemon, and return its exit status.

    Raises:
        FailedPrecondition: This installation lacks the daemon's dependencies.
    """
    status: int = load_part(f"dray.{program}.__main__", program).main(action, arguments)
    return status


def load_part(module: str, program: str) -> ModuleType:
    """Import a module of another program by its name.

    Args:
        module: Its dotted name.
        program: The extra of the package that brings what it needs.

    Raises:
        FailedPrecondition: This installation lacks a dependency of it.
    """
    from dray.errors import FailedPrecondition

    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise FailedPrecondition(
            f"the {program} cannot run: the Python module {error.name} is not installed",
            hint=f"install it with its dependencies, from a checkout: pip install '.[{program}]'",
        ) from error
