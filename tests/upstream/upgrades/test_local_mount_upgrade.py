"""A real cluster with every kind of local mount is upgraded, and rolled back."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compatibility.local_mount_project import (
    MOUNTS,
    list_files,
    write_compose_file,
    write_sources,
)
from tests.compatibility.mixed_cluster import MixedCluster, list_running, unpack
from tests.lab.etcd import EtcdCluster

EARLIER = "85678aa7"


@pytest.mark.timeout(400)
def test_the_containers_of_a_real_cluster_survive_the_upgrade_and_a_rollback(lab_factory, tmp_path):
    """This release's `dray up` also meets the earlier daemons."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    # On the file system of Docker's volumes, so that single files are linked.
    root = Path("/var/lib/docker/sites")
    outside = host.outside_path(root)
    settings = {"image": "dray-test/busybox:1", "command": ["sleep", "9999"]}
    write_sources(outside / "site")
    write_compose_file(outside / "site", MOUNTS, **settings)
    up = ("up", "-f", f"{root}/site/compose.yaml", "--timeout", "150s")
    with EtcdCluster(1, tmp_path / "etcd", hosts=[host]) as etcd:
        cluster = MixedCluster(lab, etcd, unpack(EARLIER, tmp_path / "programs", ()), "dray.cli")

        def switch_daemons(programs):
            cluster.programs = programs
            cluster.schedulers[1].kill()
            cluster.start_scheduler(host)
            cluster.nodes[1].kill()
            cluster.start_node(host)
            cluster.wait_ready(1)

        def check_unchanged_up(programs):
            cluster.programs = programs
            cluster.dray(*up, limit_s=180)
            assert (list_running(lab), list_files(outside)) == before

        try:
            cluster.init(host)
            cluster.start_scheduler(host)
            cluster.start_node(host)
            cluster.wait_ready(1)
            cluster.dray(*up, limit_s=180)
            before = list_running(lab), list_files(outside)
            assert len(before[0]) == len(MOUNTS) + 1
            check_unchanged_up({})
            switch_daemons({})
            check_unchanged_up({})

            # A new revision of each service stores its places.
            write_compose_file(outside / "site", MOUNTS, **settings, deploy={"labels": ["a=1"]})
            before = before[0], list_files(outside)
            check_unchanged_up({})
            check_unchanged_up({})
            switch_daemons(cluster.earlier)
            check_unchanged_up(cluster.earlier)
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()
