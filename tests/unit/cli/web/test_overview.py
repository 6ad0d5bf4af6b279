"""The overview, the diagnosis with its buttons, and the addresses of services."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from html import unescape

import pytest

from dray.cli.views.metrics import METRICS
from dray.cli.web import permissions
from dray.cli.web.permissions import TTL_S
from dray.cli.web.service_urls import list_addresses
from dray.errors import Unavailable
from dray.model import IngressRoute, PortProtocol, PublishedPort
from dray.views import (
    CheckPermissionsResponse,
    ListBackupTargetsResponse,
    ListProtectedVolumesResponse,
    ObjectChange,
    Problem,
    Project,
    ProtectedVolume,
    RunHistory,
)
from tests.support.tui.fake_cluster import HEADER, NOW_S, a_screen_node, shop
from tests.unit.cli.web.fake_dashboard import (
    CRASH,
    MARKUP,
    REVERT,
    WEB,
    Dashboard,
    diagnose,
    respond_with,
)


async def get_panel(dashboard, name):
    """Return the HTML of a panel of shop/web."""
    reply = await dashboard.request("GET", f"/api/panels/{name}?{WEB}")
    assert reply.status == 200, reply.text
    return reply.text


async def test_the_overview_of_a_healthy_cluster_has_nodes_urls_data_and_deployments():
    """The verdict comes first."""
    panels = await diagnose(Dashboard()).load("/")
    assert [*panels][:2] == ["status", "verdict"]
    assert "<h1>All is well</h1>" in panels["verdict"]
    assert 'title="1.2 of 4"' in panels["overview-nodes"]
    assert 'href="http://192.0.2.1:8080"' in panels["overview-projects"]
    assert "1 volume has no backup" in panels["overview-data"]
    assert "updated by ann" in panels["overview-deployments"]


async def test_the_overview_names_the_site_and_puts_a_consequence_below_its_cause():
    """The two count as one problem."""
    effect = replace(
        CRASH,
        subject="shop/api",
        headline="shop/api is unhealthy",
        caused_by=f"{CRASH.kind} {CRASH.subject}",
        down_sites=("https://shop.test",),
    )
    panels = await diagnose(Dashboard(), CRASH, effect).load("/")
    assert "1 problem<" in panels["status"]
    heading, card = panels["verdict"].split("<article")
    assert "Down: https://shop.test" in heading
    assert "shop/api is unhealthy" in card


async def test_a_lost_connection_ends_the_verdict_but_not_the_lists():
    """No call is made, since it would wait for a scheduler."""
    dashboard = diagnose(Dashboard())
    dashboard.cluster.mark_disconnected("refused", NOW_S - 5)
    dashboard.client.check_permissions = respond_with(AssertionError())
    assert "<h1>Unknown" in await get_panel(dashboard, "verdict")
    assert ">n1<" in await get_panel(dashboard, "overview-nodes")


async def test_the_overview_of_500_nodes_and_projects_shows_the_worst_and_links_to_all():
    """They are the last by name."""
    nodes = [a_screen_node(number) for number in range(4, 499)]
    nodes = [replace(node, usage=replace(node.usage, memory_bytes=1)) for node in nodes]
    nodes += (a_screen_node(499, cpu_millis=3_900), a_screen_node(500, condition="DOWN"))
    projects = [ObjectChange(project=Project(f"app{number}")) for number in range(498)]
    dashboard = Dashboard([*shop(), *projects, *(ObjectChange(node=node) for node in nodes)])
    panels = await diagnose(dashboard, *[CRASH] * 40).load("/")
    assert all(f">{name}<" in panels["overview-nodes"] for name in ("n499", "n500"))
    assert ">shop<" in panels["overview-projects"]
    html = "".join(panels.values())
    assert all(f"All {text}<" in html for text in ("500 nodes", "500 projects", "40 problems"))
    assert len(html) < 25_000


async def test_a_failing_or_missing_backup_comes_before_a_good_one():
    """An empty list means that there is no data."""
    dashboard, saved = Dashboard(), RunHistory(NOW_S - 60)
    volumes = (
        ProtectedVolume("shop", "good", target="nas", schedule="@daily", backups=saved),
        ProtectedVolume("shop", "new", target="nas", schedule="@daily"),
        ProtectedVolume(
            "shop",
            "refused",
            target="nas",
            schedule="@daily",
            backups=replace(saved, problem="full"),
        ),
    )
    reply = ListProtectedVolumesResponse(HEADER, volumes, lists_unprotected=True)
    dashboard.client.list_protected_volumes = respond_with(reply)
    html = await get_panel(dashboard, "overview-data")
    assert re.findall(r">shop/(\w+)<", html) == ["refused", "new", "good"]
    dashboard.client.list_protected_volumes = respond_with(ListProtectedVolumesResponse(HEADER))
    html = await get_panel(dashboard, "overview-data")
    assert "No service keeps data" in html


@pytest.mark.parametrize("panel", ["diagnosis", "problems", "verdict"])
async def test_the_next_step_is_a_button_or_else_a_command(panel):
    """A viewer gets the command, and so does everybody for a kind of a later release."""
    admin, viewer = diagnose(Dashboard(), CRASH), diagnose(Dashboard(), CRASH)
    html = await get_panel(admin, panel)
    for text in ("10 times", MARKUP, "web:1.3 → web:1.4", ">no such table<", "dray repair"):
        assert unescape(html).count(text) == 1, text
    assert "<script>" not in html
    assert html.index("Revert to revision 2") < html.index("dray repair")
    form = re.search(r'(?s)<form data-action="revert">.*?</form>', html)[0]
    fields = re.findall(r'name="(\w+)" value="(\w+)"', form)
    assert dict(fields) == {"project": "shop", "service": "web", "revision": "2"}
    viewer.client.check_permissions = respond_with(CheckPermissionsResponse(HEADER))
    assert f"<code>{REVERT.command}</code>" in await get_panel(viewer, panel)


async def test_a_viewer_has_no_button_on_any_page():
    """Nor a link to a shell, or an empty column for buttons."""
    dashboard = diagnose(Dashboard(), CRASH)
    dashboard.client.check_permissions = respond_with(CheckPermissionsResponse(HEADER))
    panels = await dashboard.load_all()
    assert not [name for name, html in panels.items() if re.search("data-action|/shell", html)]
    assert not any("ACTION" in panels[name] for name in ("nodes", "replicas"))


async def test_backups_that_cannot_be_listed_are_explained_and_not_requested():
    """A viewer may not list them, and a new cluster has no target."""
    page = "/volume?project=shop&volume=data"
    viewer, admin = Dashboard(), Dashboard()
    viewer.client.list_backups = admin.client.list_backups = respond_with(AssertionError())
    viewer.client.check_permissions = respond_with(CheckPermissionsResponse(HEADER))
    assert "Your role" in (await viewer.load(page))["backups"]
    admin.client.list_backup_targets = respond_with(ListBackupTargetsResponse(HEADER))
    panels = await admin.load(page)
    assert "dray backup-target add" in panels["backups"]
    assert not panels["backup-now"].strip()


async def test_the_page_of_a_node_opens_with_its_problems():
    """An alert about a node links to it."""
    down = Problem("node-down", "node n2", node="n2", headline="node n2 is down")
    dashboard = diagnose(Dashboard(), CRASH, down)
    html = (await dashboard.load("/node?node=n2"))["own-problems"]
    assert (down.headline in html, CRASH.headline in html) == (True, False)
    assert not (await dashboard.load("/node?node=n1"))["own-problems"].strip()


async def test_a_volume_without_a_backup_stays_listed_while_its_node_is_down():
    """Only the scheduler knows of it then."""
    objects = [item for item in shop() if not (item.node and item.node.record.name == "n2")]
    dashboard = Dashboard([*objects, ObjectChange(node=a_screen_node(2, condition="DOWN"))])
    for page in ("/volumes", "/node?node=n2"):
        html = (await dashboard.load(page))["volumes"]
        assert html.count(">n2</a>") == 1
        assert "n2 is skipped" in html


async def test_a_panel_stops_waiting_for_a_cluster_that_does_not_respond(monkeypatch):
    """The browser would keep its former content."""
    monkeypatch.setattr("dray.cli.web.routes.OUTAGE_CHECK_INTERVAL_S", 0.001)
    dashboard = Dashboard()

    async def list_problems(**_):
        dashboard.cluster.mark_disconnected("refused", NOW_S - 5)
        await asyncio.Event().wait()

    dashboard.client.list_problems = list_problems
    reply = await dashboard.request("GET", "/api/panels/verdict")
    assert (reply.status, "unknown until" in reply.text) == (502, True)


async def test_buttons_follow_a_changed_role_and_survive_a_failed_query():
    """After a failure, the last known permissions hold. Without any, the header says why."""
    dashboard = Dashboard()
    allowed = await dashboard.client.check_permissions(sorted(permissions._RPCS), ["", "shop"])
    for result, has_buttons, has_notice in (
        (Unavailable("gone"), True, True),
        (Unavailable("gone"), True, True),
        (allowed, True, False),
        (Unavailable("gone"), True, False),
        (CheckPermissionsResponse(HEADER), False, False),
        (Unavailable("gone"), False, False),
    ):
        dashboard.client.check_permissions = respond_with(result)
        await dashboard.clock.advance(TTL_S + 1)
        assert ("data-action" in await get_panel(dashboard, "summary")) is has_buttons
        assert ("has failed: gone" in await get_panel(dashboard, "status")) is has_notice


def test_only_addresses_that_a_browser_can_open_are_links():
    """The database runs on n2."""
    objects = Dashboard().cluster.displayed
    service = objects.services["shop/db"]
    ports = (
        PublishedPort(5432, 5432),
        PublishedPort(53, 53, protocol=PortProtocol.UDP),
        PublishedPort(80, 81, host_ip="127.0.0.1"),
        PublishedPort(80, 82, app_protocol="javascript"),
        PublishedPort(443, 83, host_ip="2001:db8::1"),
    )
    routes = (IngressRoute("*.example.com", 80), IngressRoute("db.example.com", 80))
    spec = service.record.spec
    spec = replace(spec, ports=ports, dray=replace(spec.dray, ingress=routes))
    objects.services["shop/db"] = replace(service, record=replace(service.record, spec=spec))
    assert list_addresses(objects, {"shop"})["shop/db"] == [
        ("https://db.example.com", True),
        ("https://[2001:db8::1]:83", True),
        ("https://*.example.com", False),
        ("192.0.2.2:5432", False),
        ("192.0.2.2:53/udp", False),
        ("127.0.0.1:81", False),
        ("192.0.2.2:82", False),
    ]


@pytest.mark.parametrize("highest", [0, 1, 17, 999, 5_000, 3 << 30])
def test_the_labels_of_an_axis_differ(highest):
    """Also for an idle service."""
    for metric in METRICS:
        top = metric.choose_axis_top([0, highest])
        assert top >= highest
        assert len({metric.format_value(value) for value in (0, top / 2, top)}) == 3
