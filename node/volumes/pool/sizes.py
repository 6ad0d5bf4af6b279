"""Measures the files of a volume, which Docker does not do for one in the pool."""

from __future__ import annotations

import contextlib

from dray.errors import FailedPrecondition
from dray.node.volumes.pool.blocking import run_helper

__all__ = ["measure_directory"]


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
