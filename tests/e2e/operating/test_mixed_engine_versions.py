"""Hosts with engines and tools of several generations make one cluster, whatever is renewed."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import Host, releases
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory

REQUESTS: Final = 1000  # in all directions together
MENDED_S: Final = 30.0
PORT: Final = 8080
WITH_CONTAINERD: Final = {"features": {"containerd-snapshotter": True}}
COMPOSE: Final = f"""
name: shop
services:
  web:
    image: dray-test/web:1
    ports: ["{PORT}:80"]
    stop_grace_period: 1s
    deploy: {{mode: global, restart_policy: {{delay: 0s}}}}
"""
# Asks each address so often, and says which did not answer. No -T: with it, this static busybox
# crashes when it looks up a name.
ASK: Final = """
for address in {addresses}; do
  for _ in $(seq {times}); do
    timeout 10 wget -q -O /dev/null "http://$address/" || echo "$address"
  done
done
"""
# Asks by name until it is told to stop; says when it failed, and at the end how often it asked.
KEEP_ASKING: Final = """
asked=0
until [ -e /stop ]; do
  timeout 10 wget -q -O /dev/null http://web/ || echo "failed at request $asked"
  asked=$((asked + 1))
done
rm /stop
echo "asked $asked"
"""


@pytest.mark.timeout(900)  # the first run on a machine makes the roots
def test_three_engine_generations_form_one_cluster(lab_factory: LabFactory, tmp_path: Path) -> None:
    """Every container reaches every other one by each way, also after each kind of renewal."""
    kinds = ("bookworm", "trixie", releases.newest())
    # One engine ends its containers with itself, as engines do that nobody has configured.
    engines: tuple[Mapping[str, object], ...] = ({}, {"live-restore": False}, WITH_CONTAINERD)
    lab = lab_factory(3, releases=kinds, engines=engines)
    old, middle, new = lab.hosts
    with (
        EtcdCluster(1, tmp_path, hosts=[old]) as etcd,
        cluster_on(lab, etcd, [old], lab.hosts) as cluster,
    ):
        cluster.up(COMPOSE, "--timeout", "60s")
        _all_reach_all(cluster, "at the beginning")

        with _names_go_on(middle):
            cluster.nodes[middle.index].terminate()
            cluster.nodes[middle.index].wait(60)
            cluster.start_node(middle)
            cluster.wait_ready(3)

        for host in (middle, new):
            host.stop_engine()
            host.start_engine()
        _all_reach_all(cluster, "after a restart of two engines")

        _web(new).exec_run(["sh", "-c", r"printf 'SQLite format 3\0' >/shop.db"])
        _switch_firewall_on(new)
        _all_reach_all(cluster, "with ufw on")
        new.exec(["ufw", "reload"])
        _all_reach_all(cluster, "after ufw reload")

        before = _web(old).attrs["State"]["StartedAt"]
        old.upgrade("trixie")
        cluster.start_node(old)
        cluster.start_scheduler(old)
        cluster.wait_ready(3)
        _all_reach_all(cluster, "after an upgrade of one host's engine")
        assert _web(old).attrs["State"]["StartedAt"] == before

        cluster.wait(
            lambda: "/shop.db" in cluster.try_dray("status")[1],
            "a database is noticed in a container of containerd's image store",
        )


def _web(host: Host) -> Any:
    """Return the service's container on a host."""
    [found] = host.containers("dray.service=web")
    return found


def _is_whole(cluster: Cluster) -> bool:
    """Return whether the service runs on every host, by the command and by the engines."""
    tasks = cluster.tasks("shop", "web")
    running = {task["node"]: task["address"] for task in tasks if task["state"] == "running"}
    return len(running) == 3 and all(
        len(host.containers("dray.service=web")) == 1 for host in cluster.lab.hosts
    )


def _all_reach_all(cluster: Cluster, when: str) -> None:
    """Ask from each container by address, name, VIP and published port; none may fail."""
    cluster.wait(lambda: _is_whole(cluster), f"the service runs on all hosts {when}")
    hosts = cluster.lab.hosts
    [revision, *_] = cluster.json("history", "shop/web")
    ways = [
        *(task["address"] for task in cluster.tasks("shop", "web")),
        *("web", revision["vip"]),
        *(f"{host.address}:{PORT}" for host in hosts),
    ]
    # What was renewed may take a moment to be mended, but then it holds.
    asked_at_s = time.monotonic()  # a round with timeouts may outlast the deadline
    deadline_s = asked_at_s + MENDED_S
    while failed := _failures(hosts, ways, 1):
        assert asked_at_s < deadline_s, f"{when}, from each host, nobody answers: {failed}"
        asked_at_s = time.monotonic()
    failed = _failures(hosts, ways, -(-REQUESTS // (len(hosts) * len(ways))))
    assert not failed, f"{when}, from each host, these failed: {failed}"


def _failures(hosts: list[Host], ways: list[str], times: int) -> dict[str, list[str]]:
    """Ask all ways from each host's container at the same time; return those that failed."""
    script = ASK.format(addresses=" ".join(ways), times=times)
    with ThreadPoolExecutor() as pool:
        said = pool.map(lambda host: _web(host).exec_run(["sh", "-c", script]).output, hosts)
        return {
            host.name: text.decode().splitlines()
            for host, text in zip(hosts, said, strict=True)
            if text
        }


@contextmanager
def _names_go_on(host: Host) -> Iterator[None]:
    """Ask by name from a host's container for as long as the block lasts; none may fail."""
    web = _web(host)
    with ThreadPoolExecutor() as pool:
        asking = pool.submit(web.exec_run, ["sh", "-c", KEEP_ASKING])
        try:
            yield
        finally:
            web.exec_run(["touch", "/stop"])
        said = asking.result().output.decode().splitlines()
    assert len(said) == 1, f"names failed while the daemon restarted: {said}"
    assert int(said[0].removeprefix("asked ")) > 0


def _switch_firewall_on(host: Host) -> None:
    """Switch ufw on, with the rules that the README's quick start gives."""
    network = host.lab.subnet
    rules = (
        f"tcp from {network} to any port 7400:7401",
        f"udp from {network} to any port 4790,7401",
    )
    for rule in rules:
        host.exec(["ufw", "allow", "proto", *rule.split()])
    host.exec(["ufw", "--force", "enable"])
