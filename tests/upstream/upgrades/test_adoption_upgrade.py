"""Upgrades a cluster of commit 8eed1854 whose data dray has not created."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.compatibility import replicated_volume_projects
from tests.compatibility.mixed_cluster import list_running, run_commit
from tests.lab.fixtures import LabFactory

OLD_COMMIT: Final = "8eed1854"
_SHOP: Final = """
name: shop
services:
  db: &db
    image: dray-test/busybox:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    volumes: ["data:/var/lib/mysql", "outer:/outer", "/var/lib/shop:/files"]
    deploy: {placement: {constraints: [node.hostname == host2]}}
  cart: {<<: *db, volumes: ["cart:/data"]}
volumes:
  data: {x-dray: {backup: {to: nas, schedule: "@every 10s"}}}
  cart: {x-dray: {copies: 2}}
  outer: {external: true}
"""
_BLOG: Final = """
name: blog
services:
  db: {image: "dray-test/busybox:1", command: [sleep, 1d], volumes: ["data:/data"]}
volumes: {data: {}}
"""


@pytest.mark.timeout(600)
def test_backups_of_adopted_volumes_start_after_the_upgrade(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """They also get replicas, and `down --volumes` keeps their data."""
    lab = lab_factory(2)
    first, second = lab.hosts

    def run_on(name: str, *command: str) -> str:
        run = ["docker", "run", "--rm", "-v", f"{name}:/d", "dray-test/busybox:1"]
        return second.exec([*run, *command]).stdout

    for name in ("shop_data", "shop_cart", "outer", "blog_data"):
        run_on(name, "touch", "/d/orders")
    with run_commit(OLD_COMMIT, lab, tmp_path) as cluster:
        replicated_volume_projects.add_backup_target(cluster)
        cluster.up(_SHOP, *replicated_volume_projects.WAIT)
        before = list_running(lab)

        cluster.upgrade_stopped()
        cluster.up(_BLOG, *replicated_volume_projects.WAIT)
        assert "orders" in cluster.dray("exec", "blog/db", "ls", "/data")
        cluster.wait(
            lambda: bool(cluster.json("volume", "list-backups", "shop/data")),
            "a scheduled backup",
            deadline_s=150.0,
            poll_s=5.0,
        )
        assert before.items() <= list_running(lab).items()

        mobile = _SHOP.replace("== host2", "!= none")  # allows a replica
        cluster.up(mobile, *replicated_volume_projects.WAIT)
        cluster.up(mobile, "--force-recreate", "cart", *replicated_volume_projects.WAIT)
        replica = "ls /var/lib/dray/node/pool/mount/snapshots/shop_cart/*/subvolume/data/orders"
        cluster.wait(
            lambda: not first.exec(["sh", "-c", replica], check=False).returncode,
            "a replica of the adopted volume",
            deadline_s=90.0,
            poll_s=1.0,
        )
        cluster.dray("down", "-p", "shop", "--volumes", *replicated_volume_projects.WAIT)
        for name in ("shop_data", "shop_cart", "outer"):
            assert run_on(name, "ls", "/d") == "orders\n"
