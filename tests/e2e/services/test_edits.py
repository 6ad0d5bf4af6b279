"""Engines run what a file says after each edit of it.

`python -m tests.support.compose_edits --engine` tries more edits.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.cluster import cluster_on
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory
from tests.support.compose_edits.run_on_real_cluster import run_edits_on

EDITS = 20


@pytest.mark.timeout(480)
def test_containers_match_the_compose_file_after_each_accepted_edit(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """Containers, mounts, files and ports are those of the file, or an edit was refused."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    with (
        EtcdCluster(1, tmp_path, hosts=[host]) as etcd,
        cluster_on(lab, etcd, [host], [host]) as cluster,
    ):
        outcome = run_edits_on(cluster, host, tmp_path, 3, EDITS)
    assert outcome.wrong == []
    assert outcome.counts["converged"] > EDITS // 4
