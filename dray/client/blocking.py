"""Runs the calls of an asyncio client in a background thread, and blocks on them."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate

from dray.client.client import Client


class LoopThread:
    """A thread that runs an event loop until it is closed."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="dray-client", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        self._loop.close()

    def wait[V](self, work: Coroutine[Any, Any, V]) -> V:
        """Run a coroutine there and return its result; a KeyboardInterrupt here cancels it."""
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    @property
    def is_running(self) -> bool:
        """Whether the thread was not closed yet."""
        return self._thread.is_alive()

    def close(self) -> None:
        """Stop the loop and join the thread. Idempotent."""
        if self.is_running:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()


class BlockingCore:
    """Base class of the blocking client: an asyncio client, and the thread that runs it."""

    client: Client
    thread: LoopThread

    def iterate[V](self, source: AsyncIterator[V]) -> Iterator[V]:
        """Wrap an async iterator in a blocking one; closing the wrapper closes the source."""
        try:
            while True:
                try:
                    yield self.thread.wait(_await_next_item(source))
                except StopAsyncIteration:
                    return
        finally:
            close = getattr(source, "aclose", None)
            if close is not None and self.thread.is_running:
                self.thread.wait(close())


async def _await_next_item[V](source: AsyncIterator[V]) -> V:
    return await anext(source)


def wrap_call[**P, V](
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, V]],
) -> Callable[Concatenate[BlockingCore, P], V]:
    """Return the synchronous form of a call."""

    def wait(self: BlockingCore, /, *args: P.args, **kwargs: P.kwargs) -> V:
        return self.thread.wait(method(self.client, *args, **kwargs))

    functools.update_wrapper(wait, method)
    return wait


def wrap_stream[**P, V](
    method: Callable[Concatenate[Client, P], AsyncIterator[V]],
) -> Callable[Concatenate[BlockingCore, P], Iterator[V]]:
    """Return the synchronous form of a stream: an iterator; closing it ends the stream."""

    def iterate(self: BlockingCore, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[V]:
        return self.iterate(method(self.client, *args, **kwargs))

    functools.update_wrapper(iterate, method)
    return iterate
