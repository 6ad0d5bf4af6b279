"""Keeps one connection for the steps of a deployment, which alternate with blocking work."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Self

from dray.cli.base.connection import Caller, open_client

if TYPE_CHECKING:
    from dray.client import Client


class Connection:
    """One client for several calls, since each new one costs two round trips.

    It connects on first use. Use it as a context manager.
    """

    def __init__(self, context: Caller) -> None:
        self._context = context
        self._runner = asyncio.Runner()
        self._stack = contextlib.AsyncExitStack()
        self._client: Client | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *failure: Any) -> None:
        with self._runner:  # `open_client` adds hints to the error
            self._runner.run(self._stack.__aexit__(*failure))

    def call[T](self, step: Callable[[Client], Awaitable[T]]) -> T:
        """Run a step, and return its result."""
        results: list[T] = []  # not the task's result: `Runner.run` takes the `repr` of that

        async def run() -> None:
            if self._client is None:
                self._client = await self._stack.enter_async_context(open_client(self._context))
            results.append(await step(self._client))

        self._runner.run(run())
        return results[0]

    def disconnect(self) -> None:
        """Close the client before a pause, which its login may not outlast."""
        self._client = None
        self._runner.run(self._stack.aclose())
