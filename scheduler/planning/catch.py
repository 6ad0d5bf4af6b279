"""Catches any exception from a call and returns it; the only catch-all in planning.

A bug triggered by one project, node or report must not stop the others. The caller skips that one,
logs the error with its traceback, and continues.
"""

from __future__ import annotations

from collections.abc import Callable


def call_catching_errors[T](call: Callable[[], T]) -> T | Exception:
    """Return the result of a call, or the error that it raises."""
    try:
        return call()
    except Exception as error:  # noqa: BLE001 - the caller continues without the part that failed
        return error
