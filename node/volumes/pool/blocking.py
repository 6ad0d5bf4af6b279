"""Runs the pool's blocking calls and programs, and turns their failures into `DrayError`s."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import shutil
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, ResourceExhausted
from dray.machine.os_release import describe_remedy
from dray.node.transfer.channel import PIECE_BYTES_MAX
from dray.utils.priority import wrap_as_helper
from dray.utils.processes import Worker

FULL_HINT: Final = "delete files in its volumes, free space on its disk, or raise its --pool-size"
STALL_TIMEOUT_S: Final = 900.0  # `btrfs send` is silent while it compares millions of files


async def run_to_end[T](work: Awaitable[T]) -> T:
    """Delay a cancellation until short work has ended, so that the caller's locks cover it."""
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)
        raise


async def call[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a blocking function in a thread.

    Raises:
        DrayError: It failed with an `OSError`.
    """
    try:
        return await run_to_end(asyncio.to_thread(function, *args, **kwargs))
    except OSError as error:
        place = f" at {error.filename}" if error.filename else ""
        raise _to_error(f"the storage pool failed{place}: {error.strerror or error}") from error


def find_program(name: str) -> str:
    """Return the path of a program of btrfs-progs. Blocks.

    Raises:
        FailedPrecondition: It is not installed.
    """
    if path := shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin"):
        return path
    raise FailedPrecondition(
        f"replicated volumes need the program {name}, which this node lacks",
        hint=describe_remedy(name),
    )


async def limit_stall[T](step: Awaitable[T], program: str) -> T:
    """Wait for a program to read, write or exit.

    Raises:
        DeadlineExceeded: It hangs, as on a dying disk.
    """
    try:
        async with asyncio.timeout(STALL_TIMEOUT_S):
            return await step
    except TimeoutError:
        raise DeadlineExceeded(
            f"{program} has made no progress for {STALL_TIMEOUT_S:g} s",
            hint="check the node's disk",
        ) from None


@contextlib.asynccontextmanager
async def run_helper(name: str, *arguments: str, is_bulk: bool = False) -> AsyncIterator[Worker]:
    """Run a program, and wait for it when the block ends; if the block fails it is killed.

    With `is_bulk` it yields to containers; see `wrap_as_helper`.

    Raises:
        DrayError: The program failed.
    """
    path = await call(find_program, name)
    argv = await call(wrap_as_helper, (path, *arguments), is_bulk=is_bulk)
    try:
        worker = await Worker.start(
            argv,
            env={"LC_ALL": "C"},
            start_new_session=True,
            line_bytes_max=PIECE_BYTES_MAX,
            pipesize=PIECE_BYTES_MAX,
        )
    except OSError as error:
        raise FailedPrecondition(f"cannot start {name}: {error.strerror}") from error
    async with worker:
        yield worker
        result = await limit_stall(worker.finish(), name)
    lines = result.errors.splitlines()
    if result.status:
        causes = [line.removeprefix("ERROR: ") for line in lines if line.startswith("ERROR: ")]
        cause = "; ".join(causes or lines[-1:]) or f"exit status {result.status}"
        command = f"{name} {arguments[0]}" if name == "btrfs" else name
        raise _to_error(f"{command} failed: {cause}")


def _to_error(message: str) -> DrayError:
    if os.strerror(errno.ENOSPC) in message:
        return ResourceExhausted(message, hint=FULL_HINT)
    return FailedPrecondition(message)


async def measure_held(
    root: Path, groups: Sequence[Sequence[Path]], others: Sequence[Path]
) -> list[int]:
    """Return the bytes that each group of a pool's subvolumes refers to and `others` do not.

    Raises:
        FailedPrecondition: They cannot be read, or one of `others` was removed meanwhile.
    """
    if not groups:
        return []
    arguments = ("-P", "-m", "dray.node.volumes.pool.extents")
    async with run_helper(sys.executable, *arguments, is_bulk=True) as process:
        process.stdin.write(json.dumps([root, groups, others], default=str).encode())
        process.stdin.close()
        output = await process.stdout.read()
    return list(map(int, json.loads(output)))


async def measure_directory(directory: str) -> int:
    """Return the disk space that a directory's files take.

    Raises:
        FailedPrecondition: It cannot be read.
    """
    size = b""
    with contextlib.suppress(FailedPrecondition):  # files vanish while a container runs
        async with run_helper("du", "-s", "-B1", "--", directory, is_bulk=True) as process:
            size = (await process.stdout.read()).partition(b"\t")[0]
    if not size.isdigit():
        raise FailedPrecondition(f"cannot measure the files in {directory}")
    return int(size)
