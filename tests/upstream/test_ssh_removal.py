"""Removes hosts over real ssh, on the machines of ssh_hosts.py. The tests run in order."""

from __future__ import annotations

from tests.upstream import ssh_hosts
from tests.upstream.ssh_hosts import N1, N2, N3
from tests.vms.cluster import LAPTOP
from tests.vms.root_filesystem import RESTORE_PYTHON

pytestmark, world = ssh_hosts.MARKS, ssh_hosts.world

REMAINS = (
    "ls -d /opt/dray /etc/dray* /var/lib/dray /usr/local/bin/dray /etc/systemd/system/dray* "
    "/etc/systemd/system/*/dray* 2>/dev/null || true"
)
COMPOSE = """
name: shop
services:
  db:
    image: local/sleep:1
    pull_policy: never
    command: [/usr/bin/sleep, 1h]
    stop_grace_period: 1s
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname == n2]}}
volumes: {data: {}}
"""
MAKE_IMAGE = (
    "tar -ch /usr/bin/sleep $(ldd /usr/bin/sleep | grep -o '/[^ ]*') | "
    "docker import - local/sleep:1"
)


def test_rerunning_node_rm_finishes_an_interrupted_manager_removal(world):
    """The admin's own rules stay, even one that dray would have added."""
    world.on(2, "ufw allow ssh; ufw allow 80,443/tcp; ufw --force enable")
    world.dray(f"init --yes {N1}")
    before = [world.on(number, "ufw status") for number in (1, 2)]
    assert "only manager" in world.dray(f"node rm --force {N1}", 1)
    world.dray(f"node add --yes --manager {N2}")
    print(world.disconnect_after(f"node rm {N2}", 2, "stopping containers"))
    world.dray(f"node rm {N2}")
    assert world.list_nodes() == {"n1": "manager"}
    assert not world.on(2, REMAINS)
    assert [world.on(number, "ufw status") for number in (1, 2)] == before


def test_removing_a_node_with_a_volume_needs_force_and_keeps_the_data(world):
    """The host can be added again, and --force leaves the data on it."""
    world.dray(f"node add --yes {N2}")
    world.on(2, MAKE_IMAGE)
    (LAPTOP / "compose.yaml").write_text(COMPOSE)
    world.dray("up --timeout 90s")
    world.dray("stop db")
    assert "shop/data" in world.dray(f"node rm {N2}", 1)
    world.dray(f"node rm --force {N2}")
    assert "shop_data" in world.on(2, "docker volume ls")
    assert not world.on(2, REMAINS)


def test_removing_a_host_of_another_cluster_is_refused(world):
    """Once it has left that, its rules in firewalld are removed."""
    world.on(3, f"{RESTORE_PYTHON}; apt-get update")
    world.on(3, "apt-get install -y --no-install-recommends firewalld; systemctl start firewalld")
    world.dray(f"init --yes --context other {N3}")
    world.dray("context use 192.0.2.1")
    assert "another cluster" in world.dray(f"node rm --force {N3}", 1)
    world.on(3, "systemctl is-active dray-node; dray leave --force")
    assert not world.on(3, "for s in '' --permanent; do firewall-cmd $s --list-rich-rules; done")
    world.dray(f"node rm --yes {N3}")
