"""Supervises a daemon's asyncio loops: restarts them after failures, stops them on a signal.

A daemon consists of a few named loops. Each starts from fresh state, so that a bug restarts one
loop and not the daemon:

- a *bug* (`InternalError`, a failed assertion, any exception other than `DrayError`) is logged with
  its traceback, and the loop restarts after a backoff;
- an uncaught *retryable* `DrayError` is logged as a warning, and the loop restarts after a backoff;
- any other `DrayError` stops the daemon: an operator has to act, and the message says how.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import random
import signal
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Final

from dray.clock import Clock
from dray.daemon.log import Logger, bind_log_fields
from dray.errors import DrayError, InternalError, Unavailable
from dray.utils.backoff import Backoff
from dray.utils.timeouts import cancel_and_wait

LOOPS_MAX: Final = 64  # per daemon; loops are few and named, not one per object
RESTART_BACKOFF: Final = Backoff(first_s=0.2, max_s=30.0)
BACKOFF_RESET_AFTER_S: Final = 60.0  # a loop that ran this long resets its backoff
SHUTDOWN_GRACE_PERIOD_S: Final = 30.0  # from the signal until a graceful shutdown is abandoned


class _RunResult(enum.Enum):
    """How one run of a loop ended."""

    DONE = 1
    FAILED = 2


@dataclass(frozen=True, slots=True)
class LoopStatus:
    """The status of one loop, for the health service and the metrics.

    Attributes:
        is_running: Whether it runs now; False in its backoff and after its end.
        restart_count: How often it was started again since the daemon began.
        last_error: Why it last failed; empty: it never did.
    """

    name: str
    is_running: bool = False
    restart_count: int = 0
    last_error: str = ""


@dataclass(slots=True)
class _SupervisedLoop:
    name: str
    run: Callable[[], Awaitable[None]]
    status: LoopStatus
    consecutive_failures: int = 0


class LoopSupervisor:
    """Runs a daemon's loops until they finish, one fails fatally, or it is cancelled."""

    def __init__(
        self,
        *,
        clock: Clock,
        rng: random.Random,
        log: Logger,
        backoff: Backoff = RESTART_BACKOFF,
    ) -> None:
        """Make a supervisor without loops.

        Args:
            clock: Measures how long loops ran, and waits.
            log: Gets a line for every start again and every end.
            backoff: How long to wait before a failed loop is started again.
        """
        self._clock = clock
        self._rng = rng
        self._log = log
        self._backoff = backoff
        self._loops_by_name: dict[str, _SupervisedLoop] = {}
        self._is_started = False

    def add(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        """Add a loop before `run`.

        Args:
            name: Its name, once per daemon: the `component` of its log lines.
            run: Called for every start. It builds its state again and returns when it is done.
        """
        assert not self._is_started, f"loop {name} comes too late"
        assert name not in self._loops_by_name, f"two loops are called {name}"
        assert len(self._loops_by_name) < LOOPS_MAX, f"more than {LOOPS_MAX} loops"
        self._loops_by_name[name] = _SupervisedLoop(name, run, LoopStatus(name))

    def statuses(self) -> tuple[LoopStatus, ...]:
        """Return the status of each loop, in the order they were added."""
        return tuple(loop.status for loop in self._loops_by_name.values())

    async def run(self) -> None:
        """Run all loops; return when all are done. Cancelling it cancels them and waits for them.

        Raises:
            DrayError: One that ended a loop permanently. The others were cancelled first. Of
                several the first.
        """
        self._is_started = True
        try:
            async with asyncio.TaskGroup() as group:
                for loop in self._loops_by_name.values():
                    group.create_task(self._keep_running(loop), name=loop.name)
        except BaseExceptionGroup as errors:
            raise _first_leaf_exception(errors) from None

    async def _keep_running(self, loop: _SupervisedLoop) -> None:
        with bind_log_fields(component=loop.name):
            while await self._run_once(loop) is _RunResult.FAILED:
                delay_s = self._backoff.delay_s(loop.consecutive_failures, self._rng)
                await self._clock.sleep(delay_s)
                loop.status = LoopStatus(
                    loop.name, False, loop.status.restart_count + 1, loop.status.last_error
                )

    async def _run_once(self, loop: _SupervisedLoop) -> _RunResult:
        """Run a loop from its start to its end; the one place that catches every exception."""
        start_s = self._clock.monotonic_s()
        loop.status = LoopStatus(
            loop.name, True, loop.status.restart_count, last_error=loop.status.last_error
        )
        last_error = loop.status.last_error
        try:
            with convert_foreign_cancellation():
                await loop.run()
        except Exception as error:  # broad on purpose: nowhere else in a daemon
            last_error = str(error) or type(error).__name__
            if self._clock.monotonic_s() - start_s >= BACKOFF_RESET_AFTER_S:
                loop.consecutive_failures = 0
            loop.consecutive_failures += 1
            self._log_loop_failure(loop, error)
            if _is_fatal(error):
                raise
            return _RunResult.FAILED
        else:
            self._log.info("loop done")
            return _RunResult.DONE
        finally:
            loop.status = LoopStatus(loop.name, False, loop.status.restart_count, last_error)

    def _log_loop_failure(self, loop: _SupervisedLoop, error: Exception) -> None:
        fields = {"error": str(error), "restarts": loop.status.restart_count}
        if isinstance(error, DrayError) and not isinstance(error, InternalError):
            write = self._log.error if _is_fatal(error) else self._log.warning
            write("loop failed", error_code=error.code.name, **fields)
        else:
            self._log.error("loop has a bug", exc_info=error, **fields)


def _is_fatal(error: Exception) -> bool:
    """Return whether an error is fatal, so that a restart cannot help."""
    is_bug = isinstance(error, InternalError) or not isinstance(error, DrayError)
    return not is_bug and not getattr(error, "retryable", False)


def _first_leaf_exception(errors: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the failure that came first; the others are of loops that it cancelled."""
    error: BaseException = errors
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


@contextlib.contextmanager
def convert_foreign_cancellation() -> Iterator[None]:
    """Turn the cancellation of an awaited call into an error, unless this task was cancelled.

    Closing a gRPC channel raises `CancelledError` in every caller. A task that ends with it looks
    as if it had been told to stop: no task group reports that, and nothing restarts it.

    Raises:
        Unavailable: The call was cancelled; retryable.
    """
    try:
        yield
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise Unavailable("the connection was closed during a call") from error


async def wait_for_first(*waits: Awaitable[Any]) -> dict[int, Any]:
    """Wait for the first awaitable to finish, then cancel and await the others.

    Returns:
        The results of those that were done by then, by position: at least one.

    Raises:
        Exception: What one of those raised.
    """
    tasks = [asyncio.ensure_future(awaitable) for awaitable in waits]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return {index: task.result() for index, task in enumerate(tasks) if task in done}
    finally:
        await cancel_and_wait(*tasks)


async def run_until_signal(
    main: Coroutine[Any, Any, None],
    *,
    log: Logger,
    grace_s: float | Callable[[], float] = SHUTDOWN_GRACE_PERIOD_S,
    signals: tuple[signal.Signals, ...] = (signal.SIGTERM, signal.SIGINT),
) -> signal.Signals | None:
    """Run a daemon until it ends by itself or is told to stop.

    The first signal cancels `main`, which then shuts down gracefully. A second signal, or the end
    of the grace period, stops the wait.

    Args:
        grace_s: Timeout of the graceful shutdown, from the signal; a callable is called again when
            its last value expires.

    Returns:
        The signal that ended it, or None when it ended by itself.

    Raises:
        InternalError: It did not end within the grace period; the process should exit now.
        Exception: Whatever `main` raised, also while it stopped.
    """
    received: asyncio.Queue[signal.Signals] = asyncio.Queue(maxsize=2)
    task = asyncio.create_task(main, name="main")
    with _queue_signals(signals, received):
        next_signal = asyncio.create_task(received.get(), name="signals")
        try:
            await asyncio.wait({task, next_signal}, return_when=asyncio.FIRST_COMPLETED)
            if not next_signal.done():
                await task
                return None
            stop = next_signal.result()
            log.info("stopping on a signal", signal=stop.name)
            task.cancel()
            next_signal = asyncio.create_task(received.get(), name="signals")
            await _wait_for_exit_or_signal(
                task, next_signal, grace_s if callable(grace_s) else lambda: grace_s
            )
            if not task.done():
                raise InternalError("did not stop cleanly", hint="the process exits anyway")
            with contextlib.suppress(asyncio.CancelledError):
                await task
            return stop
        finally:
            next_signal.cancel()
            task.cancel()


async def _wait_for_exit_or_signal(
    task: asyncio.Task[None],
    next_signal: asyncio.Task[signal.Signals],
    grace_s: Callable[[], float],
) -> None:
    """Return when one of the two is done, or the grace, which may grow meanwhile, is over."""
    loop = asyncio.get_running_loop()
    began_at_s = loop.time()
    while (left_s := began_at_s + grace_s() - loop.time()) > 0:
        done, _ = await asyncio.wait(
            {task, next_signal}, timeout=left_s, return_when=asyncio.FIRST_COMPLETED
        )
        if done:
            return


@contextlib.contextmanager
def _queue_signals(
    signals: tuple[signal.Signals, ...], received: asyncio.Queue[signal.Signals]
) -> Iterator[None]:
    """Put the signals into the queue while the block runs."""
    loop = asyncio.get_running_loop()

    def enqueue(number: signal.Signals) -> None:
        with contextlib.suppress(asyncio.QueueFull):  # enough signals are already waiting
            received.put_nowait(number)

    for number in signals:
        loop.add_signal_handler(number, functools.partial(enqueue, number))
    try:
        yield
    finally:
        for number in signals:
            loop.remove_signal_handler(number)
