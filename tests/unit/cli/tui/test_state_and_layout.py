"""The TUI's cluster state, text layout and graphs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from dray.cli.dashboard.core.cluster_state import STALE_STATE_TTL_S, ClusterState
from dray.cli.dashboard.core.page_locations import PageKind, PageLocation
from dray.cli.dashboard.core.page_state import PAGE_BYTES_MAX, PAGE_LINES_MAX, TextLine, TextPage
from dray.cli.dashboard.core.styled_text import (
    Line,
    Span,
    Tone,
    pad_or_truncate,
    strip_control_characters,
    to_ansi,
    truncate,
)
from dray.cli.dashboard.core.usage import SAMPLES_MAX, UsageSamples, sparkline
from dray.views import NO_HEADER, ObjectChange, SlotState, WatchResponse
from tests.support.tui.fake_cluster import HEADER, NOW_S, a_screen_task

UNOBSERVED = replace(HEADER, is_observed=False)


def told(*changes: ObjectChange, **about: Any) -> WatchResponse:
    """Return a reply of a watch."""
    given: dict[str, Any] = {"header": HEADER, "changes": changes, **about}
    return WatchResponse(**given)


def test_known_state_stays_until_a_new_leader_has_sent_everything() -> None:
    """Neither a reset nor states that nobody can tell empty the screen."""
    cluster = ClusterState()
    task = a_screen_task(1, "web", 1)
    first, second = ObjectChange(task=task), ObjectChange(task=a_screen_task(2, "web", 2))
    cluster.apply_response(told(first), NOW_S)
    assert not cluster.has_snapshot
    cluster.apply_response(told(second, is_complete=True), NOW_S)
    assert len(cluster.displayed.tasks) == 2

    lost = replace(task, state=SlotState.UNKNOWN)
    cluster.apply_response(WatchResponse(NO_HEADER, is_reset=True), NOW_S + 1)
    without = told(ObjectChange(task=lost), is_complete=True, header=UNOBSERVED)
    cluster.apply_response(without, NOW_S + 2)
    assert len(cluster.displayed.tasks) == 2
    assert "There is no leader" in cluster.staleness_warning(NOW_S + 2)

    cluster.apply_response(told(first, is_reset=True), NOW_S + 3)
    assert len(cluster.displayed.tasks) == 2
    cluster.apply_response(told(is_complete=True), NOW_S + 3)
    assert len(cluster.displayed.tasks) == 1
    assert not cluster.staleness_warning(NOW_S + 3)


def test_unreported_states_become_unknown_after_a_minute() -> None:
    """A minute later they are shown as such."""
    cluster = ClusterState()
    task = a_screen_task(1, "web", 1)
    cluster.apply_response(told(ObjectChange(task=task), is_complete=True), NOW_S)
    unknown = ObjectChange(task=replace(task, state=SlotState.UNKNOWN))
    for later_s in (1, STALE_STATE_TTL_S + 1):
        cluster.apply_response(told(unknown, is_complete=True, header=UNOBSERVED), NOW_S + later_s)
    (shown,) = cluster.displayed.tasks.values()
    assert shown.state is SlotState.UNKNOWN
    assert "unknown" in cluster.staleness_warning(NOW_S + STALE_STATE_TTL_S + 2)


def test_deleting_a_replaced_task_keeps_its_successor_displayed() -> None:
    """The end of the old one does not take the new one away."""
    cluster = ClusterState()
    old, new = a_screen_task(1, "web", 1), a_screen_task(2, "web", 1)
    cluster.apply_response(told(ObjectChange(task=old), is_complete=True), NOW_S)
    cluster.apply_response(
        told(ObjectChange(task=new), ObjectChange(task=old, is_deleted=True)), NOW_S
    )
    assert list(cluster.displayed.tasks.values()) == [new]


def test_text_is_padded_and_truncated_by_display_width() -> None:
    """Wide characters count as two columns; escapes and control characters as none."""
    assert pad_or_truncate("web", 5) == "web  "
    assert pad_or_truncate("web", 5, is_right=True) == "  web"
    assert truncate("a long name", 6) == "a lon…"
    assert pad_or_truncate("数据库", 4) == "数… "
    assert (
        strip_control_characters("\x1b[31mred\x1b[0m\tand\x1b]0;title\x07 more\r\n")
        == "red     and more"
    )


def test_to_ansi_uses_colour_codes_only_when_colour_is_on_and_keeps_highlights() -> None:
    """Without colours the selected row can still be told."""
    line = Line((Span("web", Tone.BAD), Span(" 1")), highlighted_span_count=1)
    assert to_ansi(line, is_color=True) == "\x1b[1;31;7mweb\x1b[m 1"
    assert to_ansi(line, is_color=False) == "\x1b[1;7mweb\x1b[m 1"


def test_a_log_page_wraps_searches_and_filters_lines() -> None:
    """A filter leaves whole lines; the search goes round."""
    page = TextPage(PageLocation(PageKind.LOGS, "shop"))
    page.height = 3
    page.append_lines(
        [TextLine("a" * 25, "web.1"), TextLine("error b", "web.2"), TextLine("c", "web.1")]
    )
    assert [number for number, _ in page.wrapped_rows(16)] == [0, 0, 0, 1, 2]
    assert page.first_visible_row == 2  # the end is followed
    page.search_text, page.height = "error", 1
    assert page.jump_to_match(1)
    assert page.wrapped_rows(16)[page.first_visible_row][1] == "error b"
    page.set_filter("web.1")
    assert {number for number, _ in page.wrapped_rows(16)} == {0, 2}
    assert page.filtered_text() == f"web.1 {'a' * 25}\nweb.1 c\n"


def test_the_line_limit_evicts_old_lines_and_keeps_the_scroll_position() -> None:
    """A page has a limit, and what is read stays in sight."""
    page = TextPage(PageLocation(PageKind.LOGS, "shop"))
    page.append_lines(TextLine(str(number)) for number in range(PAGE_LINES_MAX))
    page.wrapped_rows(20)
    page.scroll(-100)
    seen = page.wrapped_rows(20)[page.first_visible_row][1]
    page.append_lines([TextLine("new")])
    assert len(page.lines) < PAGE_LINES_MAX
    assert page.wrapped_rows(20)[page.first_visible_row][1] == seen


def test_a_log_page_stays_within_its_byte_limit() -> None:
    """Twenty thousand of them would take more than a gigabyte."""
    page = TextPage(PageLocation(PageKind.LOGS, "shop"))
    for _ in range(PAGE_BYTES_MAX // 50_000 + 5):
        page.append_lines([TextLine("x" * 50_000)])
    assert PAGE_BYTES_MAX * 0.8 < sum(len(each.body) for each in page.lines) < PAGE_BYTES_MAX
    page.clear()
    page.append_lines([TextLine("new")])
    assert [each.body for each in page.lines] == ["new"]


def test_usage_history_drops_old_samples_and_removed_tasks() -> None:
    """The oldest samples go first, and with its end what a task used."""
    history = UsageSamples()
    for number in range(SAMPLES_MAX + 5):
        history.record(
            {"shop": (number, 1), "gone": (1, 1)} if number < 9 else {"shop": (number, 1)}
        )
    cpu, memory = history.cpu_and_memory_samples("shop")
    assert (len(cpu), cpu[-1], len(memory)) == (SAMPLES_MAX, SAMPLES_MAX + 4, SAMPLES_MAX)
    assert not history.cpu_and_memory_samples("gone")[0]
    assert sparkline([0, 4, 8], 10, 8) == "▁▅█"
    assert sparkline([0, 4, 8], 2, 8) == "▅█"
