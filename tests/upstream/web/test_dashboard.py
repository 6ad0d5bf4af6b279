"""The dashboard in headless Chromium, against a real cluster."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from tests.e2e.cluster import DRAY
from tests.e2e.hosts import TOKEN
from tests.e2e.secure_cluster import joined_cluster_on
from tests.lab.process import program_environment
from tests.upstream.web.browser import MARKUP, SCREENSHOTS, chromium, dashboard, open_page
from tests.upstream.web.shared_dashboard_cluster import PHONE

pytestmark = pytest.mark.timeout(900)

CRASH_LINE = "fatal: relation orders_archive does not exist"
SHOP = """
name: shop
services:
  web:
    image: dray-test/web:1
    environment: {{RELEASE: "{release}"}}
    ports: ["8000:80"]
    deploy: {{replicas: 2, update_config: {{monitor: 1s}}}}
    x-dray: {{blue_green: true}}
  db:
    image: dray-test/busybox:1
    command: [sh, -c, "echo '{markup}'; echo ready; exec sleep 9999"]
    stop_grace_period: 1s
    volumes: [data:/data]
    deploy: {{update_config: {{monitor: 1s}}}}
volumes: {{data: {{}}}}
"""
BILLING = f"""
name: billing
services:
  worker:
    image: dray-test/busybox:1
    command: [sh, -c, "echo connecting to db:5432; echo '{CRASH_LINE}' >&2; exit 1"]
    restart: always
"""
NOTES = """
name: notes
services:
  app:
    image: dray-test/busybox:1
    command: [sh, -c, "httpd -p 80; {command}"]
    restart: unless-stopped
    ports: ["8100:80"]
    volumes: [data:/data]
volumes: {{data: {{}}}}
"""
LARGE = """
name: large
services:
  web:
    image: dray-test/web:1
    deploy: {replicas: 2000, placement: {constraints: [node.labels.absent == yes]}}
"""


def act(page, button):
    """Press an action's button, and confirm it."""
    button.click()
    title = page.locator("dialog[open] h2").inner_text()
    page.get_by_role("button", name="Confirm").click()
    expect(page.locator("#accepted")).to_have_text(f"Accepted: {title}")


def check_problem_leads_to_log_line(page):
    """The problem appears without a reload; two clicks show the line, and a search finds it."""
    page.locator("#verdict").get_by_role("link", name="billing/worker").first.click()
    expect(page.locator("#diagnosis")).to_contain_text(CRASH_LINE)
    page.locator("#summary").get_by_role("link", name="Logs").click()
    expect(page.locator(".log")).to_contain_text(CRASH_LINE)
    page.keyboard.press("/")
    page.keyboard.type("ORDERS_\n")
    expect(page.locator(".log")).not_to_contain_text("connecting")
    expect(page.locator(".log")).to_contain_text(CRASH_LINE)
    page.get_by_label("Previous containers").check()
    page.get_by_label("Search").fill("")
    page.get_by_role("button", name="Show").click()
    expect(page.locator(".log")).to_contain_text("connecting")
    page.goto("/logs?project=billing&pattern=1&search=(")
    expect(page.locator("#logs .error")).to_be_visible()


def check_revert_of_crashing_update(page, cluster):
    """Of a plain file, whose update has stopped the only container: the next step is a button."""
    cluster.up(NOTES.format(command="exec sleep 9999"))
    cluster.up(NOTES.format(command=f"echo '{CRASH_LINE}'; exit 1"), "--detach")
    page.goto("/")
    expect(page.locator("#overview-data")).to_contain_text("notes/")
    expect(page.locator("#overview-projects a[href$=':8100']")).to_be_visible()
    page.goto("/service?project=notes&service=app")
    diagnosis = page.locator("#diagnosis")
    expect(diagnosis).to_contain_text("revision 2 was deployed")
    expect(diagnosis).to_contain_text(CRASH_LINE)
    revert = diagnosis.get_by_role("button", name="Revert to revision 1").first
    expect(revert).to_be_in_viewport()
    page.screenshot(path=SCREENSHOTS / "crashing-update.png", full_page=True)
    act(page, revert)
    expect(diagnosis).to_contain_text(re.compile("All is well|All containers run"))
    assert [task["state"] for task in cluster.tasks("notes", "app")] == ["running"]


def check_markup_stays_text(page):
    """In a log line, a label and a name from the URL."""
    for path, where in (
        ("/logs?project=shop&service=db", ".log"),
        ("/nodes", "#nodes"),
        (f"/service?project=shop&service={MARKUP}", "#summary"),
    ):
        page.goto(path)
        expect(page.locator(where)).to_contain_text(MARKUP)
        assert not page.locator("main script, main img").count()


def check_service_actions(page, cluster):
    """Each has its effect on the cluster, and the page follows."""
    page.goto("/service?project=shop&service=web")
    page.get_by_label("Replicas", exact=True).fill("3")
    act(page, page.get_by_role("button", name="Scale"))
    expect(page.locator("#replicas td.state")).to_have_text(["running"] * 3)
    cluster.up(SHOP.format(release=2, markup=MARKUP), "--detach")
    cluster.wait(
        lambda: (cluster.json("explain", "shop/web")["rollout"]["canary"] or {}).get("is_held"),
        "the update waits",
    )
    act(page, page.get_by_role("button", name="Promote"))
    cluster.wait(
        lambda: cluster.json("history", "shop/web")[0]["traffic_percent"] in (100, None),
        "the traffic is switched",
    )
    page.get_by_role("link", name="Diff").first.click()
    expect(page.locator("#diff")).to_contain_text("RELEASE")
    act(page, page.locator("#history").get_by_role("button", name="Revert").first)
    expect(page.locator("#history")).to_contain_text("reverted to 2")
    page.goto("/service?project=shop&service=db")
    (before,) = cluster.tasks("shop", "db")
    act(page, page.get_by_role("button", name="Restart"))
    cluster.wait(lambda: cluster.tasks("shop", "db")[0]["revision"] > before["revision"], "restart")
    page.locator("#history").get_by_role("button", name="Revert").first.click()
    expect(page.locator("dialog[open] h2")).to_contain_text("Revert")
    cluster.dray("scale", "shop/db=0")
    page.get_by_role("button", name="Confirm").click()
    expect(page.locator("dialog .error")).to_contain_text("has changed since this preview")
    page.keyboard.press("Escape")
    cluster.dray("scale", "shop/db=1")


def check_drain_by_keyboard(page, cluster):
    """The focus survives updates of the list."""
    page.keyboard.press("4")
    button = page.get_by_role("button", name="Drain").last
    button.focus()
    cluster.dray("node", "label", cluster.lab.hosts[-1].name, "zone=b")
    expect(page.locator("#nodes")).to_contain_text("zone=b")
    page.keyboard.press("Enter")
    expect(page.locator("dialog")).to_be_visible()
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    cluster.wait(lambda: cluster.json("node", "ls")[-1]["availability"] == "drain", "drain")
    act(page, page.get_by_role("button", name="Activate"))


def check_2000_tasks(page, cluster):
    """The page stays small; then the service is removed under an open confirmation."""
    cluster.up(LARGE, "--detach")
    page.goto("/service?project=large&service=web")
    expect(page.locator("#replicas")).to_contain_text("50 of 2000")
    assert page.locator("*").count() < 4_000
    page.get_by_label("Filter replicas").fill("web.1999")
    page.keyboard.press("Enter")
    expect(page.locator("#replicas tbody th")).to_have_text(["web.1999"])
    page.get_by_role("button", name="Restart").click()
    expect(page.locator("dialog h2")).to_have_text("Restart large/web")
    cluster.dray("down", "-p", "large")
    page.get_by_role("button", name="Confirm").click()
    expect(page.locator("dialog .error")).to_contain_text("Failed: ")


def check_viewer_cannot_act(browser, cluster, directory):
    """A viewer has no buttons, and the cluster refuses a request. A removed user's server exits."""
    (token,) = TOKEN.findall(cluster.dray("user", "add", "eve", "--role", "viewer"))
    home, log = str(directory / "eve"), directory / "eve.log"
    cluster.lab.switch_exec(
        [*DRAY, "login", cluster.lab.hosts[0].address],
        environment=program_environment({"XDG_CONFIG_HOME": home, "DRAY_TOKEN": token}),
    )
    before = cluster.json("history", "shop/db")[0]["revision"]
    with (
        dashboard(cluster, log, XDG_CONFIG_HOME=home) as get_link,
        open_page(browser, get_link()) as page,
    ):
        expect(page.locator("#status")).to_contain_text("eve at")
        page.goto("/service?project=shop&service=db")
        expect(page.locator("#summary")).to_contain_text("Logs")
        expect(page.locator("[data-action]")).to_have_count(0)
        status = page.evaluate(
            """async () => (await fetch("/api/apply/restart?project=shop&service=db",
            {method: "POST", headers: {Authorization: `Bearer ${localStorage.token}`}})).status"""
        )
        assert status == 403
        cluster.dray("user", "rm", "eve")
        expect(page.locator("#failure")).to_contain_text("eve was removed")
        expect(page.locator("#failure")).to_contain_text("last updated at")
    assert cluster.json("history", "shop/db")[0]["revision"] == before


def test_an_admin_can_use_every_action_and_a_viewer_none(lab_factory, tmp_path):
    """An admin finds a crash and uses every action; a used link and a viewer get nowhere."""
    lab = lab_factory(4)  # a node has addresses for 508 tasks
    with (
        joined_cluster_on(lab, 1) as cluster,
        chromium(tmp_path, lab.switch.pid) as browser,
        dashboard(cluster, tmp_path / "web.log") as get_link,
    ):
        link = get_link()
        with open_page(browser, link) as page:
            expect(page.locator("#verdict h1")).to_have_text(
                re.compile("All is well|All containers run")
            )
            assert "login" not in page.url
            cluster.up(BILLING, "--detach")
            cluster.up(SHOP.format(release=1, markup=MARKUP))
            check_problem_leads_to_log_line(page)
            check_revert_of_crashing_update(page, cluster)
            cluster.dray("node", "label", lab.hosts[0].name, f"note={MARKUP}")
            check_markup_stays_text(page)
            page.set_viewport_size(PHONE)
            check_service_actions(page, cluster)
            check_drain_by_keyboard(page, cluster)
            check_2000_tasks(page, cluster)
        with open_page(browser, link) as stranger:
            expect(stranger.locator("#failure")).to_contain_text("works once")
        check_viewer_cannot_act(browser, cluster, tmp_path)
