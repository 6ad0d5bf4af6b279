"""Asks the user a yes/no question on the terminal."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from dray.errors import FailedPrecondition, UsageError

if TYPE_CHECKING:
    import argparse

    from dray.cli.base.context import Context


def ask_yes_no(context: Context, question: str) -> bool:
    """Return whether the answer is yes; anything else is a no."""
    print(f"{question} [y/N] ", end="", file=context.err, flush=True)
    return sys.stdin.readline().strip().lower() in {"y", "yes"}


def require_confirmation(args: argparse.Namespace, context: Context, question: str) -> None:
    """Ask for confirmation before data is lost.

    Raises:
        UsageError: There is no terminal, and `--yes` was not given.
        FailedPrecondition: The user declined.
    """
    if args.yes:
        return
    if not sys.stdin.isatty():
        raise UsageError(
            f"confirmation is needed, and this is not a terminal: {question}", hint="add --yes"
        )
    if not ask_yes_no(context, question):
        raise FailedPrecondition("nothing was changed")
