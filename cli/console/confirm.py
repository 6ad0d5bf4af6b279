"""Asks the user a yes/no question on the terminal."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dray.cli.context import Context

__all__ = ["ask_yes_no"]


def ask_yes_no(context: Context, question: str) -> bool:
    """Return whether the answer is yes; anything else is a no."""
    print(f"{question} [y/N] ", end="", file=context.err, flush=True)
    return sys.stdin.readline().strip().lower() in {"y", "yes"}
