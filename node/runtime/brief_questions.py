"""Lets the code that protects data ask the engine without waiting for it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Final

from dray.errors import DeadlineExceeded, Unavailable
from dray.node.runtime.interface import Runtime

BRIEF_TIMEOUT_S: Final = 2.0
SILENT_TIMEOUT_S: Final = 0.1  # a round of replication asks about ten questions
SILENCE_S: Final = 30.0  # for this long after a question has timed out, the shorter timeout applies


async def ask_briefly[T](runtime: Runtime, question: Awaitable[T]) -> T:
    """Return the engine's answer, for a caller that can also do without it.

    Raises:
        Unavailable: The engine fails, or has not responded at once.
    """
    now_s = asyncio.get_running_loop().time()
    is_silent = now_s < runtime.failures.silent_until_s
    try:
        async with asyncio.timeout(SILENT_TIMEOUT_S if is_silent else BRIEF_TIMEOUT_S):
            return await question
    except (TimeoutError, DeadlineExceeded) as error:
        if not is_silent:
            runtime.failures.silent_until_s = now_s + SILENCE_S
        raise Unavailable("the Docker Engine does not respond") from error
