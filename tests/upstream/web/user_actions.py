"""What a user who has logged in does on the dashboard's pages, mostly by keyboard."""

from __future__ import annotations

import itertools
import re

import pytest
from playwright.sync_api import expect

from tests.upstream.web.browser import MARKUP, SCREENSHOTS, find_serious_violations
from tests.upstream.web.shared_dashboard_cluster import CRASH_LINE, DESKTOP, PHONE, SECRET, SIBLING

WEB, DATA = "project=shop&service=web", "/volume?project=shop&volume=data"
PATH_BY_NAME = {
    "overview": "/",
    "problems": "/problems",
    "projects": "/projects",
    "project": "/projects?project=shop",
    "service": "/service?project=shop&service=worker&revision=2",
    "logs": "/logs?project=shop",
    "nodes": "/nodes",
    "node": "/node?node=host1",
    "domains": "/domains",
    "route": f"/route?{WEB}&route=https://shop.example.test&last=24h",
    "jobs": "/jobs",
    "runs": "/jobs?project=shop&service=report",
    "volumes": "/volumes",
    "volume": DATA,
    "events": "/events",
    "risks": "/risks",
    "spec": "/spec?project=shop",
    "shell": f"/shell?{WEB}",
}


def visit(page, path):
    """Open a page, and wait for its panels."""
    page.goto(path)
    expect(page.locator(".panel:not(.stale) .loading")).to_have_count(0)


def press(page, control):
    """Reach a link or button with Tab alone, and press Enter; it must be on the screen."""
    expect(control).to_be_visible()
    for _ in range(100):
        if control.evaluate("element => element === document.activeElement"):
            expect(control).to_be_in_viewport(ratio=0.9)
            page.keyboard.press("Enter")
            return
        page.keyboard.press("Tab")
    pytest.fail(f"Tab does not reach {control}")


def confirm(page, button, effect):
    """Press an action's button by keyboard, see its effect, and confirm it."""
    press(page, button)
    expect(page.locator("dialog[open] .content")).to_contain_text(effect)
    press(page, page.get_by_role("button", name="Confirm"))


def find_problem(page, subject):
    """Open the list of problems, and return the lasting one of a subject."""
    visit(page, "/problems")
    return page.locator(".problem:not(.ended)", has_text=subject).first


def check_silence(page, cluster):
    """A problem is silenced and unsilenced."""
    problem = find_problem(page, "shop/worker")
    confirm(page, problem.get_by_role("button", name="Silence"), "shop/worker")
    expect(problem).to_contain_text("silenced")
    assert cluster.json("alert", "ls")["silences"][0]["service"] == "worker"
    confirm(page, page.get_by_role("button", name="Unsilence"), "sent again")
    expect(page.locator("#silences")).to_contain_text("No alerts are silenced")


def repair_crash_loop(page, service):
    """By keyboard: find a crash loop, read its log, revert, and open a shell."""
    problem = find_problem(page, service)
    press(page, problem.get_by_role("link", name="Logs").first)
    expect(page.locator(".log")).to_contain_text(CRASH_LINE)
    press(page, page.locator("h1 a"))
    diagnosis = page.locator("#diagnosis")
    expect(diagnosis.get_by_role("group", name="Last log lines").first).to_contain_text(CRASH_LINE)
    confirm(page, diagnosis.get_by_role("button", name="Revert to revision 1").first, "command")
    expect(page.locator("#replicas td.state")).to_have_text(["running"])
    expect(page.locator("#summary .badge")).to_have_text("running")
    press(page, page.locator("#replicas").get_by_role("link", name="Shell"))
    expect(page.locator("#shell-state")).to_have_text("Connected.")
    page.keyboard.type("echo $((6 * 7))x\n")
    expect(page.locator("#terminal")).to_contain_text("42x")
    page.keyboard.press("Shift+Tab")
    expect(page.locator("#terminal textarea")).not_to_be_focused()


def check_shell(page, cluster):
    """Colours and sizes work under the policy, markup stays text, and leaving ends the shell."""
    terminal = page.locator("#terminal")
    page.goto(f"/shell?{WEB}&slot=2")
    expect(page.locator("#shell-state")).to_have_text("Not connected.")  # no link led here
    page.get_by_role("button", name="Connect").click()
    expect(page.locator("#shell-state")).to_have_text("Connected.")
    page.keyboard.type(
        rf"printf '\033[32m%s \033[38;2;255;128;0m%s\033[0m\n' aa bb; echo '{MARKUP}'"
    )
    page.keyboard.press("Enter")
    expect(terminal.locator(".xterm-fg-2")).to_have_css("color", "rgb(78, 154, 6)")
    expect(terminal.get_by_text("bb", exact=True)).to_have_css("color", "rgb(255, 128, 0)")
    assert not page.locator("main script, main img").count()
    page.screenshot(path=SCREENSHOTS / "shell-connected.png")
    page.set_viewport_size(DESKTOP)
    page.keyboard.type(
        "clear; until [ $(stty size | cut -d' ' -f2) -gt 120 ]; do sleep 1; done; yes\n"
    )
    expect(terminal.get_by_text("y", exact=True).first).to_be_visible()
    page.get_by_role("button", name="Ctrl-C").click()
    expect(terminal).to_contain_text("#")
    page.keyboard.type("exit 3\n")
    expect(page.locator("#shell-state")).to_contain_text("code 3")
    page.get_by_role("button", name="Connect").click()
    expect(page.locator("#shell-state")).to_have_text("Connected.")
    page.keyboard.type("sleep 4242\n")
    cluster.wait(lambda: "sleep 4242" in cluster.dray("exec", "shop/web.2", "ps"), "it runs")
    page.goto("/")
    cluster.wait(lambda: "sleep 4242" not in cluster.dray("exec", "shop/web.2", "ps"), "it ends")


def check_job(page):
    """A run's exit code and log follow from the list of jobs."""
    visit(page, "/jobs")
    confirm(page, page.get_by_role("button", name="Run now"), "shop/report")
    expect(page.locator("#jobs td.exit")).to_have_text("0")
    press(page, page.locator("#jobs").get_by_role("link", name="Logs"))
    expect(page.locator(".log")).to_contain_text("17 orders")


def check_backup_and_restore(page, cluster):
    """A failure is shown as one, a backup outlives its page, and a restore brings the data back."""

    def run(script):
        return cluster.dray("exec", "shop/db", "sh", "-c", script)

    back_up, error = page.get_by_role("button", name="Back up now"), page.locator("dialog .error")
    run("echo first >/data/word; touch /data/refuse")
    visit(page, "/volumes")
    press(page, page.get_by_role("link", name="shop/data"))
    confirm(page, back_up, "It is the first")
    expect(error).to_contain_text("Failed: ")
    page.keyboard.press("Escape")
    expect(page.locator("#volume .notice")).to_contain_text("is not backed up")
    run("mv /data/refuse /data/wait")
    confirm(page, back_up, "It is the first")
    expect(page.locator("#progress")).to_contain_text("In progress")
    page.goto("about:blank")
    run("rm /data/wait")
    cluster.wait(lambda: cluster.json("volume", "ls")[0]["backup"]["last_success"], "the backup")
    run("echo second >/data/word")
    visit(page, DATA)
    restore = page.get_by_role("button", name="Restore").last
    press(page, restore)
    expect(error).to_contain_text(re.compile("Nothing was changed.*shop/db"))
    page.keyboard.press("Escape")
    confirm(page, page.get_by_role("button", name="Stop"), "shop/db.1 stops")
    expect(page.locator("#volume .badge")).to_have_text("stopped")
    confirm(page, restore, "in place of its data")
    expect(page.locator("#progress")).to_contain_text("Done: the replaced data is in backup")
    page.screenshot(path=SCREENSHOTS / "restored.png")
    page.keyboard.press("Escape")
    confirm(page, page.get_by_role("button", name="Start"), "db: 1 replica")
    expect(page.locator("#volume .badge")).to_have_text("running")
    expect(page.locator("#events")).to_contain_text("restored on")
    assert run("cat /data/word") == "first\n"


def check_healthy_overview(page):
    """Once the failures are repaired, all is well, and the test's traffic and backup show."""
    visit(page, f"/service?{WEB}")
    expect(page.get_by_role("slider", name="CPU")).to_be_visible()
    visit(page, "/")
    expect(page.locator("#verdict h1")).to_have_text(re.compile("All is well|All containers run"))
    expect(
        page.locator("#overview-projects").get_by_role("link", name=SIBLING).first
    ).to_be_visible()
    expect(page.locator("#overview-data")).to_contain_text("ago, to nas")
    page.screenshot(path=SCREENSHOTS / "overview-healthy.png", full_page=True)


def check_every_page(page, axe, path_by_name=PATH_BY_NAME):
    """No panel fails, nothing is beside the screen, and axe finds nothing serious."""
    faults = []
    for name, path in path_by_name.items():
        visit(page, path)
        faults += page.locator(".error:visible").all_inner_texts()
        assert SECRET not in page.content(), name
        assert not page.locator("main script, main img").count(), name
        if path == "/nodes":  # with a dialog
            page.get_by_role("button", name="Drain").first.click()
            expect(page.locator("dialog[open]")).to_be_visible()
            faults += find_serious_violations(page, axe)
            page.keyboard.press("Escape")
        for size, scheme in itertools.product((DESKTOP, PHONE), ("light", "dark")):
            page.set_viewport_size(size)
            page.emulate_media(color_scheme=scheme)
            label = f"{name}-{size['width']}-{scheme}"
            page.screenshot(path=SCREENSHOTS / f"{label}.png", full_page=True)
            outside = page.locator("html, button, .button, nav a").evaluate_all(
                """all => all.filter(e => e.getBoundingClientRect().x + e.scrollWidth > innerWidth)
                .map(e => e.outerHTML.slice(0, 80))"""
            )
            is_checked = (size is PHONE) == (scheme == "dark")  # each size and each scheme once
            violations = find_serious_violations(page, axe) if is_checked else []
            faults += ((label, fault) for fault in (*outside, *violations))
    assert not faults, "\n".join(map(str, faults))


def list_actions(page, path_by_name=PATH_BY_NAME):
    """Visit every page; return the actions and shells that it offers."""
    offered = []
    for path in path_by_name.values():
        visit(page, path)
        offered += page.locator("[data-action], a[href^='/shell']").all_inner_texts()
    return offered


def list_failed_panels(page):
    """Visit every page; return the panels that show no data, each of which must be a refusal."""
    names = set()
    for path in PATH_BY_NAME.values():
        visit(page, path)
        for panel in page.locator(".panel.stale").all():
            assert panel.text_content().strip().startswith("Refused: "), path
            names.add(panel.get_attribute("id"))
    return names
