"""Listeners get all events within bounds, also when the connection breaks."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator

import pytest

from dray.errors import Unavailable
from dray.node.runtime.docker.core.inspect_cache import InspectCache
from dray.node.runtime.docker.events import RECONNECT_BACKOFF, EventHub
from dray.node.runtime.docker.http import CHUNK_BYTES_MAX, EngineStream
from dray.node.runtime.interface import RuntimeEvent, RuntimeEventKind
from dray.node.runtime.listener import BACKLOG_EVENTS_MAX, EventListener
from tests.unit.node.runtime.log_streams import stream_from

DIED = RuntimeEventKind.DIED


def event(container_id: str = "a", kind: RuntimeEventKind = DIED) -> RuntimeEvent:
    """Return an event about a container."""
    return RuntimeEvent(kind, container_id, None, 1.0)


def line(container_id: str, action: str = "die") -> bytes:
    """Return an event as the engine sends it."""
    actor = {"ID": container_id, "Attributes": {}}
    told = {"Type": "container", "Action": action, "Actor": actor, "timeNano": 10**9}
    return json.dumps(told).encode() + b"\n"


class Engine:
    """Streams of events that a test feeds and breaks."""

    def __init__(self) -> None:
        self.is_away = False
        self.opened = 0
        self.closed = 0
        self.pauses_s: list[float] = []
        self.reader = asyncio.StreamReader()
        self.hub = EventHub(self.connect, self.sleep, InspectCache())

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[EngineStream]:
        """Open a stream."""
        if self.is_away:
            raise Unavailable("away")
        self.opened += 1
        self.reader = asyncio.StreamReader(limit=CHUNK_BYTES_MAX)
        try:
            yield stream_from(self.reader)
        finally:
            self.closed += 1

    async def sleep(self, pause_s: float) -> None:
        """Note a pause, and come back after the eighth."""
        self.pauses_s.append(pause_s)
        self.is_away = self.is_away and len(self.pauses_s) < 8
        await asyncio.sleep(0)


async def test_a_listener_gets_its_containers_events_and_global_ones() -> None:
    """Events of other containers are left out; those without a container are for everybody."""
    own, every = EventListener("a"), EventListener("")
    for listener in (own, every):
        for container_id in ("a", "b", ""):
            listener.put(event(container_id))
        listener.close()
    assert [e.container_id async for e in own] == ["a", ""]
    assert [e.container_id async for e in every] == ["a", "b", ""]


async def test_a_full_listener_backlog_is_replaced_by_one_reconnected_event() -> None:
    """A full backlog is given up for one RECONNECTED; what comes after it is kept."""
    listener = EventListener("")
    for _ in range(BACKLOG_EVENTS_MAX + 1):
        listener.put(event("old"))
    listener.put(event("new"))
    listener.close()
    found = [(e.kind, e.container_id) async for e in listener]
    assert found == [(RuntimeEventKind.RECONNECTED, ""), (DIED, "new")]


async def test_listeners_share_one_stream_that_closes_with_the_last() -> None:
    """The stream is open exactly while somebody listens."""
    engine = Engine()
    async with engine.hub.listen("a") as first:
        async with engine.hub.listen() as second:
            engine.reader.feed_data(line("b") + line("x", "attach") + line("a"))
            assert await first.next() == event("a")
            assert await second.next() == event("b")
        assert (engine.opened, engine.closed) == (1, 0)
    assert (engine.opened, engine.closed) == (1, 1)
    async with engine.hub.listen() as third:
        engine.reader.feed_data(line("c"))
        assert await third.next() == event("c")
    assert (engine.opened, engine.closed) == (2, 2)


async def test_a_lost_stream_is_opened_again_with_growing_pauses() -> None:
    """After an absence every listener gets RECONNECTED, then events as before."""
    engine = Engine()
    async with engine.hub.listen() as listener:
        engine.is_away = True
        engine.reader.feed_eof()
        found = await listener.next()
        assert found is not None
        assert found.kind is RuntimeEventKind.RECONNECTED
        assert engine.pauses_s[0] == RECONNECT_BACKOFF.first_s
        assert engine.pauses_s == sorted(engine.pauses_s)
        assert engine.pauses_s[-1] == RECONNECT_BACKOFF.max_s
        engine.reader.feed_data(line("a"))
        assert await listener.next() == event("a")
    assert engine.opened == engine.closed == 2


async def test_subscribing_to_an_unreachable_engine_fails() -> None:
    """The first listener is told so, and nothing stays behind."""
    engine = Engine()
    engine.is_away = True
    with pytest.raises(Unavailable):
        async with engine.hub.listen():
            pytest.fail("listened to nobody")
    engine.is_away = False
    async with engine.hub.listen() as listener:
        engine.reader.feed_data(line("a"))
        assert await listener.next() == event("a")


@pytest.mark.parametrize("data", [b"nonsense", b"[]", b'{"Type": "container", "Action": "die"}'])
async def test_a_malformed_event_reopens_the_stream(data: bytes) -> None:
    """It ends the stream, which is opened again."""
    engine = Engine()
    async with engine.hub.listen() as listener:
        engine.reader.feed_data(data + b"\n")
        found = await listener.next()
        assert found is not None
        assert found.kind is RuntimeEventKind.RECONNECTED


async def test_a_reader_exception_reaches_the_listeners(monkeypatch) -> None:
    """An event that breaks the reader is not swallowed: who listens gets the error."""
    engine = Engine()
    async with engine.hub.listen() as listener:
        monkeypatch.setattr("dray.node.runtime.docker.events.event_from_json", lambda _: 1 / 0)
        engine.reader.feed_data(line("a"))
        with pytest.raises(ZeroDivisionError):
            await listener.next()


async def test_close_ends_all_listeners() -> None:
    """After `close` nobody waits any more, and the stream is closed."""
    engine = Engine()
    async with engine.hub.listen() as first, engine.hub.listen() as second:
        await engine.hub.close()
        assert await first.next() is None
        assert await second.next() is None
    assert engine.opened == engine.closed == 1


@pytest.mark.parametrize("told", ["before", "after", "never"])
async def test_an_oom_kill_is_detected_before_or_after_the_die_event(told: str) -> None:
    """The event decides where the engine's record was made too early."""
    engine = Engine()
    async with engine.hub.listen() as listener:
        if told == "before":
            engine.reader.feed_data(line("a", "oom"))
            await listener.next()
        asking = asyncio.create_task(engine.hub.was_oom_killed("a"))
        engine.reader.feed_data(line("a") + line("b", "oom"))
        if told == "after":
            engine.reader.feed_data(line("a", "oom"))
        assert await asking is (told != "never")
