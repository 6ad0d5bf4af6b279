"""Runs a blocking call in a thread of its own."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future

from dray.errors import DrayError, InternalError


async def run_in_own_thread[T](function: Callable[[], T]) -> T:
    """Return the result of a call that may block for long. The caller bounds their number.

    The API needs the default thread pool, and any pool would delay the process's exit until a slow
    CA has responded. If the caller is cancelled, the call goes on and its result is dropped.
    """
    future: Future[T] = Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function())
            except DrayError as error:
                future.set_exception(error)
            finally:
                if not future.done():  # a bug; the thread prints its traceback
                    future.set_exception(InternalError("the ACME client crashed; see the log"))

    threading.Thread(target=run, name="acme", daemon=True).start()
    return await asyncio.wrap_future(future)
