"""The dashboard that three nodes serve, in headless Chromium. Screenshots go to `.dev/web`."""

from __future__ import annotations

import json
import re

import pytest
from playwright.sync_api import expect

from tests.e2e.cluster import Failed
from tests.e2e.secure_cluster import joined_cluster_on
from tests.upstream.web import user_actions
from tests.upstream.web.browser import SCREENSHOTS, find_serious_violations
from tests.upstream.web.shared_dashboard_cluster import (
    BANK,
    CRASH_LINE,
    DESKTOP,
    HOST,
    PHONE,
    SIBLING,
    chromium_with_names,
    enable_dashboard,
    set_up_team,
)

pytestmark = pytest.mark.timeout(1_800)

# Runs on the sibling's page. It is given a valid token, so that only the origin is wrong.
CALL_FROM_PAGE = """async ([host, token]) => {
  const headers = { Authorization: `Bearer ${token}` };
  const fetched = await fetch(`https://${host}/api/panels/projects`, { headers }).catch(() => null);
  const url = `wss://${host}/api/shell?project=shop&service=web`;
  const socket = new WebSocket(url, ["dray", token]);
  const opened = await new Promise((end) => (socket.onopen = socket.onerror = (e) => end(e.type)));
  return [fetched?.status ?? "refused", opened];
}"""


def log_in_at_provider(page, account):
    """Go through the provider's forms."""
    page.get_by_role("button", name="single sign-on").click()
    page.locator("[name=login]").fill(account)
    page.locator("[name=password]").fill("any")
    page.get_by_role("button", name="Sign-in").click()
    page.get_by_role("button", name="Continue").click()


def read_audit_log(cluster):
    """Return the lines of all schedulers."""
    logs = "".join(cluster.log(host, "scheduler") for host in cluster.lab.hosts)
    return [json.loads(line) for line in logs.splitlines() if line.startswith("{")]


def has_shell(cluster, service):
    """Return whether an interactive shell runs in a service's container."""
    return bool(re.search(r"(?m)\bsh\s*$", cluster.dray("exec", service, "ps")))


def check_refused_logins(team):
    """A used link, an account that is not mapped and an unverified address get no session."""
    link = team.cluster.dray("web", "link").strip()
    with team.open(link) as page:
        page.locator(".identity").wait_for()
        token = page.evaluate("localStorage.token")
        page.get_by_role("button", name="Log out").click()
        expect(page).to_have_url(f"https://{HOST}/login")
        page.evaluate("(token) => localStorage.token = token", token)
        page.goto("/projects", wait_until="commit")
        expect(page).to_have_url(f"https://{HOST}/login")
        page.goto(link)
        expect(page.locator("#failure")).to_contain_text("was used")
        for scheme, size in (("light", DESKTOP), ("dark", PHONE)):
            page.emulate_media(color_scheme=scheme)
            page.set_viewport_size(size)
            page.screenshot(path=SCREENSHOTS / f"login-{size['width']}-{scheme}.png")
            assert not find_serious_violations(page, team.axe)
        for account, reason in (("eve", "not mapped"), ("unverified-tina", "has not verified")):
            log_in_at_provider(page, account)
            expect(page.locator("#failure")).to_contain_text(reason)
            page.context.clear_cookies()


def check_viewer(team):
    """An alert's link leads through the provider to the crash loop; a viewer can only read."""
    team.cluster.wait(lambda: "shop/worker" in team.alerts.read_text(), "an alert")
    alerts = map(json.loads, team.alerts.read_text().splitlines())
    urls = {item["subject"]: item["url"] for alert in alerts for item in alert["problems"]}
    with team.open(urls["shop/worker"], PHONE) as page:
        log_in_at_provider(page, "bob")
        expect(page.locator("h1")).to_have_text("shop / worker")
        expect(page.locator(".identity")).to_have_text("vera")
        expect(page.locator("#diagnosis")).to_contain_text("dray revert shop/worker")
        page.locator("#summary").get_by_role("link", name="Logs").click()
        expect(page.locator(".log")).to_contain_text(CRASH_LINE)
        assert not user_actions.list_actions(page)
        assert not user_actions.list_failed_panels(page)
        user_actions.press(page, page.get_by_role("button", name="Connect"))
        expect(page.locator("#shell-state")).to_contain_text("Refused: vera is a viewer")


def check_tenant(team):
    """A tenant sees and repairs only her project, and loses her open shell with her user."""
    with team.open("/projects") as page:
        log_in_at_provider(page, "tina")
        expect(page.locator("#projects")).to_contain_text("shop")
        expect(page.locator("main")).not_to_contain_text("bank")
        assert user_actions.list_failed_panels(page) == {"silences"}
        user_actions.visit(page, "/spec?project=bank")
        expect(page.locator("#spec")).to_contain_text("Refused: tina may not see")
        user_actions.repair_crash_loop(page, "shop/mailer")
        assert team.cluster.json("history", "shop/mailer")[0]["by"] == "tina"
        assert has_shell(team.cluster, "shop/mailer")
        team.cluster.dray("user", "rm", "tina")
        expect(page).to_have_url(f"https://{HOST}/login", timeout=20_000)
        team.cluster.wait(lambda: not has_shell(team.cluster, "shop/mailer"), "the shell exits")
    lines = [line for line in read_audit_log(team.cluster) if line.get("user") == "tina"]
    calls = {(line["event"], line.get("method"), line.get("web_login")) for line in lines}
    for event, method in (
        ("call", "RevertService"),
        ("call", "Exec"),  # its end, by the scheduler or the dashboard, whichever notices first
        ("web login", None),
    ):
        assert (event, method, "tina@example.com") in calls


def check_sibling(page, cluster):
    """A site of the same cluster gets nothing, and its wildcard does not answer for the name."""
    token = page.evaluate("localStorage.token")
    assert page.evaluate(CALL_FROM_PAGE, [HOST, token]) == [200, "open"]
    sibling = page.context.new_page()
    assert sibling.goto(f"https://{SIBLING}/").ok
    assert sibling.evaluate(CALL_FROM_PAGE, [HOST, token]) == ["refused", "error"]
    sibling.goto(f"http://{HOST}/login")
    expect(sibling).to_have_url(f"https://{HOST}/login")
    sibling.close()
    logged = cluster.dray("logs", "-p", "dray-ingress")  # every viewer can read it
    assert ("/api/shell" in logged, token in logged) == (True, False)
    with pytest.raises(Failed, match="host name of the cluster's dashboard"):
        cluster.up(BANK.replace("{image", f'{{x-ports: ["{HOST}:80/https"], image'))


def check_power_cuts(page, cluster):
    """The open page moves to another node's address; without a quorum it shows its age."""
    address = page.goto("/nodes").server_addr()["ipAddress"]
    expect(page.locator("#nodes")).to_contain_text("ready")
    lost = next(host for host in cluster.lab.hosts if host.address == address)
    page.evaluate("window.isSamePage = true")
    lost.power_off()
    expect(page.locator("#nodes tr", has_text=lost.name)).to_contain_text("down")
    expect(page.locator("#failure")).to_be_hidden()
    with page.expect_response("**/api/panels/nodes*") as moved:
        assert page.evaluate("window.isSamePage")  # neither a reload nor a login came between
    assert moved.value.ok
    assert moved.value.server_addr()["ipAddress"] != address
    address = page.reload().server_addr()["ipAddress"]
    expect(page.locator("#nodes tr", has_text=lost.name)).to_contain_text("down")
    next(host for host in cluster.lab.hosts if host.is_on() and host.address != address).power_off()
    warning = re.compile(r"no leader.* the state of \d+ s ago")
    expect(page.locator("#status")).to_contain_text(warning)
    expect(page.locator("#nodes")).to_contain_text(lost.name)
    page.screenshot(path=SCREENSHOTS / "no-leader.png")
    page.reload()
    expect(page.locator("#status")).to_contain_text("no leader")


def list_checks(team):
    """Return the checks by name, in their order."""
    cluster = team.cluster

    def as_admin(size, check, *arguments):
        def run():
            with team.log_in(size=size) as page:
                check(page, *arguments)

        return run

    return {
        "sibling": as_admin(DESKTOP, check_sibling, cluster),
        "logins": lambda: check_refused_logins(team),
        "job": as_admin(PHONE, user_actions.check_job),
        "shell": as_admin(PHONE, user_actions.check_shell, cluster),
        "restore": as_admin(PHONE, user_actions.check_backup_and_restore, cluster),
        "viewer": lambda: check_viewer(team),
        "silence": as_admin(PHONE, user_actions.check_silence, cluster),
        "tenant": lambda: check_tenant(team),
        "pages": as_admin(DESKTOP, user_actions.check_every_page, team.axe),
        "repair": as_admin(PHONE, user_actions.repair_crash_loop, "shop/worker"),
        "overview": as_admin(DESKTOP, user_actions.check_healthy_overview),
    }


def test_admin_tenant_and_viewer_use_the_shared_dashboard(lab_factory, tmp_path, subtests):
    """An admin, a tenant and a viewer use it on a busy cluster."""
    lab = lab_factory(3)
    with set_up_team(lab, tmp_path) as team:
        for name, check in list_checks(team).items():
            with subtests.test(name):
                check()
        logs = "".join(team.cluster.log(host, "node") for host in lab.hosts)
        assert not [line for line in logs.splitlines() if "dashboard's server" in line]


def test_the_dashboard_handles_the_loss_of_its_node_and_of_quorum(lab_factory, tmp_path):
    """The serving node loses power, and then a second of the three managers."""
    lab = lab_factory(3)
    with joined_cluster_on(lab, 3) as cluster, chromium_with_names(lab, tmp_path) as browser:
        enable_dashboard(cluster)
        page = browser.new_page(base_url=f"https://{HOST}", ignore_https_errors=True)
        page.goto(cluster.dray("web", "link").strip())
        expect(page.locator(".identity")).to_have_text("admin")
        check_power_cuts(page, cluster)
