"""In Chromium, the dashboard shows what has failed, is paused or is missing. They need no lab."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace

import pytest
from playwright.sync_api import expect

from dray.cli.web.serving import follow_until_refused
from dray.errors import NotFound, PermissionDenied
from dray.model import Event, EventKind, EventLevel, IngressRoute, ServiceKey
from dray.response_warnings import report_warnings
from dray.views import (
    GetIngressResponse,
    Job,
    ListEventsResponse,
    ListJobsResponse,
    ListProtectedVolumesResponse,
    ObjectChange,
    Problem,
    Project,
    ProtectedVolume,
    RouteStatus,
    Run,
    RunHistory,
    SlotState,
    SlotStateCount,
    SpecChange,
    WatchResponse,
)
from tests.support.tui.fake_cluster import HEADER, NOW_S, a_screen_node, shop
from tests.unit.cli.web.fake_dashboard import WEB, Dashboard, diagnose, respond_with
from tests.upstream.web.browser import SCREENSHOTS, open_example
from tests.upstream.web.user_actions import confirm, visit

pytestmark = pytest.mark.timeout(900)

BAD = re.compile(r"\bbad\b")


def update_web(dashboard, **changes):
    """Let the watch report another record of shop/web."""
    service = dashboard.cluster.displayed.services["shop/web"]
    change = ObjectChange(service=replace(service, record=replace(service.record, **changes)))
    dashboard.cluster.apply_response(WatchResponse(HEADER, changes=(change,)), NOW_S)


def test_domains_shows_a_site_that_is_down_with_its_redirects_and_all_addresses():
    """The list of addresses stays open when the table changes."""
    dashboard, networks = Dashboard(), tuple(f"192.0.2.{n * 4}/30" for n in range(40))
    route = IngressRoute("shop.test", 80, redirect_from=("www.shop.test",), allow=networks)
    up = RouteStatus(ServiceKey("shop", "web"), route, state="up")
    down = replace(up, state="down", reason="shop/web is stopped")
    dashboard.client.get_ingress = respond_with(GetIngressResponse(HEADER, True, (up,)))
    with open_example(dashboard) as page:
        visit(page, "/domains")
        expect(page.locator("tbody th")).to_have_text([f"https://{h}" for h in route.hosts])
        page.locator("td.access summary").first.click()
        dashboard.client.get_ingress = respond_with(GetIngressResponse(HEADER, True, (down,)))
        expect(page.locator("td.state.bad")).to_have_text(["down", "down"])
        expect(page.get_by_text(networks[-1]).first).to_be_in_viewport(ratio=1)
        expect(page.locator("td.note").first).to_have_text(down.reason)
        page.screenshot(path=SCREENSHOTS / "domain-down.png")


def test_a_failed_scheduled_job_makes_its_project_fail():
    """All of its other containers have completed."""
    completed = Project("shop", slots=(SlotStateCount(SlotState.COMPLETED, 1),))
    problem = Problem("job", "shop/migrate", "shop", "migrate", headline="it has failed in run 3")
    with open_example(
        diagnose(Dashboard([*shop(), ObjectChange(project=completed)]), problem)
    ) as page:
        for path, panel in (("/", "#overview-projects"), ("/projects", "#projects")):
            visit(page, path)
            expect(page.locator(f"{panel} td.state.bad")).to_have_text("migrate failing")
        visit(page, "/service?project=shop&service=migrate")
        expect(page.locator("#summary .badge.bad")).to_have_text("failing")


def test_a_volume_without_a_schedule_shows_its_last_backup_and_a_past_failure():
    """On the overview and on its own page."""
    dashboard, saved = Dashboard(), RunHistory(NOW_S - 600)
    failed = replace(saved, failed_unix_s=NOW_S - 120, problem="n2 was down")
    with open_example(dashboard) as page:
        for history, text in ((saved, "10 min ago"), (failed, "10 min ago, FAILED 2 min ago")):
            volume = ProtectedVolume("shop", "data", "shop_data", "n2", "nas", backups=history)
            reply = ListProtectedVolumesResponse(HEADER, unscheduled=(volume,))
            dashboard.client.list_protected_volumes = respond_with(reply)
            for path, panel in (
                ("/", "overview-data"),
                ("/volume?project=shop&volume=data", "volume"),
            ):
                visit(page, path)
                expect(page.locator(f"#{panel}")).to_contain_text(text)
                expect(page.locator(f"#{panel}")).to_contain_text("no schedule")


def test_a_panel_is_live_after_scaling_with_enter_and_says_when_it_is_paused():
    """The input keeps the focus, and selected text stays selected."""
    dashboard = Dashboard()
    with open_example(dashboard) as page:
        visit(page, f"/service?{WEB}")
        summary, replicas = page.locator("#summary"), page.get_by_label("Replicas", exact=True)
        replicas.fill("4")
        update_web(dashboard, revision=4)
        expect(summary).to_have_attribute("data-paused", "Paused while you type")
        replicas.press("Enter")
        page.get_by_role("button", name="Confirm").click()
        expect(page.locator("#accepted")).to_contain_text("to 4 replicas")
        expect(summary).to_contain_text("revision 4")
        expect(replicas).to_be_focused()
        visit(page, "/projects?project=shop")
        services = page.locator("#services")
        services.get_by_text("postgres:17").select_text()
        update_web(dashboard, revision=77)
        expect(services).to_have_attribute("data-paused", "Paused while text is selected")
        assert page.evaluate("getSelection().toString()").strip() == "postgres:17"
        page.screenshot(path=SCREENSHOTS / "paused.png")
        page.locator("h1").click()
        expect(services.get_by_role("cell", name="77", exact=True)).to_be_visible()
        expect(page.locator("[data-paused]")).to_have_count(0)


def test_a_finished_run_leads_to_its_job_and_an_unknown_subject_is_named():
    """Events outlive their subject, so they stay."""
    dashboard = Dashboard()
    event = Event(1, NOW_S, EventKind.TASK, EventLevel.INFO, "shop/backup-run-7.1", "it completed")
    dashboard.client.list_events = respond_with(ListEventsResponse(HEADER, (event,)))
    dashboard.client.get_metrics = respond_with(NotFound("there is no such subject"))
    with open_example(dashboard) as page:
        visit(page, "/events")
        page.get_by_role("link", name=event.subject).click()
        expect(page.locator("h1")).to_have_text("Runs of shop/backup")
        expect(page.locator("#jobs td.run")).to_have_text("7")
        for path, name, has_page in (
            ("/projects?project=typo", "project typo", False),
            ("/service?project=shop&service=typo", "service shop/typo", False),
            ("/node?node=typo", "node typo", False),
            ("/volume?project=shop&volume=typo", "volume shop/typo", True),
            ("/events?project=typo", "project typo", True),
        ):
            visit(page, path)
            expect(page.locator("#subject")).to_contain_text(f"There is no {name}")
            assert bool(page.locator("main .panel:not(#graphs):visible").count()) == has_page, path
            expect(page.locator(".error:visible, [data-action=backup]:visible")).to_have_count(0)
        visit(page, "/projects?project=typo")
        page.screenshot(path=SCREENSHOTS / "unknown-project.png")


def test_the_graphs_of_a_removed_subject_stay():
    """Also if the first range has nothing of it."""
    dashboard = Dashboard()
    get_metrics, refuse = dashboard.client.get_metrics, respond_with(NotFound("it is gone"))
    dashboard.client.explain_service = dashboard.client.get_service = refuse
    with open_example(dashboard) as page:
        for path in ("/node?node=old", "/service?project=shop&service=old"):
            dashboard.client.get_metrics = refuse
            visit(page, path)
            expect(page.locator("#board")).to_contain_text("Nothing was recorded in this range")
            dashboard.client.get_metrics = lambda *_, **query: get_metrics("shop", "web", **query)
            page.locator("#range .group a").first.click()
            expect(page.locator("#subject")).to_contain_text("There is no")
            expect(page.locator("#board figure").first).to_be_visible()
            expect(page.locator("main .panel:not(#graphs):visible")).to_have_count(0)
        page.screenshot(path=SCREENSHOTS / "removed-service.png")


def test_the_only_manager_is_named_and_down_until_it_responds_again():
    """The watch resumes without sending that node again."""
    dashboard = diagnose(Dashboard([ObjectChange(node=a_screen_node(n)) for n in (1, 4)]))
    with open_example(dashboard) as page:
        dashboard.cluster.mark_disconnected("no scheduler responds at 192.0.2.1:7400", NOW_S - 9)
        states = page.locator("#overview-nodes td.condition")
        expect(states).to_have_text(["down", "ready"])
        expect(states.first).to_have_class(BAD)
        expect(page.locator("#status")).to_contain_text("n1, the only manager, is down")
        expect(page.locator("h1")).to_contain_text("the manager n1")
        dashboard.cluster.apply_response(WatchResponse(HEADER), NOW_S)
        expect(states).to_have_text(["ready", "ready"])


def test_a_slow_permission_check_and_a_removed_user_are_reported(monkeypatch):
    """The buttons stay during the first, and no data is served after the second."""
    monkeypatch.setattr("dray.cli.web.permissions.TIMEOUT_S", 0.01)
    dashboard = Dashboard()
    dashboard.client.check_permissions = lambda *_: asyncio.Event().wait()

    async def refuse_watch(*_, **__):
        yield await respond_with(PermissionDenied("user ann was removed"))()

    dashboard.client.watch = refuse_watch
    with open_example(dashboard) as page:
        visit(page, f"/service?{WEB}")
        expect(page.locator("#status")).to_contain_text("permissions has failed: no response")
        expect(page.get_by_role("button", name="Restart")).to_be_visible()
        page.screenshot(path=SCREENSHOTS / "permissions-unknown.png")
        with pytest.raises(StopIteration):  # it waits for nothing, and this thread has a loop
            follow_until_refused(dashboard.sources, dashboard.gate).send(None)
        expect(page.locator("#failure")).to_contain_text("user ann was removed")
        visit(page, "/projects")
        expect(page.locator("table")).to_have_count(0)


def test_a_long_changed_value_opens_in_a_diff_and_in_a_dialog():
    """At first only the part that differs is shown. Its backticks are no markup."""
    dashboard, start = Dashboard(), "first-word <b> `date` " + "--flag " * 30
    dashboard.client.change = lambda: SpecChange("command", f"{start}old", f"{start}new")
    with open_example(dashboard) as page:
        visit(page, f"/service?{WEB}&revision=3")
        for name, place in (
            ("diff", page.locator("#diff ins")),
            ("dialog", page.locator("dialog")),
        ):
            if name == "dialog":
                page.get_by_role("button", name="Revert").first.click()
            expect(place.locator("summary")).to_contain_text("--flag new")
            expect(place.get_by_text(f"{start}new")).to_be_hidden()
            place.locator("summary").click()
            expect(place.get_by_text(f"{start}new")).to_be_visible()
            assert f"{start}new" in place.inner_text()
            page.screenshot(path=SCREENSHOTS / f"long-value-{name}.png")


def test_run_now_mentions_the_run_in_progress():
    """The scheduler's dry run warns of it."""
    dashboard, warning = Dashboard(), "shop/migrate has not finished run 7"
    job = Job("shop", "migrate", runs=(Run(7, started_unix_s=NOW_S - 5),))
    dashboard.client.list_jobs = respond_with(ListJobsResponse(HEADER, (job,)))

    async def run_service(*_, **__):
        report_warnings([warning])

    dashboard.client.run_service = run_service
    with open_example(dashboard) as page:
        visit(page, "/jobs")
        confirm(page, page.get_by_role("button", name="Run now"), warning)
