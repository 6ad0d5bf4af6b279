"""Starts `dray web` and headless Chromium, for tests and benchmarks."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shlex
import shutil
import socket
import subprocess
import tarfile
import threading

from playwright.sync_api import expect, sync_playwright

from dray.cli.web.serving import create_server
from tests.conventions.tree import TOP
from tests.e2e.cluster import DRAY
from tests.lab.process import program_environment

AXE = "axe-core@4.14.1"
TIMEOUT_MS = 120_000
SCREENSHOTS = TOP / ".dev" / "web"
MARKUP = "<script>alert(1)</script><img src=x onerror=alert(2)>"


@contextlib.contextmanager
def chromium(directory=None, network_pid=None):
    """Yield the Chromium on PATH; with `network_pid`, in that process's network namespace.

    The script that enters the namespace is written to `directory`.
    """
    program = shutil.which("chromium")
    assert program, "install Chromium: apt install chromium"
    if network_pid is not None:
        wrapper = directory / "chromium"
        command = shlex.join(("nsenter", f"--net=/proc/{network_pid}/ns/net", program))
        wrapper.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        wrapper.chmod(0o700)
        program = wrapper
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=["--disable-gpu"])
        try:
            yield browser
        finally:
            browser.close()


@contextlib.contextmanager
def dashboard(cluster, log, **variables):
    """Run `dray web` as an outside client; yield a function that returns its newest link."""
    environment = program_environment({**cluster.access, **variables})
    with log.open("wb") as output:
        process = cluster.lab.switch_popen(
            [*DRAY, "web"], stdout=output, stderr=output, environment=environment
        )

    def get_link():
        return re.findall(r"http://\S+", log.read_text())[-1]

    try:
        cluster.wait(lambda: "#login=" in log.read_text() or process.poll() is not None, "a link")
        assert process.poll() is None, log.read_text()
        yield get_link
    finally:
        process.terminate()
        process.wait(30)
    assert "Traceback" not in log.read_text(), log.read_text()


@contextlib.contextmanager
def open_page(browser, link):
    """Yield a page that has logged in; fail for script errors, dialogs and foreign requests."""
    address, faults = link.partition("/#")[0], []
    context = browser.new_context(base_url=address, viewport={"width": 1280, "height": 800})
    page = context.new_page()
    page.on("pageerror", faults.append)
    page.on("dialog", lambda dialog: (faults.append(dialog.message), dialog.dismiss()))
    page.on("console", lambda note: "Content Security" in note.text and faults.append(note.text))
    page.on("request", lambda sent: sent.url.startswith(address) or faults.append(sent.url))
    try:
        page.goto(link)
        yield page
        assert not faults
        assert not context.cookies()
    finally:
        page.screenshot(path=SCREENSHOTS / "last.png")
        context.close()


@contextlib.contextmanager
def open_example(dashboard):
    """Serve a fake dashboard on loopback, and yield a page that has logged in."""
    server = create_server(dashboard.app)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        link = f"http://127.0.0.1:{listener.getsockname()[1]}/#login={dashboard.codes[-1]}"
        thread = threading.Thread(target=lambda: asyncio.run(server.serve([listener])))
        thread.start()
        try:
            with chromium() as browser, open_page(browser, link) as page:
                expect(page.locator(".identity")).to_be_attached()
                yield page
        finally:
            server.should_exit = True
            thread.join()


def fetch_axe(directory):
    """Return the script of the accessibility checker axe, from npm."""
    command = ["npm", "pack", "--silent", "--prefer-offline", AXE]
    packed = subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True)
    with tarfile.open(directory / packed.stdout.strip()) as archive:
        return archive.extractfile("package/axe.min.js").read().decode()


def find_serious_violations(page, axe):
    """Return the serious and critical findings of axe on a page."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(axe)
    violations = page.evaluate("axe.run({preload: false, resultTypes: ['violations']})")
    return [
        (violation["id"], node["html"][:200], node["failureSummary"])
        for violation in violations["violations"]
        if violation["impact"] in ("serious", "critical")
        for node in violation["nodes"][:3]
    ]
