"""A child process that ignores SIGTERM is killed, also by a task that is being cancelled."""

import asyncio
import signal

from dray.utils.processes import stop_process


async def test_a_cancelled_task_kills_a_process_that_ignores_sigterm() -> None:
    """The supervisor stops programs this way; an etcd without quorum may not exit by itself."""
    process = await asyncio.create_subprocess_exec(
        "sh", "-c", "trap '' TERM; echo ready; exec sleep 60", stdout=asyncio.subprocess.PIPE
    )
    is_running = asyncio.Event()

    async def supervise() -> None:
        try:
            await process.stdout.readline()
            is_running.set()
            await process.wait()
        finally:
            await stop_process(process, 0.1)

    task = asyncio.create_task(supervise())
    await is_running.wait()
    task.cancel()
    await asyncio.wait({task})
    assert process.returncode == -signal.SIGKILL
