"""Runs the docker CLI against the Docker API."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.deadlines import HANG_TIMEOUT_S


@asynccontextmanager
async def docker(path: str, folder: Path, *words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run the docker command against a socket; it ends with the block."""
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "DOCKER_HOST": f"unix://{path}"}
    process = await asyncio.create_subprocess_exec(
        "docker", *words, env=environment, stdout=-1, stderr=-1
    )
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def run_docker(path: str, folder: Path, *words: str) -> tuple[int | None, str, str]:
    """Return a command's exit status and both outputs."""
    async with docker(path, folder, *words) as process:
        out, err = await process.communicate()
        return process.returncode, out.decode(), err.decode()
