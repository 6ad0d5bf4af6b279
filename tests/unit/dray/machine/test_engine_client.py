"""Calls through the `docker` SDK can be cancelled, close their sockets, and fail as DrayErrors."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, PeerMisbehaved, Unavailable
from dray.host.live_restore import fetch_docker_info
from dray.machine import engine_client
from dray.machine.engine_client import EngineClient, dial_unix_socket
from tests.support.fakes.scripted_engine import Response, ScriptedEngine


def engine_responding(response: Response, api_version: str = "1.48") -> ScriptedEngine:
    """Return an engine with one response to every request."""
    return ScriptedEngine(lambda *_: response, api_version)


@pytest.mark.parametrize("api_version", ["1.41", "1.60"])
async def test_the_engines_api_version_is_used(api_version: str) -> None:
    """Old engines refuse newer versions, and new engines refuse old ones."""
    engine = engine_responding(Response({"ID": "e"}), api_version)
    assert await EngineClient(engine.dial).call(lambda api: api.info()) == {"ID": "e"}
    assert engine.api_versions == {api_version}
    assert engine.open_connections == 0


@pytest.mark.parametrize(
    ("response", "error", "message"),
    [
        (Response({"message": "no such thing"}, 404), FailedPrecondition, "request: no such thing"),
        (Response({"message": "shutting down"}, 503), Unavailable, "failed: shutting down"),
        (Response(b"<html>"), PeerMisbehaved, "not JSON"),
        (Response("x" * 2_000), PeerMisbehaved, "larger than"),
    ],
    ids=["refused", "failed", "not JSON", "too large"],
)
async def test_engine_error_responses_are_raised_as_dray_errors(
    monkeypatch: pytest.MonkeyPatch, response: Response, error: type[DrayError], message: str
) -> None:
    """No exception of the SDK reaches the user as a traceback."""
    monkeypatch.setattr(engine_client, "MAX_RESPONSE_BYTES", 1_000)
    engine = engine_responding(response)
    with pytest.raises(error, match=message):
        await EngineClient(engine.dial).call(lambda api: api.info())
    assert engine.open_connections == 0


async def test_a_missing_socket_raises_unavailable_with_its_path_and_hint(tmp_path: Path) -> None:
    """The error has the path and the caller's hint."""
    client = EngineClient(lambda: dial_unix_socket(str(tmp_path / "none"), "start it"))
    with pytest.raises(Unavailable, match="/none: No such file") as raised:
        await client.call(lambda api: api.info())
    assert raised.value.hint == "start it"


async def test_a_silent_engine_times_out() -> None:
    """The connection is closed too."""
    client_end, server_end = socket.socketpair()
    with server_end, pytest.raises(DeadlineExceeded, match=r"within 0\.01 s"):
        await EngineClient(lambda: client_end, 0.01).call(lambda api: api.info())
    assert client_end.fileno() == -1


async def test_cancelling_a_pending_call_closes_its_socket() -> None:
    """Otherwise Ctrl-C would wait for the call's thread, and so for the engine."""
    client_end, server_end = socket.socketpair()
    with server_end:
        server_end.setblocking(False)
        call = asyncio.create_task(EngineClient(lambda: client_end).call(lambda api: api.info()))
        assert await asyncio.get_running_loop().sock_recv(server_end, 4) == b"GET "
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
    assert client_end.fileno() == -1


async def test_an_endless_stream_is_read_lazily_and_closing_it_closes_the_connection() -> None:
    """An endless archive shows that none is held in memory; closing it closes the connection."""
    engine = engine_responding(Response(itertools.repeat(b"layer")))
    archive = EngineClient(engine.dial).stream(lambda api: api.get_image("web"))
    async with contextlib.aclosing(archive):
        assert await anext(archive) == b"layer"
    assert engine.open_connections == 0


async def test_a_truncated_stream_is_an_error() -> None:
    """Half of an image must not pass for all of it."""

    def chunks() -> Iterator[bytes]:
        yield b"layer"
        raise ConnectionResetError

    engine = engine_responding(Response(chunks()))
    archive = EngineClient(engine.dial).stream(lambda api: api.get_image("web"))
    assert await anext(archive) == b"layer"
    with pytest.raises(Unavailable, match="connection to the Docker Engine failed"):
        await anext(archive)
    assert engine.open_connections == 0


@pytest.mark.parametrize("config", ['{"auths": {"registry.example": {"auth": ""}}}', "null", "{"])
async def test_a_malformed_docker_config_does_not_break_engine_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: str
) -> None:
    """The SDK's own constructor raises for an entry that the docker command accepts."""
    await asyncio.to_thread((tmp_path / "config.json").write_text, config)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    engine = engine_responding(Response({"ID": "e"}))
    assert await EngineClient(engine.dial).call(lambda api: api.info()) == {"ID": "e"}


async def test_fetch_docker_info_refuses_an_engine_with_too_old_an_api(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The SDK supports older engines than the node daemon does."""
    response = Response({"ID": "e"})
    monkeypatch.setattr(engine_client, "dial_unix_socket", engine_responding(response).dial)
    assert await fetch_docker_info("unix:///engine.sock") == {"ID": "e"}
    monkeypatch.setattr(engine_client, "dial_unix_socket", engine_responding(response, "1.30").dial)
    with pytest.raises(FailedPrecondition, match=r"supports API 1\.30"):
        await fetch_docker_info("unix:///engine.sock")
