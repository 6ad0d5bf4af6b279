"""Local calls are proxied to the engine byte for byte."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import stat
from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.docker_api.listening import listen_on_unix_socket
from dray.errors import FailedPrecondition
from tests.contract.docker_api.http_calls import DEADLINE_S, reply
from tests.contract.docker_api.in_process_server import serving
from tests.lab.ports import free_ports
from tests.support.fakes.recording_engine import EngineDouble

MIB = 1 << 20


async def exchange(path: str, *sent: bytes) -> bytes:
    """Send something, close our side, and return all that comes back."""
    reader, writer = await asyncio.open_unix_connection(path)
    async with asyncio.timeout(DEADLINE_S):
        for data in sent:
            writer.write(data)
            await writer.drain()
        writer.write_eof()
        found = await reader.read()
    writer.close()
    return found


async def test_an_engine_request_and_its_response_pass_through_byte_for_byte(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """Letter case, order and unknown headers stay; so does the answer."""
    head = (
        b"GET /v1.41/containers/json?size=1 HTTP/1.1\r\nhOsT: x\r\nX-Registry-Auth: "
        + b"a" * 100_000
        + b"\r\nX-Odd:   two  spaces \r\nConnection: close\r\n\r\n"
    )
    async with serving(listener, engine) as path:
        reader, writer = await asyncio.open_unix_connection(path)
        writer.write(head)
        through = await reader.read()
        writer.close()
        reader, writer = await asyncio.open_unix_connection(engine.path)
        writer.write(head)
        direct = await reader.read()
        writer.close()
    assert engine.heads == [head, head]
    assert through == direct


async def test_one_connection_serves_engine_and_cluster_requests(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """Docker's programs keep a connection for all their requests, also those sent ahead."""
    lines = [
        b"GET /containers/json HTTP/1.1\r\nHost: x\r\n\r\n",
        b"POST /containers/create HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc",
        b"GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n",
        b"POST /swarm/init HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
        b"GET /containers/json HTTP/1.1\r\nHost: x\r\n\r\n",
    ]
    async with serving(listener, engine) as path:
        for is_ahead in (False, True):
            reader, writer = await asyncio.open_unix_connection(path)
            if is_ahead:
                writer.write(b"".join(lines))
            found = []
            for line in lines:
                if not is_ahead:
                    writer.write(line)
                found.append(await reply(reader))
            writer.close()
            assert [status for status, _ in found] == [200, 404, 200, 501, 200]
            assert found[2][1] == b"OK"
            assert "dray init" in json.loads(found[3][1])["message"]
    assert engine.received["/containers/create"] == b"abcabc"


@pytest.mark.parametrize("headers", [b"Connection: Upgrade\r\nUpgrade: tcp\r\n", b""], ids=str)
async def test_a_hijacked_connection_goes_both_ways(
    listener: socket.socket, engine: EngineDouble, headers: bytes
) -> None:
    """`docker exec -i` writes while it reads, and the end of its input ends nothing else."""
    path = "/v1.41/exec/e1/start"
    head = b"POST %s HTTP/1.1\r\nHost: x\r\n%sContent-Length: 2\r\n\r\n{}" % (
        path.encode(),
        headers,
    )
    async with serving(listener, engine) as served:
        reader, writer = await asyncio.open_unix_connection(served)
        async with asyncio.timeout(DEADLINE_S):
            writer.write(head)
            first = await reader.readuntil(b"\r\n\r\n")
            writer.write(b"one")
            assert await reader.readexactly(3) == b"ONE"
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            writer.write_eof()
            assert await reader.read() == b"GET / HTTP/1.1\r\n\r\nBYE"
        writer.close()
    assert first.startswith(b"HTTP/1.1 101" if headers else b"HTTP/1.1 200")


async def test_large_request_bodies_are_not_buffered(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """While the engine does not read, the client cannot send more than a few pieces."""
    engine.reads.clear()
    head = b"POST /images/load HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    piece = b"%x\r\n%s\r\n" % (MIB, b"x" * MIB)
    sent = 0
    async with serving(listener, engine) as path:
        reader, writer = await asyncio.open_unix_connection(path)
        writer.write(head)
        with contextlib.suppress(TimeoutError):
            while sent < 64:
                async with asyncio.timeout(0.5):
                    writer.write(piece)
                    await writer.drain()
                sent += 1
        assert sent < 8
        engine.reads.set()
        async with asyncio.timeout(DEADLINE_S):
            writer.write(b"0\r\n\r\n")
            assert (await reply(reader))[0] == 404
        writer.close()
    assert len(engine.received["/images/load"]) == (sent + 1) * MIB


async def test_a_client_disconnect_closes_the_engines_event_stream(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """Ctrl-C ends `docker events` in the engine, too."""
    query = b'{"scope":["local"]}'
    async with serving(listener, engine) as path:
        reader, writer = await asyncio.open_unix_connection(path)
        writer.write(b"GET /events?filters=%s HTTP/1.1\r\nHost: x\r\n\r\n" % query)
        async with asyncio.timeout(DEADLINE_S):
            await reader.readuntil(b'"local"}')
            writer.close()
            while not engine.closed:
                await asyncio.sleep(0.01)


async def test_a_read_only_socket_refuses_posts_deletes_and_websocket_attach(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """Nor does it let anybody write to a container, which a GET could ask for."""
    async with serving(listener, engine, is_read_only=True) as path:
        for line, expected in {
            "GET /containers/json HTTP/1.1": 200,
            "POST /containers/create HTTP/1.1": 403,
            "DELETE /services/shop_web HTTP/1.1": 403,
            "GET /containers/c1/attach/ws HTTP/1.1\r\nUpgrade: websocket": 403,
        }.items():
            reader, writer = await asyncio.open_unix_connection(path)
            writer.write(f"{line}\r\nHost: x\r\n\r\n".encode())
            assert (await reply(reader))[0] == expected, line
            writer.close()
    assert len(engine.heads) == 1


async def test_a_read_only_socket_refuses_archive_and_export_however_the_path_is_encoded(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """However the path is spelled."""
    refused = (
        "/containers/c1/archive?path=/run/secrets/key",
        "/v1.41.0/containers/c1/%61rchive?path=/json",
        "/containers/c1%2Fexport",
        "/containers/c1/export#/json",
        "/containers/c1/json/../export",
        "//containers/c1/export",
        "http://x/containers/c1/export",
        "/images/../containers/c1/export/json",
        "/images/a/json/get",
        "/volumes/..",
        "/networks/..%2Fcontainers%2Fc1%2Fexport?scope=local",
        "/info#/../containers/c1/export",
        "/containers/c1/attach/ws?logs=1",
        "/containers/c1/top?a=1;ps%5Fargs=auxe",
    )
    allowed = (
        "/v1.24/containers/json?limit=0",
        "/containers/dray-shop-web-1.x_y/stats?stream=0",
        "/containers/c1/top?ps_args=aux",
        "/containers/library/web:1/json",
        "/images/registry.test:5000/a/b%40sha256:00/json",
    )
    async with serving(listener, engine, is_read_only=True) as path:
        for uri in (*refused, *allowed):
            response = await exchange(path, f"GET {uri} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            assert response.startswith(b"HTTP/1.1 403") is (uri in refused), uri
    assert tuple(head.split()[1].decode() for head in engine.heads) == allowed


async def test_a_read_only_socket_strips_the_request_body_before_forwarding(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """An engine that frames it differently would take it for another request."""
    head = b"GET /containers/json HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n"
    async with serving(listener, engine, is_read_only=True) as path:
        assert (await exchange(path, head, b"3\r\nGET\r\n0\r\n\r\n")).endswith(b"[]")
    assert engine.heads == [b"GET /containers/json HTTP/1.0\r\nhost: docker\r\n\r\n"]
    assert engine.received == {"/containers/json": b""}


async def test_a_refusal_reaches_a_client_that_still_sends(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """The `docker` command would report a broken pipe if the connection closed first."""

    def sent_late(path: str) -> bytes:
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(DEADLINE_S)
            client.connect(path)
            head = b"POST /services/create HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n"
            client.sendall(head)
            answer = b"".join(iter(lambda: client.recv(MIB), b""))
            client.sendall(b"x" * 100_000)
            return answer

    async with serving(listener, engine, is_read_only=True) as path:
        assert b"this socket is read-only" in await asyncio.to_thread(sent_late, path)


async def test_non_http_input_is_refused(listener: socket.socket, engine: EngineDouble) -> None:
    """A client that speaks TLS, or nonsense, gets an answer and the end."""
    async with serving(listener, engine) as path:
        assert (await exchange(path, b"\x16\x03\x01 hello\r\n\r\n")).startswith(b"HTTP/1.1 400 ")
        assert await exchange(path, b"GET / HT") == b""
    assert not engine.heads


async def test_without_an_engine_its_routes_return_503_but_ping_works(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """The rest is served: a laptop needs no engine to look at the cluster."""
    async with serving(listener, engine) as path:
        await asyncio.to_thread(engine.path.rename, tmp_path / "elsewhere")
        reader, writer = await asyncio.open_unix_connection(path)
        writer.write(b"GET /containers/json HTTP/1.1\r\nHost: x\r\n\r\n")
        status, body = await reply(reader)
        assert status == 503
        assert str(engine.path) in json.loads(body)["message"]
        writer.write(b"GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n")
        assert await reply(reader) == (200, b"OK")
        writer.close()


def test_the_socket_is_private_and_replaces_only_a_stale_one(tmp_path: Path) -> None:
    """One left over by a killed server is replaced, one in use is not, nor a file."""
    path = tmp_path / "docker.sock"
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(str(path))
    with listen_on_unix_socket(path) as listener:
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        assert listener.getsockname() == str(path)
        with pytest.raises(FailedPrecondition), listen_on_unix_socket(path):
            pass
        assert path.exists()
    assert not path.exists()
    path.write_text("mine")
    with pytest.raises(FailedPrecondition), listen_on_unix_socket(path):
        pass
    assert path.read_text() == "mine"


async def test_networks_and_info_are_served_while_the_cluster_is_unreachable(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """`docker compose` looks at networks before it starts anything; `/info` says what is wrong."""
    (port,) = free_ports(1)
    async with serving(listener, engine, [HostPort("127.0.0.1", port)]) as path:
        reader, writer = await asyncio.open_unix_connection(path)
        found = {}
        for name in ("networks", "info"):
            writer.write(f"GET /{name} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            status, body = await reply(reader)
            found[name] = status, json.loads(body)
        writer.close()
    assert [status for status, _ in found.values()] == [200, 200]
    assert [network["Name"] for network in found["networks"][1]] == ["bridge"]
    assert found["info"][1]["Containers"] == 2
    assert found["info"][1]["Swarm"]["LocalNodeState"] == "error"
