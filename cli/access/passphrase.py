"""Reads a passphrase from a file or a prompt, never from the publicly visible command line."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Final

from dray.cli.exit_status import UsageError

__all__ = ["add_passphrase_flag", "read_passphrase"]

PASSPHRASE_BYTES_MAX: Final = 4_096


def add_passphrase_flag(parser: argparse._ActionsContainer) -> None:
    """Add `--passphrase-file` to a parser or an argument group."""
    parser.add_argument(
        "--passphrase-file",
        metavar="PATH",
        help="file whose first line is the passphrase (default: ask)",
    )


def read_passphrase(path: str | None, *, is_new: bool) -> str:
    """Return the first line of a file, or prompt for the passphrase.

    Args:
        path: The file; None to prompt.
        is_new: Prompt twice, so that a typo does not lock the user out.

    Raises:
        UsageError: There is neither a file nor a terminal, or the two entries differ.
    """
    if path is not None:
        try:
            with Path(path).open("rb") as file:
                return file.readline(PASSPHRASE_BYTES_MAX).decode().rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise UsageError(f"--passphrase-file: cannot read {path}: {error}") from error
    if not sys.stdin.isatty():
        raise UsageError(
            "there is no terminal to ask for the passphrase on", hint="use --passphrase-file PATH"
        )
    import getpass

    entered = getpass.getpass("Passphrase: ")
    if is_new and getpass.getpass("Repeat it: ") != entered:
        raise UsageError("the two passphrases differ")
    return entered
