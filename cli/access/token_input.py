"""Reads the token that the user gives to `dray join` or `dray login`."""

from __future__ import annotations

import getpass
import sys
from collections.abc import Mapping
from typing import Final

from dray.cli.exit_status import UsageError

__all__ = ["read_token"]

TOKEN_VARIABLE: Final = "DRAY_TOKEN"  # noqa: S105  (a name)
_INPUT_CHARS_MAX: Final = 1_000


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
