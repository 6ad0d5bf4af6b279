"""A cluster, its data and its images come back on a new host from a backup target."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts import machines
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

COMPOSE: Final = """
name: shop
services:
  db:
    image: built:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    secrets: [password]
    deploy: {update_config: {monitor: 0s}}
volumes:
  data: {x-dray: {backup: {to: offsite}}}
secrets:
  password: {file: /run/password}
"""


@pytest.mark.timeout(400)
def test_a_cluster_is_restored_from_its_target_after_losing_all_nodes(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """The steps of docs/guides/recovery.md; a replaced volume is saved first."""
    lab = lab_factory(2)
    old, new = lab.hosts
    (tmp_path / "passphrase").write_text("correct horse battery\n")
    target = (str(tmp_path / "repository"), "--passphrase-file", str(tmp_path / "passphrase"))
    with machines(lab) as made:
        made.dray(old, "init", "--no-encryption", "--advertise", old.address)
        made.dray(old, "backup-target", "add", "offsite", *target, "--cluster-schedule", "@yearly")
        old.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        old.exec(["tee", "/run/password"], stdin_text="secret\n")
        for word in ("first", "second"):
            text = f"FROM dray-test/busybox:1\nENV BUILD={word}\n"
            old.docker.images.build(fileobj=io.BytesIO(text.encode()), tag="built:1", rm=True)
            made.dray(old, "up", "-f", "/run/compose.yaml", "--timeout", "60s")
        made.dray(old, "exec", "shop/db", "sh", "-c", "echo kept >/data/word")
        made.dray(old, "volume", "backup", "shop/data")
        made.dray(old, "backup-target", "save-state", "offsite")
        old.power_off()

        made.dray(new, "cluster", "restore-state", "--from", *target, "--address", new.address)
        made.dray(new, "init", "--advertise", new.address)
        assert not made.json(new, "cluster", "network", "status")["encrypted"]  # as in the backup
        made.dray(new, "node", "rm", "--force", old.name)
        restore = ("volume", "restore", "shop", "--at", "latest", "--yes")
        assert "shop/data is restored on host2" in made.dray(new, *restore)
        read = ("exec", "shop/db", "cat", "/data/word", "/run/secrets/password")
        wait_for(
            lambda: made.dray(new, *read, check=False) == "kept\nsecret\n",
            "the service has its data",
            deadline_s=60.0,
        )
        build = ("exec", "shop/db", "sh", "-c", "echo $BUILD")
        assert made.dray(new, *build) == "second\n"
        made.dray(new, "revert", "shop/db", "--yes", "--timeout", "60s")
        assert made.dray(new, *build) == "first\n"

        made.dray(new, "exec", "shop/db", "sh", "-c", "echo later >/data/word")
        made.dray(new, "stop", "shop/db", "--timeout", "60s")
        assert "the present data is in backup" in made.dray(new, *restore)
        *_, replaced = made.json(new, "volume", "list-backups", "shop/data")
        made.dray(
            new, "volume", "restore", "shop/data", "--at", replaced["id"], "--into", "new", "-y"
        )
        made.dray(new, "volume", "cp", "new/data:/word", "/run/word")
        assert new.exec(["cat", "/run/word"]).stdout == "later\n"
