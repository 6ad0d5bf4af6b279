"""A search reads a log's files, and asks the Docker Engine only if they do not have all of it."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from dray.daemon.log_search import LinePattern
from dray.errors import FailedPrecondition
from dray.node.runtime.docker import log_files
from dray.node.runtime.interface import LogQuery
from tests.unit.node.runtime.log_streams import NS, Engine, frames, records

SEVENS = LinePattern("7$").find_lines


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    """Return an engine whose files have many blocks."""
    monkeypatch.setattr(log_files, "BLOCK_BYTES", 300)
    return Engine(tmp_path)


async def test_matches_and_the_last_line_are_read_within_any_times(engine: Engine) -> None:
    """Across rotated files, and while the engine writes a record."""
    await engine.write(records(*range(50, 100)), records(*range(1, 50)))
    assert await engine.numbers(b"", find_lines=SEVENS) == [*range(7, 100, 10), 99]
    await engine.write(records(*range(50, 100)) + b'{"log":"107')
    for since in range(0, 100, 7):
        times = {"since_unix_ns": NS + since, "until_unix_ns": NS + since + 30}
        found = await engine.numbers(b"", find_lines=SEVENS, **times)
        expected = [number for number in range(7, 100, 10) if since < number <= since + 30]
        assert [number for number in found if number != 99] == expected


async def test_a_search_for_the_last_matches_stops_when_it_has_them(engine: Engine) -> None:
    """Later lines, and lines that do not match, do not count."""
    await engine.write(records(*range(50, 100)), records(*range(1, 50)))
    query = {"find_lines": SEVENS, "last_lines": 3}
    assert await engine.numbers(b"", **query) == [77, 87, 97, 99]
    assert await engine.numbers(b"", **query, until_unix_ns=NS + 66) == [37, 47, 57]
    assert await engine.numbers(b"", **query, until_unix_ns=NS + 20) == [7, 17]


async def test_a_pattern_sees_the_text_of_a_line_and_not_its_record(engine: Engine) -> None:
    """Without JSON's escapes and field names, and without a terminal's carriage return."""
    engine.is_tty = True
    await engine.write(records(1, text='"é\r\n') + records(2, text='"é') + records(3, 4))
    lines = await engine.read(b"", find_lines=LinePattern('^"é$|stdout').find_lines)
    assert [line.unix_ns - NS for line in lines] == [1, 2, 4]


async def test_the_engine_is_asked_about_missing_compressed_and_damaged_files(
    engine: Engine,
) -> None:
    """And about new lines."""
    assert await engine.numbers(frames(7), find_lines=SEVENS) == [7]
    await engine.write(records(7) + b"\0" + records(17))
    lines = await engine.read(frames(7), find_lines=SEVENS)
    assert [line.follows_damage for line in lines] == [False, True]
    await engine.write(records(17))
    assert await engine.numbers(frames(17, 27), find_lines=SEVENS, follow=True) == [17, 27]
    await asyncio.to_thread(Path(f"{engine.path}.1.gz").touch)
    assert await engine.numbers(frames(7, 17), find_lines=SEVENS) == [7, 17]


def test_a_file_that_is_truncated_during_a_search_is_reported(tmp_path: Path) -> None:
    """Docker rotates a log of one file that way."""
    path = tmp_path / "log"
    path.write_bytes(records(7, 17))
    batches = log_files.search_records(str(path), LogQuery(find_lines=SEVENS), is_tty=False)
    assert next(batches) == []
    os.truncate(path, 0)
    with pytest.raises(FailedPrecondition, match="rotated"):
        next(batches)
