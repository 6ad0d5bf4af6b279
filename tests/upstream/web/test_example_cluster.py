"""The dashboard's pages in headless Chromium, on example data. They need no lab."""

from __future__ import annotations

from dataclasses import replace

import pytest
from playwright.sync_api import expect

from dray.errors import Unavailable
from dray.model import IngressRoute
from dray.views import (
    CheckPermissionsResponse,
    ListProtectedVolumesResponse,
    ListReplicatedVolumesResponse,
    ObjectChange,
    Project,
    ProtectedVolume,
    Replica,
    ReplicatedVolume,
    RunHistory,
    Service,
    SlotState,
    SlotStateCount,
)
from tests.support.builders import GIB, a_port, a_record, a_service
from tests.support.tui.fake_cluster import HEADER, NOW_S, a_screen_node
from tests.unit.cli.web.fake_dashboard import CRASH, WEB, Dashboard, diagnose, respond_with
from tests.upstream.web import user_actions
from tests.upstream.web.browser import (
    SCREENSHOTS,
    fetch_axe,
    find_serious_violations,
    open_example,
)

pytestmark = pytest.mark.timeout(900)

PATH_BY_NAME = {
    f"example-{name}": path.replace("worker", "web").replace("host1", "n2")
    for name, path in user_actions.PATH_BY_NAME.items()
}


def build_healthy_cluster():
    """Return a dashboard of three nodes and three projects whose data is backed up."""
    objects = []
    for number, cpu_millis in ((1, 900), (2, 1_500), (3, 500)):
        node = a_screen_node(number, cpu_millis=cpu_millis)
        capacity = replace(node.info.capacity, disk_bytes=160 * GIB)
        usage = replace(node.usage, memory_bytes=cpu_millis << 21, disk_bytes=cpu_millis << 25)
        node = replace(node, usage=usage, info=replace(node.info, capacity=capacity))
        objects.append(ObjectChange(node=node))
    running = (SlotStateCount(SlotState.RUNNING, 1),)
    for project, name, age_s, user, port in (
        ("shop", "web", 720, "ci", 0),
        ("blog", "ghost", 18_000, "ann", 0),
        ("metrics", "grafana", 260_000, "bob", 3000),
    ):
        spec = a_service(name, ports=(a_port(port, port),) if port else ())
        routes = () if port else (IngressRoute(f"{project}.example.com", 80),)
        spec = replace(spec, dray=replace(spec.dray, ingress=routes))
        record = a_record(spec, revision=2, project=project)
        record = replace(record, created_unix_s=NOW_S - age_s, by=user)
        objects.append(ObjectChange(service=Service(record, running, 1)))
        objects.append(ObjectChange(project=Project(project, slots=running)))
    dashboard, saved = diagnose(Dashboard(objects)), RunHistory(NOW_S - 10_800)
    backups = tuple(
        ProtectedVolume(*name.split("/"), target="offsite", schedule="@daily", backups=saved)
        for name in ("blog/content", "shop/pgdata", "shop/uploads")
    )
    copy = ReplicatedVolume("shop", "pgdata", replicas=(Replica("n3", age_s=8),))
    client = dashboard.client
    client.list_protected_volumes = respond_with(
        ListProtectedVolumesResponse(HEADER, backups, lists_unprotected=True)
    )
    client.list_replicated_volumes = respond_with(ListReplicatedVolumesResponse(HEADER, (copy,)))
    return dashboard


def test_a_failing_panel_leaves_the_rest_of_a_healthy_overview(tmp_path):
    """The picture before that failure is the manual's. Without a server, no verdict stays."""
    dashboard = build_healthy_cluster()
    with open_example(dashboard) as page:
        page.set_viewport_size({"width": 1280, "height": 600})
        user_actions.visit(page, "/")
        expect(page.locator("#verdict h1")).to_have_text("All is well")
        page.screenshot(path=SCREENSHOTS / "dashboard.png")
        assert not find_serious_violations(page, fetch_axe(tmp_path))
        dashboard.client.list_protected_volumes = respond_with(Unavailable("no response"))
        user_actions.visit(page, "/")
        assert page.locator(".error:visible").all_inner_texts() == ["no response"]
        expect(page.get_by_role("link", name="https://shop.example.com")).to_be_visible()
        page.route("**/api/**", lambda route: route.abort())
        expect(page.locator("#failure")).to_be_visible()
        for text in ("All is well", "no problems"):
            expect(page.get_by_text(text)).to_be_hidden()


def test_an_admin_reverts_a_crash_from_the_overview_and_a_viewer_has_no_buttons(tmp_path):
    """Every page is accessible, and fits a phone."""
    dashboard = diagnose(Dashboard(), CRASH)
    with open_example(dashboard) as page:
        user_actions.check_every_page(page, fetch_axe(tmp_path), PATH_BY_NAME)
        user_actions.visit(page, "/")
        user_actions.confirm(page, page.get_by_role("button", name="Revert to"), "web:1.3")
        expect(page.locator("#accepted")).to_contain_text("Accepted: Revert shop/web")
        assert dashboard.client.calls == [("revert", "shop", "web", 2)]
    dashboard = diagnose(Dashboard(), CRASH)
    dashboard.client.check_permissions = respond_with(CheckPermissionsResponse(HEADER))
    with open_example(dashboard) as page:
        assert not user_actions.list_actions(page, PATH_BY_NAME)
        user_actions.visit(page, f"/service?{WEB}")
        expect(page.locator("#diagnosis")).to_contain_text("dray revert shop/web")
