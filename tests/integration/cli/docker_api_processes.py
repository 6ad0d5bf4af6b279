"""Runs schedulers and `dray docker-api` as processes."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from dray.client import Client
from tests.lab.etcd import EtcdCluster
from tests.support.builders import an_info
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.node import SimNode, running_nodes
from tests.support.fakes.recording_engine import EngineDouble
from tests.support.servers.scheduler import Schedulers, init_cluster

DRAY = (sys.executable, "-m", "dray.cli")
COMPOSE = """
version: "3.8"  # Docker 20.10 takes no stack without
services:
  web:
    image: web:1
    ports: ["8080:80"]
    secrets: [pw]
    deploy: {replicas: 3, labels: {traefik.enable: "true"}}
  agent:
    image: agent:1
    deploy: {mode: global}
secrets: {pw: {file: ./pw}}
"""


@pytest.fixture
def schedulers(tmp_path: Path) -> Iterator[Schedulers]:
    """Run one scheduler over an etcd of its own, beside a Compose file."""
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "pw").write_text("hush")
    with ExitStack() as stack:
        etcd = stack.enter_context(EtcdCluster(1, tmp_path))
        init_cluster(etcd)
        found = stack.enter_context(Schedulers(etcd, tmp_path, 1))
        found.leader(HANG_TIMEOUT_S)
        yield found


@dataclass
class Served:
    """A cluster of three nodes whose Docker API is served.

    Attributes:
        folder: Where its socket and a Compose file are.
        environment: With which programs find it.
        client: A client of the cluster.
        nodes: Its nodes.
    """

    folder: Path
    environment: dict[str, str]
    client: Client
    nodes: list[SimNode]

    async def run(self, *words: str) -> str:
        """Return what a command prints; it must succeed."""
        code, text = await self.told(*words)
        assert code == 0, text
        return text

    async def told(self, *words: str) -> tuple[int | None, str]:
        """Return a command's exit status and output."""
        process = await asyncio.create_subprocess_exec(
            *words,
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        try:
            async with asyncio.timeout(HANG_TIMEOUT_S):
                out, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        return process.returncode, out.decode()


@asynccontextmanager
async def served(schedulers: Schedulers, folder: Path) -> AsyncIterator[Served]:
    """Serve the Docker API of three simulated nodes, as the command does."""
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "DRAY_HOST": str(schedulers.addresses[0]),
        "DOCKER_HOST": f"unix://{folder}/docker.sock",
    }
    words = ("docker-api", "--socket", "docker.sock", "--docker-host", f"unix://{folder}/engine")
    async with (
        running_nodes([an_info(number) for number in (1, 2, 3)], schedulers.addresses) as nodes,
        EngineDouble(folder / "engine").serving(),
        Client(schedulers.addresses) as client,
    ):
        process = await asyncio.create_subprocess_exec(
            *DRAY, *words, cwd=folder, env=environment, stdout=subprocess.PIPE
        )
        try:
            assert process.stdout is not None
            async with asyncio.timeout(HANG_TIMEOUT_S):
                assert b"docker.sock" in await process.stdout.readline()
            yield Served(folder, environment, client, nodes)
        finally:
            process.terminate()
            assert await process.wait() == 0
        assert not await asyncio.to_thread((folder / "docker.sock").exists)
