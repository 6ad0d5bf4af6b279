"""A port of a container is reached from within its network."""

from __future__ import annotations

import asyncio
import socket

import pytest

from dray.errors import FailedPrecondition
from dray.node.features.containers.feature import connect_to_container_port
from dray.node.runtime.interface import Container, ContainerState


async def test_port_forwarding_reaches_a_loopback_listener() -> None:
    """Also where the network cannot be entered: then by the container's address."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write((await reader.read(9)).upper())
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    container = Container(
        "f" * 64, "web", None, ContainerState.RUNNING, pid=0, ipv4_address="127.0.0.1"
    )
    async with server, connect_to_container_port(container, port) as (reader, writer):
        writer.write(b"word")
        assert await reader.read() == b"WORD"


async def test_forwarding_to_a_closed_port_names_the_port() -> None:
    """The message names the port and what is wrong."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # and does not listen
        port = taken.getsockname()[1]
        place = Container("f" * 64, "web", None, ContainerState.RUNNING, ipv4_address="127.0.0.1")
        with pytest.raises(FailedPrecondition, match=f"port {port} .*: Connection refused"):
            async with connect_to_container_port(place, port):
                pass
