"""Time arguments that several commands share are parsed and validated."""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator

import pytest

from dray.cli.app import main
from dray.cli.base.times import parse_time
from dray.cli.parser.builder import build_parser

NOW_S = 1_700_000_000.0  # 2023-11-14T22:13:20Z


@pytest.fixture
def in_berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A machine one hour east of UTC, without a table of zones."""
    monkeypatch.setenv("TZ", "CET-1")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.usefixtures("in_berlin")
@pytest.mark.parametrize(
    ("text", "ago_s"),
    [
        ("1m30s", 90),
        ("0s", 0),
        ("0", NOW_S),
        ("200w", 120_960_000),
        ("1699999990", 10),
        ("1699999990.5", 9.5),
        ("2023-11-14T22:13:10Z", 10),
        ("2023-11-14T22:13:10.500000000Z", 9.5),
        ("2023-11-15T00:13:10+02:00", 10),
        ("2023-11-14T23:13:10", 10),
        ("2023-11-14 23:13", 20),
        ("2023-11-14", 83_600),
        ("23:13", 20),
        ("23:14", 86_360),
        ("2:30", 74_600),
        ("22:13:10Z", 10),
    ],
)
def test_times_parse_from_durations_unix_times_and_iso_8601(text: str, ago_s: float) -> None:
    """A duration is before now, a number is a Unix time, and all else ISO 8601."""
    assert parse_time(text, NOW_S) == NOW_S - ago_s


@pytest.mark.parametrize(
    "text",
    ["", "25:00", "-5m", "10 m", "1700000000000", "9" * 400, "²", "0001-01-01", "2023-13-01"],
)
def test_an_invalid_time_is_refused_with_the_accepted_formats(text: str) -> None:
    """The message names what is possible; milliseconds are not taken for seconds."""
    with pytest.raises(argparse.ArgumentTypeError, match=r"write 10m .* or a Unix time in seconds"):
        parse_time(text, NOW_S)


def test_logs_and_events_parse_and_validate_time_flags(capsys: pytest.CaptureFixture[str]) -> None:
    """Both say which flag is wrong."""
    for arguments in (["logs", "--until"], ["logs", "--since"], ["events", "--since"]):
        given, _ = build_parser().parse_known_args([*arguments, "1700000000"])
        assert (given.since or given.until) == NOW_S
        assert main([*arguments, "lately"], {}) == 2
        assert f"{arguments[1]}: 'lately' is not a time" in capsys.readouterr().err
