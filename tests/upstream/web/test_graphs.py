"""The dashboard's graphs in headless Chromium, on an invented week. They need no lab."""

from __future__ import annotations

import datetime
import re
from urllib.parse import parse_qs, urlsplit
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import expect

from tests.support.tui import fake_history
from tests.support.tui.fake_cluster import NOW_S
from tests.unit.cli.web.fake_dashboard import Dashboard, diagnose
from tests.upstream.web.browser import SCREENSHOTS, open_example
from tests.upstream.web.shared_dashboard_cluster import PHONE
from tests.upstream.web.user_actions import visit

pytestmark = pytest.mark.timeout(600)

DAY = "/projects?project=shop&last=24h"
ZONE = "Asia/Kolkata"
AXIS_WIDTH, RIGHT_MARGIN = 72, 10


def locate(chart, hours_ago):
    """Return where a time is on a chart of the last day."""
    chart.scroll_into_view_if_needed()
    box = chart.bounding_box()
    width = box["width"] - AXIS_WIDTH - RIGHT_MARGIN
    return box["x"] + AXIS_WIDTH + width * (1 - hours_ago / 24), box["y"] + 80


def read_range(page):
    """Return the start and the end in the URL, in hours before now."""
    page.wait_for_url(re.compile("since="))
    query = parse_qs(urlsplit(page.url).query)
    return [(NOW_S - int(query[name][0])) / 3_600 for name in ("since", "until")]


def test_the_pointer_finds_each_cause_and_selects_a_range_that_leads_to_its_events():
    """Times are in the browser's zone."""
    with open_example(diagnose(Dashboard())) as page:
        devtools = page.context.new_cdp_session(page)
        devtools.send("Emulation.setTimezoneOverride", {"timezoneId": ZONE})
        page.set_viewport_size({"width": 1280, "height": 1000})
        visit(page, DAY)
        latency, memory = (page.get_by_role("slider", name=name) for name in ("p95", "memory"))
        page.mouse.move(*locate(memory, fake_history.KILL + 0.2))
        expect(memory.locator(".tooltip p").nth(2)).to_contain_text("worker")
        page.mouse.move(*locate(memory, 3))
        expect(memory.locator(".tooltip")).to_contain_text(re.compile("no data.*node n2 is down"))
        page.mouse.move(*locate(latency, fake_history.RELEASE))
        released = datetime.datetime.fromtimestamp(
            NOW_S - fake_history.RELEASE * 3_600, ZoneInfo(ZONE)
        )
        expect(latency.locator(".tooltip")).to_contain_text(f"{released:%H:%M} release 7")
        box = {**page.locator(".graphs").bounding_box(), "height": 490}
        page.screenshot(path=SCREENSHOTS / "graphs.png", clip=box)  # the manual's
        page.mouse.move(*locate(latency, 15))
        page.mouse.down()
        page.mouse.move(*locate(latency, 12), steps=4)
        page.mouse.up()
        assert read_range(page) == pytest.approx([15, 12], abs=0.3)
        expect(page.locator(".marks li")).to_have_count(2)
        page.get_by_role("link", name="Events of this range").click()
        page.wait_for_url(re.compile("/events"))
        assert read_range(page) == pytest.approx([15, 12], abs=0.3)
        page.get_by_label("From").fill(f"{released:%Y-%m-%dT%H:%M}")
        with page.expect_navigation():
            page.get_by_role("button", name="Show").click()
        assert read_range(page)[0] == pytest.approx(fake_history.RELEASE, abs=0.02)


def test_marks_that_are_close_do_not_hide_each_other():
    """On a phone, the hours of a week share a few pixels."""
    with open_example(diagnose(Dashboard())) as page:
        page.set_viewport_size({"width": 320, "height": 800})
        visit(page, "/projects?project=shop&last=7d")
        symbols = page.locator(".plot").first.locator("text.mark")
        for symbol in "▲✕↻■":
            expect(symbols.filter(has_text=symbol).first).to_be_visible()
        places = {symbol.get_attribute("x") for symbol in symbols.all()}
        assert len(places) == symbols.count()


def test_the_keyboard_reads_values_and_selects_a_range():
    """A refresh keeps the focus."""
    dashboard = diagnose(Dashboard())
    with open_example(dashboard) as page:
        visit(page, DAY)
        chart = page.get_by_role("slider", name="CPU")
        chart.press("Home")
        expect(chart).to_have_attribute("aria-valuetext", re.compile(r"total [\d.]+ %.*; web"))
        data = page.locator("[data-graphs]").get_attribute("data-graphs")
        dashboard.clock.set_unix(NOW_S + 1_200)
        page.evaluate("dispatchEvent(new Event('changed'))")
        expect(page.locator("[data-graphs]")).not_to_have_attribute("data-graphs", data)
        expect(chart).to_be_focused()
        for key in ("PageDown", "Shift+PageDown", "Shift+ArrowRight", "Enter"):
            page.keyboard.press(key)
        since, until = read_range(page)
        assert since - until == pytest.approx(2)


def test_a_finger_reads_values_and_selects_a_range():
    """A tap leaves the values on the screen."""
    with open_example(diagnose(Dashboard())) as page:
        page.set_viewport_size(PHONE)
        devtools = page.context.new_cdp_session(page)
        devtools.send("Emulation.setTouchEmulationEnabled", {"enabled": True})
        visit(page, DAY)
        chart = page.get_by_role("slider", name="p95")

        def touch(*hours_ago):
            for number, (x, y) in enumerate([locate(chart, hours) for hours in hours_ago]):
                kind = "touchMove" if number else "touchStart"
                devtools.send(
                    "Input.dispatchTouchEvent", {"type": kind, "touchPoints": [{"x": x, "y": y}]}
                )
            devtools.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})

        touch(fake_history.RELEASE)
        expect(chart.locator(".tooltip")).to_be_visible()
        expect(chart.locator(".tooltip")).to_contain_text("release 7")
        page.screenshot(path=SCREENSHOTS / "graphs-phone.png")
        touch(16, 14, 12, 10)
        assert read_range(page) == pytest.approx([16, 10], abs=0.4)
