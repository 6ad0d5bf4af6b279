"""A status says that the disk under an etcd server is full, and when it is over."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.cluster import Cluster, cluster_on
from tests.lab.etcd import EtcdCluster, Member
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

FOLDER: Final = "/var/lib/etcd"
FILL: Final = f"dd if=/dev/zero of={FOLDER}/fill bs=64k; test -s {FOLDER}/fill"
VALUE: Final = "v" * 30_000


@pytest.mark.timeout(300)
def test_a_full_disk_of_one_etcd_member_is_reported(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """One of three servers cannot say it: the node beside it does. With room it is as before."""
    lab = lab_factory(3)
    full = lab.hosts[-1]
    full.exec(["mkdir", "-p", FOLDER])
    full.exec(["mount", "-t", "tmpfs", "-o", "size=320m", "small", FOLDER])
    with (
        EtcdCluster(3, tmp_path, hosts=lab.hosts) as etcd,
        cluster_on(lab, etcd, [lab.hosts[0]], lab.hosts) as cluster,
    ):
        member = etcd.members[-1]
        cluster.wait(lambda: problems(cluster, member) == [], "its disk has room")
        full.exec(["sh", "-c", FILL])

        def has_ended() -> bool:
            others = [each.endpoint for each in etcd.members if each is not member]
            etcd.etcdctl("put", "/elsewhere", VALUE, endpoints=others, check=False)
            return not member.is_running

        wait_for(has_ended, "etcd ends on its full disk", deadline_s=60.0)
        cluster.wait(
            lambda: (
                "no connection" in problems(cluster, member)[1:]
                and f"disk full on {full.name}: " in cluster.dray("status")
            ),
            "the full disk is told",
        )

        full.exec(["rm", f"{FOLDER}/fill"])
        etcd.mend()  # as its unit does, again and again
        cluster.wait(lambda: problems(cluster, member) == [], "it is well again")
        cluster.wait_ready(3)


def problems(cluster: Cluster, member: Member) -> list[str]:
    """Return what the status says is wrong with one server."""
    found: list[dict[str, Any]] = cluster.json("status")["etcd"]
    (server,) = (each for each in found if each["endpoint"] == member.endpoint)
    assert server["is_healthy"] or server["problems"]
    return [str(each) for each in server["problems"]]


@pytest.mark.timeout(300)
def test_a_full_disk_of_the_only_etcd_is_reported(lab_factory: LabFactory, tmp_path: Path) -> None:
    """Nobody leads then: the scheduler says it of its own machine, also after a restart of it."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    host.exec(["mkdir", "-p", FOLDER])
    host.exec(["mount", "-t", "tmpfs", "-o", "size=320m", "small", FOLDER])
    with (
        EtcdCluster(1, tmp_path, hosts=[host]) as etcd,
        cluster_on(lab, etcd, [host], [host]) as cluster,
    ):
        host.exec(["sh", "-c", FILL])

        def has_ended() -> bool:
            etcd.etcdctl("put", "/elsewhere", VALUE, check=False)
            return not etcd.members[0].is_running

        wait_for(has_ended, "etcd ends on its full disk", deadline_s=60.0)
        say = f"disk full on {host.name}: "
        cluster.wait(lambda: say in cluster.try_dray("status")[1], "the status tells the full disk")
        refused = cluster.try_dray("node", "label", host.name, "a=b")
        assert refused[0], refused
        assert say in refused[2], refused
        cluster.schedulers[host.index].kill()
        cluster.start_scheduler(host)
        cluster.wait(
            lambda: say in "".join(cluster.try_dray("status")[1:]), "a new scheduler tells it, too"
        )

        host.exec(["rm", f"{FOLDER}/fill"])
        etcd.mend()
        cluster.wait_ready(1)
