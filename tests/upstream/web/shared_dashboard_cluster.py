"""Sets up a busy cluster of three managers that serves the dashboard, its users and a browser."""

from __future__ import annotations

import contextlib
import shlex
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

from playwright.sync_api import Browser, expect, sync_playwright

from tests.e2e.cluster import Cluster
from tests.e2e.secure_cluster import joined_cluster_on
from tests.lab.images import Image, image_archive, program_files
from tests.upstream.web.browser import MARKUP, SCREENSHOTS, TIMEOUT_MS, fetch_axe
from tests.upstream.web.oidc_provider import openid_provider

CADDY = "dray-test/caddy:1"
HOST, SIBLING = "dray.example.test", "shop.example.test"
PHONE, DESKTOP = {"width": 390, "height": 800}, {"width": 1280, "height": 800}
CRASH_LINE = "fatal: no such queue: invoices"
SECRET = "hunter2"
DEPLOY_TIMEOUT_S = 180
SHOP = """
name: shop
x-common: &common
  image: dray-test/busybox:1
  stop_grace_period: 0s
  deploy: {update_config: {monitor: 0s, failure_action: continue}}
services:
  web:
    image: dray-test/web:1
    environment: {API_KEY: SECRET}
    labels: {note: "MARKUP"}
    x-ports: ["shop.example.test:80/https", "*.example.test:80/http"]
    deploy: {replicas: 6, update_config: {monitor: 0s}}
  db: {<<: *common, command: [sleep, 1d], volumes: ["data:/data"]}
  worker: &worker
    <<: *common
    restart: always
    command: [sh, -c, "COMMAND"]
  mailer: *worker
  shoppers:
    <<: *common
    command:
      - sh
      - -c
      - |
        while sleep 1; do
          for _ in $$(seq $$(($$(date +%s) / 60 * 7 % 5 + 2))); do
            wget -qO/dev/null web/cgi-bin/who
          done
        done
  report:
    image: dray-test/busybox:1
    command: [echo, 17 orders]
    deploy: {mode: replicated-job}
    x-dray: {schedule: "0 3 1 1 *"}
volumes:
  data:
    x-dray:
      backup:
        to: nas
        before: [sh, -c, "test ! -e /data/refuse && while test -e /data/wait; do sleep 1; done"]
""".replace("SECRET", SECRET).replace("MARKUP", MARKUP)
BANK = """
name: bank
services:
  vault: {image: dray-test/web:1, deploy: {update_config: {monitor: 1s}}}
"""
WEBHOOK_PORT = 9080
WEBHOOK = """
import http.server, socketserver, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode(), flush=True)
        self.send_response_only(204)
        self.end_headers()

socketserver.TCPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
"""


class Team(NamedTuple):
    """What the checks use; `alerts` has a line of JSON for each alert."""

    cluster: Cluster
    browser: Browser
    axe: str
    alerts: Path

    @contextlib.contextmanager
    def open(self, url, size=DESKTOP):
        """Yield a page of a new browser profile; fail for script errors and CSP violations."""
        origin, faults = f"https://{HOST}", []
        context = self.browser.new_context(base_url=origin, ignore_https_errors=True, viewport=size)
        context.set_default_timeout(TIMEOUT_MS)
        page = context.new_page()
        page.on("pageerror", faults.append)
        page.on("console", lambda note: "Content Security" in note.text and faults.append(note))
        with contextlib.closing(context):
            try:
                page.goto(url)
                yield page
            except Exception:
                page.screenshot(path=SCREENSHOTS / "failed.png", full_page=True)
                raise
            assert not faults
            assert not context.cookies(origin)

    @contextlib.contextmanager
    def log_in(self, user="admin", size=DESKTOP):
        """Yield a page that has logged in by a link from the admin."""
        with self.open(self.cluster.dray("web", "link", user).strip(), size) as page:
            expect(page.locator(".identity")).to_have_text(user)
            yield page


@contextlib.contextmanager
def chromium_with_names(lab, directory):
    """Yield a Chromium on the switch, for which both names have the addresses of all hosts."""
    names, wrapper = directory / "hosts", directory / "chromium"
    names.write_text("".join(f"{host.address} {HOST} {SIBLING}\n" for host in lab.hosts))
    script = f'mount --bind {names} /etc/hosts && exec {shutil.which("chromium")} "$@"'
    enter = ("nsenter", f"--net=/proc/{lab.switch.pid}/ns/net", "unshare", "--mount")
    wrapper.write_text(f'#!/bin/sh\nexec {shlex.join((*enter, "sh", "-c", script, "-"))} "$@"\n')
    wrapper.chmod(0o700)
    with sync_playwright() as playwright:
        # The provider's pages would load a font from the internet.
        rules = f"MAP * ~NOTFOUND, EXCLUDE *.example.test, EXCLUDE {lab.switch_address}"
        flags = ["--disable-gpu", "--no-proxy-server", f"--host-resolver-rules={rules}"]
        flags.append("--disable-features=AsyncDns")  # it reads only a name's first address
        browser = playwright.chromium.launch(executable_path=wrapper, args=flags)
        with contextlib.closing(browser):
            yield browser


@contextlib.contextmanager
def receive_alerts(cluster, path):
    """Add a webhook on the switch that writes its messages to a file."""
    address = cluster.lab.switch_address
    with path.open("wb") as output:
        command = [sys.executable, "-c", WEBHOOK, address, str(WEBHOOK_PORT)]
        process = cluster.lab.switch_popen(command, stdout=output)
    try:
        cluster.dray("alert", "add", f"http://{address}:{WEBHOOK_PORT}/")
        yield path
    finally:
        process.terminate()
        process.wait(30)


def enable_dashboard(cluster):
    """Run the proxies from this machine's Caddy, and the dashboard behind them."""
    archive = image_archive([Image(CADDY, program_files("caddy"))])
    for host in cluster.lab.hosts:
        host.load_images(archive)
    cluster.dray("ingress", "enable", "-d", "--image", CADDY, "--access-log")
    assert "host1, host2, host3" in cluster.dray("web", "enable", HOST, limit_s=DEPLOY_TIMEOUT_S)


def add_users(cluster, provider):
    """Add the tenant tina, mapped by her address, and the viewer vera, mapped by a group."""
    cluster.dray("user", "add", "tina", "--role", "tenant", "--project", "shop")
    cluster.dray("user", "add", "vera", "--role", "viewer")
    cluster.dray("web", "oidc", provider.issuer, *provider.flags)
    cluster.dray("web", "map", "tina", "--email", "Tina@example.com")
    cluster.dray("web", "map", "vera", "--group", "sre")


def deploy_projects(cluster, directory):
    """Deploy host names, traffic, a job, a volume with a backup policy, and two crash loops."""
    passphrase = directory / "passphrase"
    passphrase.write_text("correct horse battery\n")
    url, flags = f"node://host1{directory}/repository", ("--passphrase-file", str(passphrase))
    cluster.dray("backup-target", "add", "nas", url, "--no-cluster-backup", *flags)
    cluster.up(BANK, "--detach")
    cluster.up(SHOP.replace("COMMAND", "sleep 1d"), limit_s=DEPLOY_TIMEOUT_S)
    cluster.up(SHOP.replace("COMMAND", f"echo '{CRASH_LINE}'; exit 1"), "--detach")


@contextlib.contextmanager
def set_up_team(lab, directory):
    """Yield the team of a lab with three hosts."""
    with (
        joined_cluster_on(lab, 3) as cluster,
        openid_provider(cluster, directory / "provider", f"https://{HOST}/login") as provider,
        receive_alerts(cluster, directory / "alerts") as alerts,
        chromium_with_names(lab, directory) as browser,
    ):
        enable_dashboard(cluster)
        deploy_projects(cluster, directory)
        add_users(cluster, provider)
        yield Team(cluster, browser, fetch_axe(directory), alerts)
