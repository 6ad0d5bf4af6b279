"""Child processes are run within their limits, and none is left behind."""

from __future__ import annotations

import asyncio
import signal

import pytest

from dray.utils.processes import Worker, run_process, start_process, stop_process
from dray.utils.programs import (
    ERROR_BYTES_MAX,
    PIPE,
    OutputTooLarge,
    ProgramResult,
    run_program,
    start_program,
    stop_program,
)

RUNNERS = {
    "async": run_process,
    "blocking": lambda argv, **options: asyncio.to_thread(run_program, argv, **options),
    "limited": lambda argv, **options: RUNNERS["blocking"](argv, output_bytes_max=2**20, **options),
}
STOPS = [
    ("", 30, -signal.SIGTERM),
    ("trap '' TERM;", 0.05, -signal.SIGKILL),
    ("", 0, -signal.SIGKILL),
]


@pytest.mark.parametrize("form", RUNNERS)
@pytest.mark.parametrize("stdin", [None, b"", b"x" * 2**20], ids=["none", "empty", "large"])
async def test_a_result_has_status_and_output(form, stdin) -> None:
    """The input always ends."""
    result = await RUNNERS[form](("sh", "-c", "cat; echo e >&2; exit 3"), timeout_s=30, stdin=stdin)
    assert result == ProgramResult(3, stdin or b"", "e\n")


@pytest.mark.parametrize("form", RUNNERS)
async def test_a_timeout_raises_timeout_error_and_a_missing_program_file_not_found(form) -> None:
    """A program that times out is killed."""
    with pytest.raises(TimeoutError):
        await RUNNERS[form](("sleep", "600"), timeout_s=0.05)
    with pytest.raises(FileNotFoundError):
        await RUNNERS[form](("/nonexistent",), timeout_s=30)


def test_run_program_raises_on_too_much_output_and_on_failure_with_check() -> None:
    """Endless output does not last until the timeout."""
    with pytest.raises(OutputTooLarge):
        run_program(("yes",), timeout_s=600, output_bytes_max=10)
    with pytest.raises(ChildProcessError, match="status 1"):
        run_program(("false",), timeout_s=30, check=True)


@pytest.mark.parametrize("turns", [1, 2, 3, 50])
async def test_cancellation_stops_the_process(turns) -> None:
    """Also while it starts."""
    running = asyncio.create_task(run_process(("sleep", "600"), timeout_s=600))
    for _ in range(turns):
        await asyncio.sleep(0)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


@pytest.mark.parametrize(("trap", "grace_s", "status"), STOPS)
async def test_async_stop_process_kills_after_the_grace_period(trap, grace_s, status) -> None:
    """The caller learns whether that was needed."""
    process = await start_process(("sh", "-c", f"{trap} echo; exec sleep 600"), stdout=PIPE)
    await process.stdout.readline()
    assert await stop_process(process, grace_s) is (status == -signal.SIGTERM)
    assert process.returncode == status


@pytest.mark.parametrize(("trap", "grace_s", "status"), STOPS)
def test_blocking_stop_program_kills_after_the_grace_period(trap, grace_s, status) -> None:
    """The blocking form does the same."""
    with start_program(("sh", "-c", f"{trap} echo; exec sleep 600"), stdout=PIPE) as process:
        process.stdout.readline()
        assert stop_program(process, grace_s) is (status == -signal.SIGTERM)
        assert process.returncode == status


async def test_large_stderr_output_does_not_block_a_worker_and_is_truncated() -> None:
    """Only their end is kept."""
    async with await Worker.start(("sh", "-c", "seq 200000 >&2; cat")) as worker:
        worker.stdin.write(b"one\ntwo\n")
        assert await worker.stdout.readline() == b"one\n"
        result = await worker.finish(output_bytes_max=2)
    assert (result.status, result.output, len(result.errors)) == (0, b"tw", ERROR_BYTES_MAX)
    assert result.errors.endswith("200000\n")


async def test_a_worker_is_killed_with_its_group() -> None:
    """Neither unread output nor a child that holds the pipes delays that."""
    argv = ("sh", "-c", "yes & wait")
    async with await Worker.start(argv, kills_group=True, start_new_session=True) as worker:
        await worker.stdout.readline()
    assert worker.process.returncode == -signal.SIGKILL
