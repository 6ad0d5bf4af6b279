"""Runs Debian's Prometheus with `examples/monitoring` in a real cluster, and measures its cost.

`python -m benchmarks.cluster.prometheus_cost [--containers 100] [--rounds 3]` (as root) runs three
managers with mTLS. Every target must be up, and every query of the dashboard and the rules must
return data. The cost is the CPU time of all dray daemons while Prometheus scrapes, minus that while
it is stopped. Then the leader loses power. Prints JSON; returns 1 if a check fails or the cost is
above 1 %.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
import subprocess
import sys
import time
import urllib.parse
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import psutil
import yaml

from benchmarks.support.provenance import about
from tests.e2e.hosts import Machines, machines
from tests.lab import Lab
from tests.lab.cache import made_once
from tests.lab.images import Image, image_archive, program_files
from tests.lab.wait import wait_for

EXAMPLE: Final = Path(__file__).parents[2] / "examples/monitoring"
WINDOW_S: Final = 60.0  # four scrapes of each target
COST_PERCENT_MAX: Final = 1.0  # of one core, for 100 containers
PROMETHEUS: Final = "dray-test/prometheus:1"
CADDY: Final = "dray-test/caddy:1"
BUSYBOX: Final = "dray-test/busybox:1"
EXPORT: Final = "echo 'orders_total 7' >/www/metrics; exec httpd -f -p 9100 -h /www"
EXPORTER: Final = {"image": BUSYBOX, "init": True, "command": ["sh", "-c", EXPORT]}
SLEEPER: Final = {"image": BUSYBOX, "init": True, "command": ["sleep", "1d"]}
GET: Final = (
    "import sys, urllib.request as r; print(r.urlopen(sys.argv[1], None, 9).read().decode())"
)
GET_HTTPS: Final = """
import socket, ssl
tls = ssl._create_unverified_context()
with tls.wrap_socket(socket.create_connection(("127.0.0.1", 443), 5), server_hostname="shop.test") as s:
    s.sendall(b"GET /metrics HTTP/1.0\\r\\nHost: shop.test\\r\\n\\r\\n")
    s.recv(9999)
"""  # noqa: E501


def unpack_prometheus(directory: Path) -> None:
    """Unpack Debian's packages; installing them would start a service."""
    subprocess.run(["apt-get", "download", "-qq", "prometheus"], cwd=directory, check=True)
    # A package of its own since Debian 13.
    subprocess.run(
        ["apt-get", "download", "promtool"], cwd=directory, check=False, capture_output=True
    )
    for package in directory.glob("*.deb"):
        subprocess.run(["dpkg-deb", "-x", package, directory], check=True)


def list_queries() -> list[str]:
    """Return the dashboard's queries, and the rules' without their final threshold."""
    dashboard = json.loads((EXAMPLE / "dashboard.json").read_text())
    groups = yaml.safe_load((EXAMPLE / "rules.yml").read_text())["groups"]
    panels = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    rules = [rule["expr"] for group in groups for rule in group["rules"]]
    return [
        *(query.replace("$project", ".*").replace("$__rate_interval", "1m") for query in panels),
        *(re.sub(r" (>|<|==|!=) [0-9.]+$", "", query) for query in rules),
    ]


class Monitoring:
    """A cluster with the example, whose Prometheus is not on the leader's host."""

    def __init__(self, made: Machines) -> None:
        self.made, self.lab = made, made.lab
        self.client = self.lab.host(1)
        address = made.json(self.client, "status")["leader"]["address"]
        self.leader = next(h for h in self.lab.hosts if address.startswith(f"{h.address}:"))
        self.host = next(host for host in self.lab.hosts if host is not self.leader)
        self.address = ""

    def dray(self, *arguments: str) -> str:
        """Run a command."""
        return self.made.dray(self.client, *arguments)

    def up(self, project: dict[str, Any], *files: str) -> None:
        """Deploy a project, on top of other files."""
        self.client.exec(["tee", "/run/compose.yaml"], stdin_text=json.dumps(project))
        self.dray("up", "-d", *files, "-f", "/run/compose.yaml")

    def deploy_example(self) -> None:
        """Deploy the example with the lab's images."""
        placement = {"constraints": [f"node.hostname == {self.host.name}"]}
        services = {
            "prometheus": {"image": PROMETHEUS, "deploy": {"placement": placement}},
            "grafana": SLEEPER,
            "exporter": EXPORTER,
        }
        self.up({"services": services}, "-f", str(EXAMPLE / "compose.yaml"))
        wait(lambda: bool(self.find_container()), "Prometheus runs")
        [network] = self.find_container()["NetworkSettings"]["Networks"].values()
        self.address = network["IPAddress"]

    def find_container(self) -> dict[str, Any]:
        """Return Prometheus' container; empty: it does not run."""
        running = self.host.docker.api.containers(filters={"name": "monitoring-prometheus"})
        return running[0] if running else {}

    def deploy_workload(self, containers: int) -> None:
        """Deploy something for each query: limits, a route, a job, a backup and a problem."""
        self.dray("ingress", "enable", "-d", "--image", CADDY)
        self.client.exec(["tee", "/run/passphrase"], stdin_text="a passphrase for the lab")
        repository = str(self.lab.directory / "repository")
        self.dray("backup-target", "add", "nas", repository, "--passphrase-file", "/run/passphrase")
        spread = {"preferences": [{"spread": "node.hostname"}]}
        labels = {"prometheus.io/scrape": "true", "prometheus.io/port": "9100"}
        services = {
            "web": {
                **EXPORTER,
                "x-ports": ["shop.test:9100/https"],
                "networks": ["monitoring"],
                "deploy": {"labels": labels, "replicas": 2},
            },
            "db": {**SLEEPER, "volumes": ["data:/data"]},
            "many": {
                **SLEEPER,
                "cpus": 0.5,
                "mem_limit": "64m",
                "deploy": {"replicas": containers, "placement": spread},
            },
            "report": {"image": BUSYBOX, "command": ["false"], "x-dray": {"schedule": "@yearly"}},
        }
        volumes = {"data": {"x-dray": {"backup": {"to": "nas", "schedule": "@yearly"}}}}
        networks = {"monitoring": {"external": True}}
        self.up({"name": "shop", "services": services, "volumes": volumes, "networks": networks})
        wait(
            lambda: (
                self.read("sum(dray_service_replicas_ready{project='shop'})") == [containers + 3]
            ),
            "all replicas are ready",
        )
        self.dray("volume", "backup", "shop/data")
        self.made.dray(self.client, "run", "shop/report", check=False)

    def query(self, query: str) -> list[dict[str, Any]]:
        """Return the result of an instant query; empty also if Prometheus does not answer."""
        url = f"http://{self.address}:9090/api/v1/query?query={urllib.parse.quote(query)}"
        done = self.host.exec([sys.executable, "-I", "-S", "-c", GET, url], check=False)
        return [] if done.returncode else json.loads(done.stdout)["data"]["result"]

    def read(self, query: str) -> list[float]:
        """Return the values of a query."""
        return [float(series["value"][1]) for series in self.query(query)]

    def find_empty_queries(self) -> list[str]:
        """Return the queries that have no data within three minutes."""
        empty, deadline_s = list_queries(), time.monotonic() + 180
        while empty and time.monotonic() < deadline_s:
            self.host.exec([sys.executable, "-I", "-S", "-c", GET_HTTPS], check=False)
            time.sleep(5)
            empty = [query for query in empty if not self.query(query)]
        return empty

    def measure_cpu_percent(self, signal: str) -> float:
        """Signal Prometheus, and return the daemons' CPU use in the next window."""
        self.host.docker.api.kill(self.find_container()["Id"], signal)
        time.sleep(5)
        daemons = [
            process
            for process in psutil.process_iter(["cmdline"])
            if process.pid in self.lab.cgroups.processes()
            and re.search(r"dray\S*[ .](node|scheduler) ", " ".join(process.info["cmdline"]) + " ")
        ]
        assert len(daemons) == 2 * len(self.lab.hosts), [item.info for item in daemons]
        before_s = sum(sum(process.cpu_times()[:2]) for process in daemons)
        time.sleep(WINDOW_S)
        return 100 * (sum(sum(item.cpu_times()[:2]) for item in daemons) - before_s) / WINDOW_S

    def measure_failover_s(self) -> float:
        """Cut the leader's power; return when Prometheus has the problem from the next leader."""
        self.leader.power_off()
        began_s, name = time.monotonic(), self.leader.name
        wait(
            lambda: self.read(f"dray_problem{{kind='node-down',subject='{name}'}}") == [1],
            "the lost node is a problem",
        )
        wait(lambda: sorted(self.read("up{job='dray-nodes'}")) == [0, 1, 1], "two nodes are up")
        return round(time.monotonic() - began_s, 1)


def wait(condition: Callable[[], bool], what: str) -> None:
    """Wait for a condition."""
    print(f"waiting until {what}", file=sys.stderr, flush=True)
    wait_for(condition, what, deadline_s=400.0, poll_s=2.0)


def measure_cost(monitoring: Monitoring, rounds: int) -> dict[str, Any]:
    """Alternate between a stopped and a running Prometheus."""
    pairs = [
        (monitoring.measure_cpu_percent("SIGSTOP"), monitoring.measure_cpu_percent("SIGCONT"))
        for _ in range(rounds)
    ]
    return {
        "not_scraped": [round(idle, 2) for idle, _ in pairs],
        "scraped": [round(scraped, 2) for _, scraped in pairs],
        "cost": round(statistics.median(scraped - idle for idle, scraped in pairs), 2),
    }


def main() -> int:
    """Check, measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--containers", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    arguments, results = parser.parse_args(), about("metrics")
    programs = made_once("prometheus", unpack_prometheus) / "usr/bin"
    check = [programs / "promtool", "check", "config", EXAMPLE / "prometheus.yml"]
    subprocess.run(check, check=True, stdout=sys.stderr)
    command = [
        "prometheus",
        "--config.file=/etc/prometheus/prometheus.yml",
        "--storage.tsdb.path=/prometheus",
    ]
    prometheus = Image(PROMETHEUS, program_files(str(programs / "prometheus")), {"Cmd": command})
    archive = image_archive([prometheus, Image(CADDY, program_files("caddy"))])
    with Lab.up(3) as lab, machines(lab) as made:
        for host in lab.hosts:
            host.load_images(archive)
        made.form(3)
        monitoring = Monitoring(made)
        try:
            monitoring.deploy_example()
            monitoring.deploy_workload(arguments.containers)
            results["prometheus"] = next(programs.parents[1].glob("prometheus_*.deb")).stem
            results["queries"] = len(list_queries())
            results["queries_without_data"] = empty = monitoring.find_empty_queries()
            # The cluster, three nodes, three exporters and two replicas of another project.
            wait(lambda: monitoring.read("up") == [1] * 9, "all targets are up")
            results["containers"] = monitoring.read("count(container_last_seen)")[0]
            results["series"] = monitoring.read("sum(scrape_samples_scraped)")[0]
            results["cpu_percent_of_one_core"] = cpu = measure_cost(monitoring, arguments.rounds)
            results["lost_leader_shown_after_s"] = monitoring.measure_failover_s()
        finally:
            print(json.dumps(results, indent=2))
    return int(bool(empty) or cpu["cost"] > COST_PERCENT_MAX * max(1, arguments.containers / 100))


if __name__ == "__main__":
    sys.exit(main())
