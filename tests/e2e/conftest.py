"""A cluster of two hosts for the tests that only look at what becomes of a project."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.cluster import Cluster, cluster_on
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import kept_lab, pid_of
from tests.support.plugins import guard, host_resources


@pytest.fixture(scope="session")
def _kept_cluster(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Keep a cluster whose first host has the scheduler and etcd."""
    watch = pytestconfig.stash[guard.GUARD_KEY]
    with (
        kept_lab(pytestconfig, 2) as lab,
        EtcdCluster(1, tmp_path_factory.mktemp("etcd"), hosts=lab.hosts[:1]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:1], lab.hosts) as cluster,
    ):

        def is_on_hosts(thing: host_resources.Thing) -> bool:
            """Return whether it is a daemon, or what one has started; containers are watched."""
            return pid_of(thing) in lab.cgroups.processes()

        watch.exempt.append(is_on_hosts)
        try:
            yield cluster
        finally:
            watch.exempt.remove(is_on_hosts)


@pytest.fixture
def cluster(_kept_cluster: Cluster) -> Iterator[Cluster]:
    """Lend the cluster without projects; a test may end and start the daemons of nodes."""
    yield _kept_cluster
    for project in _kept_cluster.json("ls"):
        _kept_cluster.dray("down", "-p", project["name"], "--volumes", "--timeout", "60s")
