"""Delivers the warnings of every response to the front end whose work made the call.

The client reports each header that it receives, so no caller has to. The receiver belongs to the
calling task and not to the client, which the requests of a server share.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import Final

WARNINGS_MAX: Final = 1_000  # of one receiver, which may live as long as a daemon; the oldest go

_receiver: ContextVar[Callable[[str], None] | None] = ContextVar("warnings", default=None)


@contextlib.contextmanager
def receive_warnings(show: Callable[[str], None] | None = None) -> Iterator[list[str]]:
    """Yield a list that gets each distinct warning of the block's calls, and of its new tasks.

    An enclosing block does not get them.

    Args:
        show: Called with each new warning as it arrives.
    """
    warnings: list[str] = []

    def receive(warning: str) -> None:
        if warning not in warnings:  # a write repeats the warnings of its dry run
            warnings.append(warning)
            del warnings[:-WARNINGS_MAX]
            if show is not None:
                show(warning)

    with _receiver.set(receive):
        yield warnings


def report_warnings(warnings: Iterable[str]) -> None:
    """Pass a response's warnings to the current receiver, if there is one."""
    if (receive := _receiver.get()) is not None:
        for warning in warnings:
            receive(warning)


def label_warning(warning: str) -> str:
    """Return a warning as users see it; a note has its label already."""
    return warning if warning.startswith("note: ") else f"warning: {warning}"
