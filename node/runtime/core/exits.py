"""Describes how a program ends: signal numbers, exit codes and the tail of its output."""

from __future__ import annotations

import itertools
import re
from typing import Final

from dray.cluster.quotes import add_quote
from dray.errors import InvalidRequest
from dray.utils.secret_text import hide_secrets
from dray.utils.terminal_text import to_plain_text

SIGNAL_EXIT_CODE_BASE: Final = 128  # plus the number of the signal that ended it

_SIGNAL_NUMBERS = {
    "HUP": 1, "INT": 2, "QUIT": 3, "ILL": 4, "TRAP": 5, "ABRT": 6, "BUS": 7, "FPE": 8, "KILL": 9,
    "USR1": 10, "SEGV": 11, "USR2": 12, "PIPE": 13, "ALRM": 14, "TERM": 15, "STKFLT": 16,
    "CHLD": 17, "CONT": 18, "STOP": 19, "TSTP": 20, "TTIN": 21, "TTOU": 22, "URG": 23, "XCPU": 24,
    "XFSZ": 25, "VTALRM": 26, "PROF": 27, "WINCH": 28, "IO": 29, "PWR": 30, "SYS": 31,
}  # fmt: skip
"""Linux' numbers on x86-64 and ARM (signal(7))."""
KILLED_EXIT_CODE: Final = SIGNAL_EXIT_CODE_BASE + _SIGNAL_NUMBERS["KILL"]

OUTPUT_LENGTH_MAX: Final = 300  # characters; a reason has 500 at most
_IMPOSED_EXIT_CODES: Final = (137, 143, 255)  # SIGKILL, SIGTERM, and Docker's for a lost process
OUTPUT_BYTES_MAX: Final = 4_096  # of the output's end, enough for so many characters
_ERROR_WORD: Final = re.compile(
    r"error|fatal|panic|exception|emerg|critical|fail|denied|refused|cannot|not found|no such", re.I
)
# Indented; numbered, as by Node.js and PHP; or beginning with its position, as in Ruby.
_STACK_FRAME: Final = re.compile(r"\s|\d+: 0x|#\d+ |\S+:\d+:in [`']")
_MESSAGE_START: Final = re.compile(r"$|\[|\d{4}-\d\d-\d\d")  # what is no part of an exception
# Programs such as MariaDB and Keycloak log these as errors, after the cause.
_CLOSING_ERROR: Final = re.compile(r"\] Aborting\s*$|\) For more details")
_LOG_MESSAGES_MAX: Final = 5  # an earlier error is unlikely to be the cause of an exit
_LAST_LINES_MAX: Final = 3  # shown if none names an error


def signal_number(name: str) -> int:
    """Return the number of a signal: "SIGINT", "INT" or "2".

    Raises:
        InvalidRequest: There is no such signal.
    """
    if name.isascii() and name.isdecimal() and 1 <= int(name) <= 64:
        return int(name)
    short = name.upper().removeprefix("SIG")
    if short in _SIGNAL_NUMBERS:
        return _SIGNAL_NUMBERS[short]
    raise InvalidRequest(f"there is no signal {name!r}", hint="use one of `kill -l`")


# ---- output tail ---------------------------------------------------------------------------------
# Condenses the output of a failed program into one line of plain text for a status message. Output
# may contain colours, progress bars and arbitrary bytes; reasons are shown in terminals and logs.


def format_output_tail(output: str | bytes) -> str:
    """Return the line of a program's last output that best tells why it failed.

    That is the exception of a Python traceback, the last line that names an error, or the last one.
    """
    text = output.decode(errors="replace") if isinstance(output, bytes) else output
    last_line = "".join(_list_lines(text)[-1:])
    return join_output(_find_exception(text) or _find_error_line(text) or last_line)


def format_log_tail(log: str | bytes) -> str:
    """Return the error among a container's last messages, or else its last lines."""
    lines = (log.decode(errors="replace") if isinstance(log, bytes) else log).split("\n")
    starts = [index for index, line in enumerate(lines) if line and not _STACK_FRAME.match(line)]
    first = starts[-_LOG_MESSAGES_MAX] if len(starts) > _LOG_MESSAGES_MAX else 0
    text = "\n".join(lines[first:])
    last_lines = " | ".join(line.strip() for line in _list_lines(text)[-_LAST_LINES_MAX:])
    return join_output(_find_exception(text) or _find_error_line(text) or last_lines)


def join_output(output: str) -> str:
    """Return the end of a short output as one line."""
    line = hide_secrets(_to_plain_line(output))
    return line if len(line) <= OUTPUT_LENGTH_MAX else "…" + line[1 - OUTPUT_LENGTH_MAX :]


def describe_check_failure(exit_code: int, output: str) -> str:
    """Return how a health check failed.

    Args:
        exit_code: Its exit status; below 0: the engine could not run it, or stopped it.
        output: Its output; after a negative status it begins with the engine's message.
    """
    if exit_code < 0:
        line = _to_plain_line(output).removesuffix(": unknown")  # runc's empty ending
        return line if len(line) <= OUTPUT_LENGTH_MAX else line[: OUTPUT_LENGTH_MAX - 1] + "…"
    return add_quote(f"exit code {exit_code}", join_output(_find_exception(output) or output))


def _find_exception(text: str) -> str:
    """Return the exception of the last Python traceback; empty if there is none."""
    _, marker, last_frame = text.rpartition('\n  File "')
    lines = last_frame.splitlines()[1:] if marker else []
    rest = itertools.dropwhile(lambda line: line.startswith(" "), lines)
    return "\n".join(itertools.takewhile(lambda line: not _MESSAGE_START.match(line), rest))


def _list_lines(text: str) -> list[str]:
    return [line for line in map(to_plain_text, text.split("\n")) if line.strip()]


def _find_error_line(text: str) -> str:
    lines = _list_lines(text)
    # The names in a stack may contain such words too.
    errors = [line for line in lines if _ERROR_WORD.search(line) and not _STACK_FRAME.match(line)]
    causes = [line for line in errors if not _CLOSING_ERROR.search(line)]
    return (causes or errors or [""])[-1]


def _to_plain_line(text: str) -> str:
    return " ".join(to_plain_text(text).split())


def is_ended_by_engine(
    exit_code: int | None, *, is_during_outage: bool, has_live_restore: bool
) -> bool:
    """Return whether a container that was started before the engine has ended because of that.

    Without live-restore none survives, and a program may exit with 0 on the engine's signal. With
    it, only the previous engine can have lacked it, or the container's shim was killed too.
    """
    return not has_live_restore or (is_during_outage and exit_code in _IMPOSED_EXIT_CODES)
