"""Lines that the Docker Engine does not send are read from the log's files, each once."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.errors import PeerMisbehaved
from dray.node.runtime.docker import log_files
from tests.unit.node.runtime.log_streams import NS, Engine, frame, frames, records

ERROR_FRAME = frame(3, b"Error grabbing logs: invalid character")


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    """Return an engine whose files have many blocks."""
    monkeypatch.setattr(log_files, "BLOCK_BYTES", 300)
    return Engine(tmp_path)


@pytest.mark.parametrize("ending", [b"", ERROR_FRAME])
@pytest.mark.parametrize("damage", [b"\0" * 50, b'{"l', b'{"log":"half', b'{"log":"x","stream"\n'])
async def test_lines_after_damage_are_read(engine: Engine, damage: bytes, ending: bytes) -> None:
    """Across rotated files, within the query's limits; the first of them is marked."""
    before = range(1, 20)
    await engine.write(records(*range(30, 40)), records(*before) + damage + records(*range(20, 30)))
    lines = await engine.read(frames(*before) + ending)
    assert [int(line.data) for line in lines] == list(range(1, 40))
    assert [line.data for line in lines if line.follows_damage] == [b"20"]
    assert await engine.numbers(frames(19) + ending, tail_lines=21) == list(range(19, 40))
    assert await engine.numbers(ending, tail_lines=20) == list(range(20, 40))
    assert await engine.numbers(ending, since_unix_ns=NS + 27, until_unix_ns=NS + 30) == [
        28,
        29,
        30,
    ]


@pytest.mark.parametrize("damage", [b"{", b'{"log":"half', b'{"log":"a\0\0b"}\n', b"\0" * 900])
async def test_lines_that_the_engine_skips_are_read(engine: Engine, damage: bytes) -> None:
    """It may find a later record after the damage, and then reaches the end."""
    await engine.write(records(*range(1, 9)) + damage + records(*range(9, 20)))
    lines = await engine.read(frames(*range(1, 9), 18, 19))
    assert [int(line.data) for line in lines] == list(range(1, 20))
    assert [line.data for line in lines if line.follows_damage] == [b"9"]


async def test_a_gap_in_compressed_log_files_is_marked_as_damage(engine: Engine) -> None:
    """If it stops within them, the gap is marked."""
    await engine.write(records(3, 4))
    await asyncio.to_thread(Path(f"{engine.path}.1.gz").touch)
    for response, marked in ((frames(1, 2, 3, 4), []), (frames(1), [b"3"])):
        lines = await engine.read(response)
        assert [line.data for line in lines if line.follows_damage] == marked


async def test_an_intact_log_returns_only_the_lines_that_the_engine_sent(engine: Engine) -> None:
    """Not even if stdout and stderr are out of order, or the engine is writing a record."""
    await engine.write(records(1, 2, 4, 3) + b'{"log":"5')
    assert await engine.numbers(frames(1, 2, 4, 3)) == [1, 2, 4, 3]
    assert await engine.numbers(frames(1, 2, 4, 3), follow=True) == [1, 2, 4, 3]
    assert await engine.numbers(frames(3), tail_lines=1) == [3]
    assert await engine.numbers(frames(1), until_unix_ns=NS + 1) == [1]
    for follow in (False, True):
        assert await engine.numbers(b"", tail_lines=0, follow=follow) == []
        assert await engine.numbers(frames(4), since_unix_ns=NS + 4, follow=follow) == []


async def test_following_reads_the_final_lines_that_the_engine_omits(engine: Engine) -> None:
    """Also the last part of a long line, which has the time of the first."""
    await engine.write(records(1) + records(2, text="long") + records(2, text="end"))
    for sent in (frames(1), frames(1) + frames(2, text="long")):
        lines = await engine.read(sent, follow=True)
        assert [line.data for line in lines] == [b"1", b"long", b"end"]
        assert not any(line.follows_damage for line in lines)


async def test_lines_of_a_terminal_lose_their_carriage_return(engine: Engine) -> None:
    """As those that the engine sends."""
    engine.is_tty = True
    await engine.write(b"\0" + records(1, text="{}\r\n"))
    assert [(line.data, line.partial) for line in await engine.read(b"")] == [(b"1", False)]


async def test_an_engine_error_is_raised_without_a_log_file_or_when_following(
    engine: Engine,
) -> None:
    """The file is out of reach, or new lines are awaited."""
    assert await engine.numbers(frames(1), follow=True) == [1]
    with pytest.raises(PeerMisbehaved):
        await engine.read(frames(1) + ERROR_FRAME)
    await engine.write(records(1) + b"\0" + records(2))
    with pytest.raises(PeerMisbehaved):
        await engine.read(frames(1) + ERROR_FRAME, follow=True)


async def test_a_container_that_is_being_removed_has_no_lines(engine: Engine) -> None:
    """An error would be reported as the loss of its node."""
    engine.status = 409
    assert await engine.read(b'{"message": "marked for removal"}', follow=True) == []


@pytest.mark.usefixtures("engine")
def test_the_start_of_a_page_is_found_near_its_end(tmp_path: Path) -> None:
    """So the engine need not send all earlier lines; also across rotated files."""
    path = tmp_path / "log"
    path.write_bytes(records(*range(100, 200)))
    path.with_suffix(".1").write_bytes(records(*range(1, 100)))
    for until in (199, 150, 105, 60):
        start = log_files.find_start(str(path), NS + until, 20) - NS
        assert until - 70 < start <= until - 20
    assert log_files.find_start(str(path), NS + 15, 20) == 0
    assert log_files.find_start(str(tmp_path / "gone"), NS, 20) == 0
