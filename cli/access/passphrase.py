"""Asks for a passphrase. It is never an argument: command lines are public."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Final

from dray.cli.exit_status import UsageError

__all__ = ["add_passphrase", "passphrase"]

BYTES_MAX: Final = 4_096


def add_passphrase(parser: argparse._ActionsContainer) -> None:
    """Add the argument that names a file in place of the question; also to a group of a parser."""
    parser.add_argument(
        "--passphrase-file",
        metavar="PATH",
        help="file whose first line is the passphrase (default: ask)",
    )


def passphrase(path: str | None, *, is_new: bool) -> str:
    """Return the first line of a file, or what a person types.

    Args:
        path: The file; None: ask.
        is_new: Ask twice, so that a slip of the finger locks nobody out.

    Raises:
        UsageError: There is neither file nor terminal, or the two answers differ.
    """
    if path is not None:
        try:
            with Path(path).open("rb") as file:
                return file.readline(BYTES_MAX).decode().rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise UsageError(f"--passphrase-file: cannot read {path}: {error}") from error
    if not sys.stdin.isatty():
        raise UsageError(
            "there is no terminal to ask for the passphrase on", hint="use --passphrase-file PATH"
        )
    import getpass

    answer = getpass.getpass("Passphrase: ")
    if is_new and getpass.getpass("Repeat it: ") != answer:
        raise UsageError("the two passphrases differ")
    return answer
