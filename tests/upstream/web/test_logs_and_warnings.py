"""In Chromium, logs are paged and searched, and warnings and commands are readable. No lab."""

from __future__ import annotations

from dataclasses import replace

import pytest
from playwright.sync_api import expect

from dray.model import Fault, FaultKind
from dray.response_warnings import report_warnings
from dray.views import CheckDrainResponse, ListRisksResponse, LogNotice, ObjectChange, Risk
from tests.support.tui.fake_cluster import HEADER, NOW_S, a_screen_node, shop
from tests.support.tui.paged_logs import answer_query, number_lines
from tests.unit.cli.web.fake_dashboard import WEB, Dashboard, respond_with
from tests.upstream.web.browser import (
    SCREENSHOTS,
    fetch_axe,
    find_serious_violations,
    open_example,
)
from tests.upstream.web.user_actions import confirm, visit

pytestmark = pytest.mark.timeout(900)

PHONE = {"width": 390, "height": 664}
START_S = int(NOW_S) - 2_000


def build_talkative_cluster():
    """Return a dashboard whose service has written 1,000 lines."""
    dashboard, lines = Dashboard(), number_lines(1_000, START_S)
    dashboard.client.lines = lambda _: lines
    return dashboard


def expect_lines(page, first, last):
    """Wait for a page of lines."""
    expect(page.locator(".log span").first).to_contain_text(f"request {first} ")
    expect(page.locator(".log span").last).to_contain_text(f"request {last} ")


def test_a_search_leads_to_the_lines_around_a_match_and_on_in_both_directions(tmp_path):
    """A plain text needs no escapes, and the backticks of a log line stay."""
    with open_example(build_talkative_cluster()) as page:
        visit(page, f"/logs?{WEB}")
        expect_lines(page, 800, 999)
        page.get_by_label("Search").fill("TIMEOUT` (")
        page.keyboard.press("Enter")
        expect(page.locator(".log mark")).to_have_text(["Timeout` ("])
        page.screenshot(path=SCREENSHOTS / "logs-search.png")
        page.locator(".log a").click()
        expect_lines(page, 400, 599)
        expect(page.locator(".chosen")).to_be_in_viewport()
        assert "request 500 `Timeout` (db)" in page.locator(".chosen").inner_text()
        page.screenshot(path=SCREENSHOTS / "logs-around.png")
        assert not find_serious_violations(page, fetch_axe(tmp_path))
        for name, first in (("Older", 200), ("Older", 0), ("Newer", 200), ("Newest", 800)):
            page.get_by_role("link", name=name, exact=True).click()
            expect_lines(page, first, first + 199)
        page.get_by_label("Regular expression").check()
        page.get_by_label("Search").fill("t 7[01]0")
        page.keyboard.press("Enter")
        expect(page.locator(".log mark")).to_have_text(["t 700", "t 710"])


def test_logs_open_at_a_typed_time_and_within_the_range_of_a_graph():
    """The time is in the reader's zone."""
    with open_example(build_talkative_cluster()) as page:
        visit(page, f"/logs?{WEB}&at={START_S + 300}")
        typed = page.get_by_label("Around this time").input_value()
        visit(page, f"/logs?{WEB}&since={START_S + 10}&until={START_S + 260}")
        expect_lines(page, 10, 209)
        expect(page.locator(".first")).to_be_in_viewport()
        expect(page.get_by_role("link", name="Older")).to_have_count(0)
        page.get_by_role("link", name="Newer").click()
        expect_lines(page, 210, 259)
        page.get_by_label("Around this time").fill(typed.removesuffix(":00"))
        page.get_by_role("button", name="Show").click()
        expect(page.locator(".chosen")).to_contain_text("request 300 ")


def test_a_project_is_chosen_by_keyboard_and_a_phone_shows_the_newest_line():
    """The list keeps the focus, so Tab goes on to the services."""
    with open_example(build_talkative_cluster()) as page:
        page.set_viewport_size(PHONE)
        visit(page, "/logs")
        page.get_by_label("Project").focus()
        page.keyboard.press("End")
        expect_lines(page, 800, 999)
        expect(page.get_by_label("Project")).to_be_focused()
        expect(page.locator(".log span").last).to_be_in_viewport(ratio=1)
        page.screenshot(path=SCREENSHOTS / "logs-phone.png")
        page.keyboard.press("Tab")
        expect(page.get_by_label("Service")).to_be_focused()


def test_the_open_logs_of_a_crash_loop_show_all_kept_lines_or_a_notice():
    """Each container writes one line and exits; then a node is silent for a while."""
    dashboard, first = Dashboard(), number_lines(1, START_S)[0]
    kept, notices = [], []

    async def stream_logs(query):
        yield replace(answer_query(query, [] if notices else kept), notices=tuple(notices))

    def crash():
        number = len(kept) + 1
        text, unix_ns = b"crash %d" % number, first.unix_ns + number
        kept.append(replace(first, attempt=number, unix_ns=unix_ns, line=text))

    dashboard.client.stream_logs = stream_logs
    crash()
    with open_example(dashboard) as page:
        visit(page, f"/logs?{WEB}")
        crash()
        expect(page.locator(".log span")).to_have_text(["crash 1", "crash 2"])
        notices.append(LogNotice(message="n2 does not respond"))
        expect(page.locator("#logs .notice")).to_have_text("n2 does not respond")
        expect(page.locator("#logs .empty")).to_have_text("No lines were received.")
        crash()
        notices.clear()
        expect(page.locator(".log span")).to_have_text(["crash 1", "crash 2", "crash 3"])
        expect(page.locator("#logs .notice")).to_have_count(0)


def warn_before(call, *warnings):
    """Return a client's method whose response has warnings."""

    async def warn_and_call(*args, **kwargs):
        report_warnings(warnings)
        return await call(*args, **kwargs)

    return warn_and_call


def test_risks_has_its_warnings_whole_flags_and_a_badge_for_each_severity():
    """At every width, a flag is on one line."""
    dashboard, fix = Dashboard(), "dray cluster protect --backup-target offsite --cluster-keep 14"
    risks = (
        Risk("n2", "outage", "volume", "shop/db is down", fix, "shop"),
        Risk("n3", "interruption", "restart", "shop/web restarts", "run more replicas", "shop"),
    )
    respond = respond_with(ListRisksResponse(HEADER, risks))
    dashboard.client.list_risks = warn_before(respond, "db is open on 5432; see `dray ps -p shop`")
    with open_example(dashboard) as page:
        visit(page, "/risks")
        expect(page.locator("#risks .notice code")).to_have_text(
            "dray ps -p shop", use_inner_text=True
        )
        assert "`" not in page.locator("main").inner_text()
        expect(page.locator("#risks .badge")).to_have_class(["badge bad", "badge dim"])
        page.screenshot(path=SCREENSHOTS / "risks.png")
        for width in range(320, 1_000, 37):
            page.set_viewport_size({"width": width, "height": 800})
            heights = page.locator(".fix .word").evaluate_all("all => all.map(w => w.offsetHeight)")
            assert len(heights) == 2
            assert max(heights) < 30, width


def test_a_drain_shows_its_warnings_before_and_new_ones_after_the_confirmation():
    """The node's fault is named in words."""
    node = replace(a_screen_node(2), faults=(Fault(FaultKind.NETWORK_BROKEN, 0.0, "no tunnel"),))
    dashboard = Dashboard([*shop(), ObjectChange(node=node)])
    client, database = dashboard.client, "shop/db has a database outside any volume"
    update_node = client.update_node
    client.update_node = warn_before(update_node, database)
    risk = Risk("n2", "outage", "volume", "shop/db is down", "add a volume", "shop")
    client.check_drain = respond_with(CheckDrainResponse(HEADER, risks=(risk,)))
    with open_example(dashboard) as page:
        visit(page, "/node?node=n2")
        expect(page.locator("#node")).to_contain_text("network broken: no tunnel")
        page.get_by_role("button", name="Drain").click()
        notices = page.locator("dialog .notice")
        expect(notices).to_contain_text([database, "1 changed file", "without n2, shop/db"])
        client.update_node = warn_before(update_node, database, "n3 is full")
        page.get_by_role("button", name="Confirm").click()
        expect(notices).to_have_count(4)
        expect(notices.last).to_have_text("Warning: n3 is full")
        page.screenshot(path=SCREENSHOTS / "drain.png")
        page.get_by_role("button", name="Close").click()
        confirm(page, page.get_by_role("button", name="Drain"), "n3 is full")
        expect(page.locator("dialog")).to_be_hidden()
