"""Clusters across networks: IPv6-only hosts, and managers whose public address is not their own."""

from __future__ import annotations

import itertools
import json

import pytest

from tests.e2e.hosts import TOKEN, machines
from tests.e2e.traffic_capture import deploy_from, reaches, traffic
from tests.lab import network
from tests.lab.sites import Router
from tests.lab.wait import wait_for


def give_ipv6(host, *, keeps_ipv4=False):
    """Give a host an IPv6 address and a default route; return the address."""
    address = f"2001:db8:77::{host.index}"
    script = f"ip address add {address}/64 dev eth0 nodad; ip route add default via 2001:db8:77::ff"
    host.exec(["sh", "-ec", script if keeps_ipv4 else f"{script}; ip -4 address flush dev eth0"])
    return address


def wait_until_all_reach_all(hosts):
    """Wait for every pair of containers."""
    for pair in itertools.permutations(hosts, 2):
        wait_for(lambda pair=pair: reaches(*pair), f"{pair} is connected", deadline_s=60.0)


def admin(cluster):
    """Return the environment in which all hosts find the first user's access."""
    return {"XDG_CONFIG_HOME": str(cluster.lab.directory / "config")}


def list_ready(cluster, host):
    """Return the names of the nodes that are ready and have no fault."""
    nodes = json.loads(cluster.dray(host, "node", "ls", "--format", "json", **admin(cluster)))
    return {node["name"] for node in nodes if node["condition"] == "ready" and not node["faults"]}


@pytest.mark.timeout(900)
def test_an_ipv6_only_cluster_survives_losing_a_manager(lab_factory):
    """Three managers survive the loss of one, which returns, and one leaves."""
    lab = lab_factory(3)
    first, second, third = lab.hosts
    address, *_ = map(give_ipv6, lab.hosts)
    with machines(lab) as cluster:
        assert "WireGuard" in cluster.dray(first, "init", "--no-encryption", check=False)
        output = cluster.dray(first, "init", **admin(cluster))
        assert f"dray join {address} " in output or f"dray join [{address}]" in output
        for host in (second, third):
            cluster.dray(host, "join", address, "--manager", DRAY_TOKEN=TOKEN.findall(output)[1])
        deploy_from(cluster, first, **admin(cluster))
        wait_until_all_reach_all(lab.hosts)
        cluster.dray(first, "cluster", "network", "rotate-key", **admin(cluster))
        assert "no problems found" in cluster.dray(second, "node", "doctor", check=False)
        assert cluster.dray(first, "node", "ls", **admin(cluster)).count("manager") == 3

        first.power_off()
        wait_for(
            lambda: list_ready(cluster, second) == {second.name, third.name},
            "another manager leads",
            deadline_s=60.0,
        )
        first.boot()
        give_ipv6(first)
        cluster.run(first)
        wait_for(lambda: len(list_ready(cluster, second)) == 3, "it is back", deadline_s=120.0)
        wait_for(lambda: first.containers("dray.project=wire"), "its container runs")
        wait_until_all_reach_all(lab.hosts)

        cluster.dray(second, "down", "-p", "wire", **admin(cluster))
        cluster.dray(third, "leave", "--yes")
        left = third.exec(["sh", "-c", "ip address; ip rule; nft list tables; iptables -S"]).stdout
        assert not [word for word in ("dray", "7778", "inet 24", "inet 25") if word in left]


@pytest.mark.timeout(900)
def test_workers_join_from_outside_the_managers_private_network(lab_factory):
    """One has only IPv6, one is behind NAT; both join through the follower, and lose the leader."""
    lab = lab_factory(5)
    *managers, ipv6_only, home = lab.hosts
    leader, follower, _ = managers
    router = Router(lab, 0, [home])
    give_ipv6(ipv6_only)
    public = {
        host: (f"198.51.100.{host.index}", give_ipv6(host, keeps_ipv4=True)) for host in managers
    }
    # As a cloud does it: the public address is translated outside the VM.
    translations = "; ".join(
        f"ip daddr {public[host][0]} dnat to {host.address}" for host in managers
    )
    private = ", ".join(host.address for host in managers)
    rules = f"""
        table ip cloud {{
            chain in {{ type nat hook prerouting priority -100; {translations}; }}
            chain far {{ type filter hook prerouting priority raw; ip daddr {{ {private} }} drop; }}
        }}"""
    network.tool(router.pid, ["nft", "-f", "-"], rules)
    with machines(lab) as cluster:
        worker, manager = TOKEN.findall(cluster.dray(leader, "init", **admin(cluster)))
        for host in managers[1:]:
            cluster.join(host, manager, is_manager=True)
        refusal = cluster.dray(home, "join", public[follower][0], check=False, DRAY_TOKEN=worker)
        assert "public-address=ADDRESS" in refusal
        for host in managers:
            label = f"public-address={','.join(public[host])}"
            cluster.dray(leader, "node", "label", host.name, label, **admin(cluster))
        cluster.dray(home, "join", public[follower][0], DRAY_TOKEN=worker)
        cluster.dray(ipv6_only, "join", public[follower][1], DRAY_TOKEN=worker)
        deploy_from(cluster, leader, **admin(cluster))
        wait_until_all_reach_all(lab.hosts)

        leader.power_off()
        others = lab.hosts[1:]
        wait_until_all_reach_all(others)
        wait_for(
            lambda: list_ready(cluster, follower) == {host.name for host in others},
            "the workers have found the next leader",
            deadline_s=90.0,
        )
        command = ("exec", f"wire/{home.name}", "echo", "reached")
        assert cluster.dray(follower, *command, **admin(cluster)) == "reached\n"


SINGLETON = """
name: one
services:
  only:
    image: dray-test/web:1
    x-dray: {{singleton: true}}
    deploy: {{placement: {{constraints: [node.hostname == {name}]}}}}
  many:
    image: dray-test/web:1
    deploy: {{replicas: 6, placement: {{constraints: [node.role == worker]}}}}
"""
# What other network managers do, in quick succession, so that the periodic checks back off.
DELETIONS = (
    "for rule in 76 77 78 79 80; do ip rule delete priority $rule; done",
    "ip route flush table 7777; ip route flush table 7778",
    "ip link delete dray-wg0 || ip link delete dray-wg1",
)


def count_tasks(hosts):
    """Return how many containers of that project run on some hosts."""
    return sum(len(host.containers("dray.project=one")) for host in hosts)


@pytest.mark.timeout(900)
def test_singletons_and_drains_work_behind_nat(lab_factory):
    """Four workers at two sites: a singleton outlives the loss of its routing, and one drains."""
    lab = lab_factory(5)
    manager, *workers = lab.hosts
    home, office = workers[0], workers[2]
    Router(lab, 0, workers[:2])
    Router(lab, 1, workers[2:])
    with machines(lab) as cluster:
        token = TOKEN.findall(cluster.dray(manager, "init", "--advertise", manager.address))[0]
        for host in workers:
            cluster.dray(host, "join", manager.address, DRAY_TOKEN=token)
        deploy_from(cluster, manager)
        manager.exec(["tee", "/run/one.yaml"], stdin_text=SINGLETON.format(name=home.name))
        cluster.dray(manager, "up", "-f", "/run/one.yaml")
        wait_until_all_reach_all(lab.hosts)
        before = {container.id for container in home.containers("dray.project=one")}

        with traffic(home, office) as counts:
            for deletion in DELETIONS * 2:
                home.exec(["sh", "-c", deletion])
                wait_until_all_reach_all((home, office))
            cluster.dray(manager, "node", "drain", workers[3].name)
            wait_for(lambda: count_tasks(workers[:3]) == 7, "the tasks moved", deadline_s=120.0)
            wait_for(lambda: not count_tasks(workers[3:]), "the node is empty", deadline_s=120.0)
        assert "long_lived_failed" not in counts
        assert "requests_failed" not in counts
        assert before <= {container.id for container in home.containers("dray.project=one")}
