"""A machine that has left its cluster is as it was before it joined."""

from __future__ import annotations

import contextlib
import re
import signal
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import API_PORT, DRAY, Cluster, cluster_on
from tests.lab import Host
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory

# What reads the state, and what in it says only when or in which order things were made.
QUESTIONS: Final = {
    "links": ("ip -o link", r"^\d+: |@if\d+| link/.*"),
    "addresses": ("ip -o address", r"^\d+: |(valid|preferred)_lft \S+"),
    "routes": ("ip route show table all", ""),
    "rules": ("ip rule", ""),
    "neighbours": ("ip neighbour show nud permanent", ""),
    "iptables": ("iptables-save", r"^#.*|\[\d+:\d+\]"),
    "ip6tables": ("ip6tables-save", r"^#.*|\[\d+:\d+\]"),
    "nftables": ("nft -s list ruleset", ""),
    "settings": ("grep -r . /proc/sys/net/ipv4/conf /proc/sys/net/ipv4/ip_forward", ""),
    "ipv6": ("cd /proc/sys/net/ipv6/conf; grep . */accept_ra */forwarding", ""),
    "listeners": ("ss -6Hltun", ""),
    "networks": ("docker network ls --format {{.Name}}", ""),
    "containers": ("docker ps -a --format {{.Names}}", ""),
    "volumes": ("docker volume ls -q", ""),
    "files": (
        "find /etc /var/lib /run -path /var/lib/docker -prune -o -path /var/lib/containerd -prune"
        " -o -path /var/lib/etcd -prune -o -path /run/docker -prune -o -path /run/containerd -prune"
        # Of `dray daemon`, which somebody else has started, and of this test's questions.
        " -o ! -name dray-run.lock ! -name 'dray-ask-*.sock'"
        " ! -path /run/wireguard -print",  # wireguard-go's directory; its sockets must be gone
        "",
    ),
}
COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/web:1
    ports: ["8080:8080"]
    stop_grace_period: 1s
    deploy:
      replicas: 2
      placement: {preferences: [{spread: node.hostname}]}
  db:
    image: dray-test/busybox:1
    command: ["sh", "-c", "trap 'echo ended >>/data/said; exit' TERM; while :; do sleep 0.1; done"]
    pre_stop: [{command: ["sh", "-c", "echo hook >>/data/said"]}]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname == host1]}}
volumes: {data: {}}
networks: {default: {enable_ipv6: true}}
"""


def state(host: Host) -> dict[str, list[str]]:
    """Return everything of a host that dray could have changed, each part in sorted lines."""
    found = {}
    for name, (question, unsteady) in QUESTIONS.items():
        shown = host.exec(["sh", "-c", question]).stdout
        lines = (re.sub(unsteady, "", line) if unsteady else line for line in shown.splitlines())
        found[name] = sorted(line.strip() for line in lines if line.strip())
    return found


def changed(before: dict[str, list[str]], after: dict[str, list[str]]) -> dict[str, list[str]]:
    """Return what differs between two states, as lines with - and +."""
    return {
        name: [f"- {line}" for line in before[name] if line not in after[name]]
        + [f"+ {line}" for line in after[name] if line not in before[name]]
        for name in before
        if before[name] != after[name]
    }


def leave(host: Host, *flags: str) -> tuple[int, str]:
    """Run the command as root types it there; return its status and all that it said."""
    done = host.exec([*DRAY, "leave", "--yes", *flags], check=False, timeout_s=120)
    return done.returncode, done.stdout + done.stderr


def end_daemon(cluster: Cluster, host: Host) -> None:
    """End a node daemon as systemd does."""
    daemon = cluster.nodes.pop(host.index)
    daemon.send_signal(signal.SIGTERM)
    daemon.wait(30)


@pytest.mark.timeout(600)
def test_leaving_restores_the_host_to_its_earlier_state(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """One machine leaves while the cluster goes on, the other one when nobody answers any more."""
    lab = lab_factory(2)
    first, second = lab.hosts
    with EtcdCluster(1, tmp_path, hosts=[first]) as etcd:
        before = {host.name: state(host) for host in lab.hosts}
        with cluster_on(lab, etcd, [first], lab.hosts) as cluster:
            for host in lab.hosts:
                settings = {
                    "SCHEDULER": f"{first.address}:{API_PORT}",
                    "NAME": host.name,
                    "ADVERTISE": host.address,
                    "INSECURE": "true",
                }
                lines = [f"DRAY_NODE_{name}={value}" for name, value in settings.items()]
                script = "mkdir -p /etc/dray && cat >/etc/dray/node.env"
                host.exec(["sh", "-c", script], stdin_text="\n".join(lines))
            cluster.up(COMPOSE, "--timeout", "60s")
            assert changed(before[second.name], state(second)).keys() > {"links", "nftables"}

            status, said = leave(second)
            assert (status, "a node daemon is still running" in said) == (1, True), said
            assert cluster.conditions().keys() == {first.name}
            assert {each["node"] for each in cluster.tasks("shop", "web")} == {first.name}
            end_daemon(cluster, second)
            status, said = leave(second)
            assert status == 0, said
            assert changed(before[second.name], state(second)) == {}
            end_daemon(cluster, first)
        status, said = leave(first)
        assert (status, "has the data of shop/data, and" in said) == (1, True), said
        status, said = leave(first, "--force")
        assert (status, "dray node rm host1" in said) == (0, True), said
        volume = first.docker.volumes.list()[0].attrs["Mountpoint"]
        assert first.exec(["cat", f"{volume}/said"]).stdout == "hook\nended\n"
        assert f"shop_data: data of project shop\n    {volume}\n" in said
        first.exec(["docker", "volume", "rm", "shop_data"])
        assert changed(before[first.name], state(first)) == {}
        status, said = leave(first)
        assert (status, "this host is not in a cluster\n" in said) == (0, True)


@pytest.mark.timeout(600)
def test_managers_can_leave_but_the_last_needs_force(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """One that has joined leaves the cluster whole; the last one has to be told twice."""
    lab = lab_factory(2)
    first, second = lab.hosts
    before = {host.name: state(host) for host in lab.hosts}
    person = {"XDG_CONFIG_HOME": str(tmp_path)}

    def dray(host: Host, *words: str) -> tuple[int, str]:
        done = host.exec([*DRAY, *words], check=False, timeout_s=200, environment=person)
        return done.returncode, done.stdout + done.stderr

    with contextlib.ExitStack() as held:
        for host in lab.hosts:
            with (tmp_path / f"{host.name}.log").open("wb") as log:
                running = host.popen([*DRAY, "daemon"], stdout=log, stderr=log)
            held.callback(running.wait, 60)
            held.callback(running.send_signal, signal.SIGTERM)
        status, said = dray(first, "init", "--advertise", first.address)
        assert status == 0, said
        token = re.search(r"--manager --token (\S+)", said)
        assert token is not None, said
        place = ("--advertise", second.address, "--manager", "--token", token[1])
        second.exec(["mount", "-n", "--bind", "/dev/null", "/usr/bin/wg"])
        status, said = dray(second, "join", first.address, *place)
        assert status == 1, said
        assert "apt install wireguard-tools" in said.partition("this host cannot")[2], said
        assert changed(before[second.name], state(second)).keys() <= {"files"}  # its id and key
        assert second.name not in dray(first, "node", "ls")[1]
        second.exec(["umount", "-n", "/usr/bin/wg"])
        status, said = dray(second, "join", first.address, *place)
        assert status == 0, said

        assert "dray-wg1" in second.exec(["ip", "link"]).stdout

        status, said = dray(second, "leave", "--yes")
        assert status == 0, said
        status, said = dray(first, "node", "ls")
        assert (status, second.name in said) == (0, False), said
        status, said = dray(first, "leave", "--yes")
        assert (status, "only manager" in said) == (1, True), said
        status, said = dray(first, "leave", "--force")
        assert status == 0, said
        assert "this was the last manager" in said
        assert "removed from etcd" not in said
    for host in lab.hosts:
        assert changed(before[host.name], state(host)) == {}
