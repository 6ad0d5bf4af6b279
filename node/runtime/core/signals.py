"""Maps Linux signal names to numbers, and defines the exit codes of signalled processes."""

from __future__ import annotations

from typing import Final

from dray.errors import InvalidRequest

__all__ = ["KILLED_EXIT_CODE", "SIGNAL_EXIT_CODE_BASE", "signal_number"]

SIGNAL_EXIT_CODE_BASE: Final = 128  # plus the number of the signal that ended it

_SIGNAL_NUMBERS = {
    "HUP": 1, "INT": 2, "QUIT": 3, "ILL": 4, "TRAP": 5, "ABRT": 6, "BUS": 7, "FPE": 8, "KILL": 9,
    "USR1": 10, "SEGV": 11, "USR2": 12, "PIPE": 13, "ALRM": 14, "TERM": 15, "STKFLT": 16,
    "CHLD": 17, "CONT": 18, "STOP": 19, "TSTP": 20, "TTIN": 21, "TTOU": 22, "URG": 23, "XCPU": 24,
    "XFSZ": 25, "VTALRM": 26, "PROF": 27, "WINCH": 28, "IO": 29, "PWR": 30, "SYS": 31,
}  # fmt: skip
"""Linux' numbers on x86-64 and ARM (signal(7))."""
KILLED_EXIT_CODE: Final = SIGNAL_EXIT_CODE_BASE + _SIGNAL_NUMBERS["KILL"]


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
