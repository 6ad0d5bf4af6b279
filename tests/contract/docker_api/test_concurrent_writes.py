"""Clients such as Terraform create many services of one project at the same time."""

from __future__ import annotations

import asyncio
import socket

from tests.contract.client.rig import cluster
from tests.contract.docker_api.http_calls import call_api
from tests.contract.docker_api.in_process_server import serving
from tests.support.fakes.recording_engine import EngineDouble


async def test_concurrent_creates_all_succeed(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """There are more of them than a write has attempts after conflicts."""
    template = {"ContainerSpec": {"Image": "web:1"}}
    specs = [{"Name": f"web{number}", "TaskTemplate": template} for number in range(14)]
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        responses = await asyncio.gather(
            *(call_api(path, "POST", "/services/create", spec) for spec in specs)
        )
    assert [status for status, _ in responses] == [201] * len(specs)
