"""Reads passphrases, tokens and secrets, so that they need not be on the public command line."""

from __future__ import annotations

import argparse
import getpass
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from dray.errors import UsageError

PASSPHRASE_BYTES_MAX: Final = 4_096

TOKEN_VARIABLE: Final = "DRAY_TOKEN"  # noqa: S105  (a name)
_INPUT_CHARS_MAX: Final = 1_000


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


def read_token(given: str | None, environment: Mapping[str, str]) -> str:
    """Return the token from the flag, standard input, the environment or a prompt.

    The alternatives to the flag exist because other users can see command lines.

    Args:
        given: The value of `--token`: the token, or "-" for the first line of standard input.
        environment: Used without the flag. The last resort is a terminal prompt without echo.

    Raises:
        UsageError: No token was given.
    """
    text = environment.get(TOKEN_VARIABLE, "") if given is None else given
    is_terminal = sys.stdin.isatty()
    if text == "-" or (not text and is_terminal):
        text = getpass.getpass("token: ") if is_terminal else sys.stdin.readline(_INPUT_CHARS_MAX)
    if not text.strip():
        raise UsageError("no token was given", hint=f"--token TOKEN, --token - or {TOKEN_VARIABLE}")
    return text


def read_secret_value(path: str | None) -> bytes:
    """Return a file as it is, or a value from a prompt or standard input.

    The line break after a single line of standard input is dropped, as `echo` adds one.

    Raises:
        UsageError: The value is empty, too large or unreadable.
    """
    from dray.compose.canonical.contents import strip_line_break
    from dray.compose.types import CONFIG_OR_SECRET_BYTES_MAX

    if path is not None:
        try:
            with Path(path).open("rb") as file:
                value = file.read(CONFIG_OR_SECRET_BYTES_MAX + 1)
        except OSError as error:
            raise UsageError(f"--from-file: cannot read {path}: {error.strerror}") from error
    elif sys.stdin.isatty():
        value = getpass.getpass("Value: ").encode()
    else:
        value = strip_line_break(sys.stdin.buffer.read(CONFIG_OR_SECRET_BYTES_MAX + 3))
    if not value:
        raise UsageError("the value is empty", hint="type it, pipe it in, or use --from-file PATH")
    if len(value) > CONFIG_OR_SECRET_BYTES_MAX:
        raise UsageError(f"a secret has at most {CONFIG_OR_SECRET_BYTES_MAX:,} bytes")
    return value
