"""When ticks are: fields, seconds, intervals, time zones and their clock changes."""

from __future__ import annotations

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from dray.errors import InvalidRequest
from dray.scheduler.planning.jobs.schedule import Schedule

BERLIN = "Europe/Berlin"


def unix_s(text: str, zone: str = "") -> float:
    """Return a time such as "2026-03-29 01:30"."""
    return datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(zone) if zone else UTC).timestamp()


def ticks(schedule: Schedule, start: str, end: str) -> list[str]:
    """Return all ticks between two times of Berlin as UTC, to the minute."""
    found, at_s = [], unix_s(start, BERLIN)
    while (at_s := schedule.next_time_after(at_s) or 0.0) <= unix_s(end, BERLIN):
        found.append(datetime.fromtimestamp(at_s, UTC).strftime("%d. %H:%M"))
    return found


def test_cron_fields_seconds_and_intervals_give_the_expected_ticks() -> None:
    """Five fields are minutes, a sixth in front is seconds; intervals do not depend on a start."""
    noon = unix_s("2026-01-31 12:00")
    assert Schedule.parse("0 0 * * *").next_time_after(noon) == noon + 12 * 3600
    assert Schedule.parse("*/5 * * * *").next_time_after(noon) == noon + 300
    assert Schedule.parse("*/20 * * * * *").next_time_after(noon) == noon + 20
    assert Schedule.parse("59 59 23 * * *").next_time_after(noon) == noon + 12 * 3600 - 1
    every = Schedule.parse("@every 90s")
    assert every.next_time_after(noon + 1) == every.next_time_after(noon + 80)
    assert every.next_time_after(noon) == noon + 90


FORWARD, BACK = ("2026-03-29 00:30", "2026-03-30 04:00"), ("2026-10-25 01:00", "2026-10-26 04:00")


@pytest.mark.parametrize(
    ("text", "night", "expected"),
    [
        ("30 2 * * *", FORWARD, "29. 01:00, 30. 00:30"),  # 02:30 does not exist: at 03:00
        ("0 30 2 * * *", FORWARD, "29. 01:00, 30. 00:30"),
        ("0 2,3 * * *", FORWARD, "29. 01:00, 30. 00:00, 30. 01:00"),
        ("0 * 29 * *", (FORWARD[0], "2026-03-29 04:00"), "29. 00:00, 29. 01:00, 29. 02:00"),
        ("30 2 * * *", BACK, "25. 00:30, 26. 01:30"),  # 02:30 comes twice: the first one
        ("0 30 2 * * *", BACK, "25. 00:30, 26. 01:30"),
        ("30 * * * *", (BACK[0], "2026-10-25 03:00"), "24. 23:30, 25. 00:30, 25. 01:30"),
        ("@every 3600s", (BACK[0], "2026-10-25 03:00"), "25. 00:00, 25. 01:00, 25. 02:00"),
    ],
)
def test_daylight_saving_changes_neither_skip_nor_repeat_runs(
    text: str, night: tuple[str, str], expected: str
) -> None:
    """A daily job runs once in both nights, an hourly one with each hour that passes."""
    assert ", ".join(ticks(Schedule.parse(text, BERLIN), *night)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("text", ["30 2 * * *", "*/7 1-3 * * *", "15 30 * * * *", "0 0 1 * *"])
@pytest.mark.parametrize("day", ["2026-03-28", "2026-10-24"])
def test_ticks_do_not_depend_on_when_they_are_asked_for(text: str, day: str) -> None:
    """Every leader counts the same ones, whenever it begins: none is lost between two, or twice."""
    schedule, start = Schedule.parse(text, BERLIN), unix_s(day, BERLIN)
    whole, at_s = [], start
    while (at_s := schedule.next_time_after(at_s) or 0.0) < start + 3 * 86_400:
        whole.append(at_s)
    for step in range(0, 3 * 86_400, 613):
        asked_s = start + step
        assert schedule.next_time_after(asked_s) == next((t for t in whole if t > asked_s), at_s)
        assert schedule.last_time_between(start, asked_s) == max(
            (t for t in whole if t <= asked_s), default=None
        )


def test_the_latest_tick_is_found_after_a_gap_of_years() -> None:
    """A second's job that nobody led for a year costs no million steps."""
    start = unix_s("2026-01-01")
    year = start + 365 * 86_400
    assert Schedule.parse("* * * * * *").last_time_between(start, year + 0.5) == year
    assert Schedule.parse("@every 7s").last_time_between(start, year) == year // 7 * 7
    assert Schedule.parse("0 0 1 2 *").last_time_between(start, year) == unix_s("2026-02-01")
    assert Schedule.parse("0 0 1 2 *").last_time_between(start, start + 86_400) is None
    assert Schedule.parse("0 0 29 2 *").last_time_between(
        start, start + 4 * 366 * 86_400
    ) == unix_s("2028-02-29")


@pytest.mark.parametrize(
    ("text", "zone", "message"),
    [
        ("0 0 30 2 *", "", "Bad day"),
        ("* * *", "", "Wrong number"),
        ("", "", "fields"),
        ("@every 0s", "", "not an interval"),
        ("@every day", "", "not an interval"),
        ("@every 99999999999s", "", "not an interval"),
        (f"{'9' * 5_000} 0 * * *", "", "not a valid schedule"),
        ("0 0 * * *", "Europe/Atlantis", "no time zone"),
        ("0 0 * * *", "../../etc/passwd", "no time zone"),
    ],
)
def test_an_impossible_or_malformed_schedule_is_refused(text: str, zone: str, message: str) -> None:
    """Nothing waits for a time that never comes."""
    with pytest.raises(InvalidRequest, match=message):
        Schedule.parse(text, zone)
