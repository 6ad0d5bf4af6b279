"""Workers behind NAT join with the usual command, and reach everything."""

from __future__ import annotations

import itertools

import pytest

from tests.e2e.hosts import TOKEN, machines
from tests.e2e.traffic_capture import capture, deploy_from, reaches, traffic
from tests.lab.sites import Router
from tests.lab.wait import wait_for


@pytest.mark.timeout(600)
def test_workers_behind_two_nats_connect_directly_or_by_relay(lab_factory):
    """Two sites with the same private range: relayed, direct, relayed again, and gone."""
    lab = lab_factory(3)
    manager, home, office = lab.hosts
    routers = [Router(lab, 0, [home], translates_ports=False), Router(lab, 1, [office])]
    with machines(lab) as cluster:

        def count_relayed():
            nodes = cluster.json(manager, "node", "ls")
            paths = [node["paths"] for node in nodes if node["name"] != manager.name]
            return [
                path and path["direct"] + path["relayed"] == 2 and path["relayed"] for path in paths
            ]

        def wait_until_all_reach_all():
            for pair in itertools.permutations(lab.hosts, 2):
                wait_for(lambda pair=pair: reaches(*pair), f"{pair} is connected", deadline_s=60.0)

        token = TOKEN.findall(cluster.dray(manager, "init", "--advertise", manager.address))[0]
        for host in (home, office):
            cluster.dray(host, "join", manager.address, DRAY_TOKEN=token)
        deploy_from(cluster, manager)
        wait_until_all_reach_all()
        wait_for(lambda: count_relayed() == [1, 1], "the sites use the relay", deadline_s=60.0)
        assert "relayed" in cluster.dray(home, "node", "doctor", check=False)
        for node in cluster.json(manager, "node", "ls"):  # as for `network_mode: host`
            if node["paths"]:
                (container,) = home.containers("dray.project=wire")
                assert container.exec_run(["ping", "-w20", "-c1", node["address"]]).exit_code == 0
        refusal = cluster.dray(manager, "cluster", "network", "encrypt", "--off", check=False)
        assert "require encryption" in refusal

        with capture(manager) as wire, traffic(home, office) as counts:
            cluster.dray(manager, "cluster", "network", "rotate-key")
            routers[1].run(
                "nft 'flush chain ip router out; add rule ip router out oifname wan masquerade'"
            )
            routers[1].restart(changes_address=True)
            wait_for(
                lambda: all(count == 0 and count is not False for count in count_relayed()),
                "the sites connect directly",
                deadline_s=60.0,
            )
            routers[0].run(f"nft insert rule ip router forward ip saddr {routers[1].address} drop")
            wait_for(lambda: count_relayed() == [1, 1], "they fall back", deadline_s=60.0)
            wait_until_all_reach_all()
        assert counts["long_lived"] > 0
        assert "long_lived_failed" not in counts
        assert wire["wireguard"] > 0
        assert not wire["plain"]

        assert "is in the cluster at 2" in cluster.dray(home, "readdress")
        cluster.dray(manager, "node", "rm", "--force", office.name)
        wait_for(
            lambda: len(manager.exec(["wg", "show", "all", "peers"]).stdout.splitlines()) == 1,
            "the relay has forgotten the removed node",
            deadline_s=60.0,
        )
        cluster.dray(office, "leave", "--yes", "--force")
        left = office.exec(["sh", "-c", "ip address; ip rule; nft list tables; iptables -S"]).stdout
        assert not [word for word in ("dray", "7778", "inet 24", "inet 25") if word in left]
