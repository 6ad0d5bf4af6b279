"""A volume is converted, moved by a drain, and failed over with its service."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts import block_direct_transfers, list_daemons, machines
from tests.lab.wait import wait_for

COMPOSE: Final = """
name: shop
services:
  db:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    init: true
    volumes: ["data:/data"]
    x-dray: {%s}
    deploy:
      placement: {constraints: [node.role == worker]}
      update_config: {monitor: 0s}
volumes:
  data: {x-dray: {%s}}
"""


class Shop:
    """The project, driven from the manager."""

    def __init__(self, made):
        self.made = made
        self.manager = made.lab.host(1)

    def dray(self, *arguments, check=True):
        """Run a command."""
        return self.made.dray(self.manager, *arguments, check=check)

    def up(self, service_keys="", volume_keys=""):
        """Apply the file with these keys of x-dray."""
        text = COMPOSE % (service_keys, volume_keys)
        self.manager.exec(["tee", "/run/compose.yaml"], stdin_text=text)
        self.dray("up", "-f", "/run/compose.yaml", "--timeout", "60s")

    def volumes(self):
        """Return the current copies and the kept ones, by key."""
        listed = self.made.json(self.manager, "volume", "ls")
        return {item["key"]: item for item in listed if not item["is_stale"]}

    def wait_until_armed(self, other_than=None):
        """Return the host of the volume, once it would fail over."""

        def find():
            volume = self.volumes().get("data", {})
            is_armed = (volume.get("replication") or {}).get("is_failover_armed")
            return is_armed and volume["node"] != other_than and volume["node"]

        name = wait_for(find, "the volume would fail over", deadline_s=90.0, poll_s=1.0)
        return next(host for host in self.made.lab.hosts if host.name == name)

    def wait_for_words(self, *words):
        """Wait until the service runs, and its file has exactly these lines."""
        wait_for(
            lambda: (
                self.dray("exec", "shop/db", "cat", "/data/words", check=False).split() == [*words]
            ),
            f"the service has {words}",
            deadline_s=60.0,
            poll_s=1.0,
        )

    def append(self, word):
        """Write a line."""
        self.dray("exec", "shop/db", "sh", "-c", f"echo {word} >>/data/words")


def list_writers(host):
    """Return the running containers of the service."""
    return host.exec(["docker", "ps", "-q", "--filter", "volume=shop_data"]).stdout.split()


def write_file(host, name):
    """Create a file in the volume, without the leader."""
    host.exec(["docker", "exec", *list_writers(host), "touch", f"/data/{name}"])


def wait_for_replica(holder, name):
    """Wait until one of a holder's snapshots has a file."""
    snapshots = Path(f"/proc/{holder.init_pid}/root/var/lib/dray/node/pool/mount/snapshots")
    wait_for(
        lambda: list(snapshots.glob(f"shop_data/*/subvolume/data/{name}")),
        f"{holder.name} has the file {name}",
        deadline_s=60.0,
        ignore=(OSError,),
    )


def check_replication_without_leader(shop, source):
    """A write reaches the holder while the only scheduler is frozen."""
    (scheduler,) = list_daemons(shop.manager, " scheduler run")
    os.kill(scheduler, signal.SIGSTOP)
    try:
        write_file(source, "alone")
        wait_for_replica(shop.made.lab.host(5 - source.index), "alone")
    finally:
        os.kill(scheduler, signal.SIGCONT)
    wait_for(
        lambda: shop.dray("exec", "shop/db", "echo", "back", check=False) == "back\n",
        "the leader is back",
        deadline_s=60.0,
    )
    shop.wait_until_armed()


def check_files_of_stopped_service(shop, host):
    """A job that stops the service finds its files at Docker's path, and cannot delete them."""
    words = "/var/lib/docker/volumes/shop_data/_data/words"
    shop.dray("stop", "shop/db")
    assert host.exec(["cat", words]).stdout == "plain\n"
    assert "Read-only" in host.exec(["sh", "-c", f"rm {words} 2>&1"], check=False).stdout
    shop.dray("start", "shop/db")


def check_restore_of_stopped_service(shop, host):
    """Docker's path shows restored files, and the service starts on them."""
    words = "/var/lib/docker/volumes/shop_data/_data/words"
    shop.dray("volume", "backup", "shop/data", "/run/data.tar")
    shop.append("discarded")
    shop.dray("stop", "shop/db")
    restore = [*shop.made.program, "volume", "restore", "data.tar", "shop/data", "--yes"]
    # It saves the present data in its working directory.
    shop.manager.exec(restore, environment={"HOME": "/run"}, cwd="/run")
    assert host.exec(["cat", words]).stdout == "plain\n"
    # This leaves what a daemon does that dies right after it has swapped the directories.
    swap = "cp -a data new && mv data old && mv new data && rm -r old"
    host.exec(["sh", "-c", f"cd /var/lib/dray/node/pool/mount/volumes/shop_data && {swap}"])
    shop.dray("start", "shop/db", "--timeout", "30s")
    shop.wait_for_words("plain")
    shop.wait_until_armed()


@pytest.mark.timeout(400)
def test_a_replicated_volume_fails_over_with_its_service(lab_factory):
    """The steps of docs/guides/replication.md."""
    lab = lab_factory(3)
    with machines(lab) as made:
        made.form(1)
        shop = Shop(made)
        shop.up()
        shop.append("plain")
        assert "x-dray: {copies: 2} on volume data" in shop.dray("cluster", "risks")
        shop.up("volume_loss: 1m, failover_delay: 0s", "copies: 2, every: 5s")
        first = shop.wait_until_armed()
        shop.wait_for_words("plain")
        assert not made.json(shop.manager, "status")["relayed_transfers"]
        check_files_of_stopped_service(shop, first)
        check_restore_of_stopped_service(shop, first)
        check_replication_without_leader(shop, first)

        shop.append("drained")
        shop.dray("node", "drain", "--wait", first.name)
        assert not list_writers(first)
        shop.wait_for_words("plain", "drained")
        # Its only replica is on the drained node, where the service could not start.
        assert not shop.volumes()["data"]["replication"]["is_failover_armed"]
        shop.dray("node", "activate", first.name)
        second = shop.wait_until_armed(other_than=first.name)
        assert "is not lost" in shop.dray("volume", "failover", "shop/data", "-y", check=False)

        [writer] = list_writers(second)
        second.cut()
        second.exec(["docker", "exec", writer, "sh", "-c", "echo diverged >>/data/words"])
        wait_for(lambda: list_writers(first), "the service fails over", deadline_s=60.0)
        assert not list_writers(second)
        shop.wait_for_words("plain", "drained")
        assert f"failed over from {second.name} to {first.name}; at most" in shop.dray("events")

        second.heal()
        wait_for(lambda: "data.diverged-3" in shop.volumes(), "the writes are kept", deadline_s=60)
        shop.dray("volume", "cp", "shop/data.diverged-3:/words", "/run/words")
        assert shop.manager.exec(["tail", "-1", "/run/words"]).stdout == "diverged\n"
        wait_for(
            lambda: (
                "kept in volume shop/data.diverged-3"
                in " ".join(shop.dray("status", check=False).split())
            ),
            "the loss is reported",
            deadline_s=60.0,
        )
        shop.dray("volume", "dismiss", "shop/data")
        shop.dray("volume", "rm", "shop/data.diverged-3", "-y")

        with block_direct_transfers(second):
            write_file(first, "relayed")
            wait_for_replica(second, "relayed")
            assert f"{first.name} sends to {second.name} through the leader" in shop.dray("status")

        shop.up()
        wait_for(
            lambda: not shop.volumes().get("data", {"replication": True})["replication"],
            "the volume is converted back",
            deadline_s=60.0,
        )
        shop.wait_for_words("plain", "drained")
        assert not list_writers(second)
