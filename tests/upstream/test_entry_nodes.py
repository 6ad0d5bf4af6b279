"""A client of HAProxy, which never retries, while the nodes behind it are taken out in turn."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import time

import psutil
import pytest

from benchmarks.cluster.clustered.cluster import Cluster
from tests.e2e.cluster import Failed
from tests.e2e.hosts import list_daemons, machines
from tests.lab import Lab
from tests.lab.images import Image, image_archive, program_files
from tests.lab.process import program_path
from tests.lab.wait import wait_for

ROUTED = """
name: shop
services:
  web: {image: "dray-test/web:1", x-ports: ["shop.test:80/http"], deploy: {replicas: 2}}
"""
PUBLISHED = ROUTED.replace('x-ports: ["shop.test:80/http"]', 'ports: ["80:80"]')
HAPROXY = """
listen dray
    bind 127.0.0.1:8000
    mode tcp
    retries 0
    timeout connect 3s
    timeout client 20s
    timeout server 20s
    option httpchk GET /
"""
CLIENT = """
import time, urllib.request
request = urllib.request.Request("http://127.0.0.1:8000/", headers={"Host": "shop.test"})
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
while True:
    try:
        print(opener.open(request, timeout=20).status, flush=True)
    except Exception as error:
        print(time.strftime("%T"), error, flush=True)
    time.sleep(0.05)
"""


class Site(Cluster):
    """Three managers behind HAProxy, with a command that records the holders."""

    def deploy(self, compose):
        """Deploy the site, and wait until every node receives its visitors."""
        (self.logs / "compose.yaml").write_text(compose)
        self.dray("up", "-f", str(self.logs / "compose.yaml"))
        self.dray("ingress", "health-port", "8404")
        self.wait_for_entries(*self.lab.hosts)

    def wait_for_entries(self, *hosts):
        """Wait until exactly these are entry nodes, and return the holder."""

        def find_holder():
            nodes = json.loads(self.dray("ingress", "status", "--format", "json"))["entry_nodes"]
            entries = {node["node"]: node for node in nodes if node["state"] == "entry"}
            if entries.keys() != {host.name for host in hosts}:
                return None
            return next((host for host in hosts if entries[host.name]["is_holder"]), None)

        holder = wait_for(find_holder, "the entry nodes change", poll_s=1, ignore=(Failed,))
        assert json.loads((self.logs / "holder").read_text())["node"] == holder.name
        return holder

    @contextlib.contextmanager
    def run_outside(self, name, *command):
        """Run a program beside the hosts; yield the path of its output."""
        with (self.logs / name).open("wb") as log:
            process = self.lab.switch_popen(command, stdout=log, stderr=log)
        try:
            yield self.logs / name
        finally:
            process.terminate()
            process.wait(30)

    @contextlib.contextmanager
    def visit(self, name):
        """Check that no request fails during the block, or soon after it."""
        began_s = time.monotonic()
        with self.run_outside(name, sys.executable, "-c", CLIENT) as log:
            wait_for(log.read_text, "the client starts")
            yield
            count = log.read_text().count("\n")
            wait_for(lambda: log.read_text().count("\n") > count + 30, "more requests")
        lines = log.read_text().splitlines()
        print(f"{name}: {len(lines)} requests in {time.monotonic() - began_s:.0f} s")
        assert set(lines) == {"200"}


@contextlib.contextmanager
def start_site():
    """Run the cluster and HAProxy."""
    with Lab.up(3) as lab:
        command = {"DRAY_SCHEDULER_ON_ENTRY_CHANGE": f"tee {lab.directory}/holder"}
        (lab.directory / "holder").touch()
        (lab.directory / "holder").chmod(0o666)
        with machines(lab, PATH=f"/run:{program_path()}", **command) as made:
            site = Site(made, lab.directory)
            made.form(3, site.config)
            servers = (f"    server {h.name} {h.address}:80 check port 8404\n" for h in lab.hosts)
            (lab.directory / "haproxy.cfg").write_text(HAPROXY + "".join(servers))
            try:
                yield site
            finally:
                for log in sorted(lab.directory.glob("*.log")):
                    print(log.name, log.read_text(errors="replace")[-30_000:], sep="\n")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("compose", [ROUTED, PUBLISHED], ids=["routes", "published port"])
def test_no_request_fails_behind_a_load_balancer(compose):
    """The health URL outlives its daemon, and fails before anything stops a proxy."""
    with start_site() as site:
        hosts = site.lab.hosts
        if compose == ROUTED:
            images = [Image(f"dray-test/caddy:{tag}", program_files("caddy")) for tag in "12"]
            for host in hosts:
                host.load_images(image_archive(images))
            site.dray("ingress", "enable", "--image", "dray-test/caddy:1")
        site.deploy(compose)
        with site.run_outside("haproxy.log", "haproxy", "-f", site.logs / "haproxy.cfg") as log:
            holder = site.wait_for_entries(*hosts)
            with site.visit("restart of all daemons"):
                daemons = [list_daemons(host, " node run")[0] for host in hosts]
                for pid in daemons:
                    os.kill(pid, signal.SIGTERM)
                wait_for(lambda: not any(map(psutil.pid_exists, daemons)), "the daemons exit")
                wait_for(
                    lambda: site.dray("ingress", "status").count("health URL on port") == 3,
                    "the daemons are back",
                    poll_s=1,
                )
            with site.visit("drain"):
                assert "DOWN" not in log.read_text()
                site.dray("node", "drain", "--wait", holder.name)
                assert f"{holder.name} is DOWN" in log.read_text()
                assert not holder.containers("dray.service")
                site.dray("ingress", "status")
                site.dray("node", "activate", holder.name)
                assert site.wait_for_entries(*hosts).name != holder.name
            if compose == ROUTED:
                with site.visit("update of the proxies"):
                    site.dray("ingress", "enable", "--image", "dray-test/caddy:2")
            holder = site.wait_for_entries(*hosts)
            with site.visit("shutdown"):
                site.shut_down(holder)
                site.wait_for_entries(*(host for host in hosts if host.name != holder.name))
