"""A real cluster with every kind of local mount is upgraded, and where supported rolled back."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compatibility.mixed_cluster import PREVIOUS, list_running, run_commit
from tests.upstream.upgrades.local_mount_project import (
    MOUNTS,
    list_files,
    write_compose_file,
    write_sources,
)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("commit", ["85678aa7", PREVIOUS])
def test_containers_with_local_mounts_survive_the_upgrade(commit, lab_factory, tmp_path):
    """Neither an unchanged `dray up` nor a new revision moves a file."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    # On the file system of Docker's volumes, so that single files are linked.
    root = Path("/var/lib/docker/sites")
    outside = host.outside_path(root)
    settings = {"image": "dray-test/busybox:1", "command": ["sleep", "9999"]}
    write_sources(outside / "site")
    write_compose_file(outside / "site", MOUNTS, **settings)
    up = ("up", "-f", f"{root}/site/compose.yaml", "--timeout", "150s")
    with run_commit(commit, lab, tmp_path) as cluster:

        def check_up_changes_nothing():
            cluster.dray(*up, limit_s=180)
            assert (list_running(lab), list_files(outside)) == before

        cluster.dray(*up, limit_s=180)
        before = list_running(lab), list_files(outside)
        assert len(before[0]) == len(MOUNTS) + 1
        cluster.upgrade_stopped()
        check_up_changes_nothing()

        # A new revision of each service stores its places.
        write_compose_file(outside / "site", MOUNTS, **settings, deploy={"labels": ["a=1"]})
        before = before[0], list_files(outside)
        check_up_changes_nothing()
        check_up_changes_nothing()
        if commit == PREVIOUS:
            cluster.switch(cluster.earlier, host)
            check_up_changes_nothing()
