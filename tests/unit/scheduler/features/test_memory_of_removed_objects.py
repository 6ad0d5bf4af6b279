"""What lives as long as a term or a watch keeps nothing of removed nodes and services."""

from __future__ import annotations

import gc
import weakref
from types import SimpleNamespace

import pytest

from dray.api.v1 import cluster_pb2
from dray.model import Epoch
from dray.scheduler.features.cluster.watch import _ObjectReader
from dray.scheduler.features.volumes.copy_search import CopySearch
from dray.scheduler.features.volumes.lease_sync import LeaseSync
from dray.scheduler.features.volumes.node_cleanup import NodeCleanup
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.core.cluster import ClusterState, TaskIndex
from dray.views import WatchKind
from tests.support.builders import a_node, a_record, a_service, a_snapshot, node_id

CLOCK = SimpleNamespace(monotonic_s=lambda: 0.0)


def make_term():
    """Return a term without a store."""
    environment = SimpleNamespace(
        placement_rules=None, clock=CLOCK, certificates=None, random_bytes=bytes
    )
    return Term(environment, None, Epoch(1, 1), None)


class ConnectedView(ReplicationView):
    """A cluster whose nodes need no reports."""

    def is_connected(self, node_id):
        """All are."""
        return True


def make_view(number):
    """Return a cluster of one node."""
    return ConnectedView(a_snapshot(nodes=[a_node(number)]), ObservedState(), 0.0)


def list_keys(holder):
    """Return the keys of all of an object's dictionaries."""
    return {key for value in vars(holder).values() if isinstance(value, dict) for key in value}


@pytest.mark.parametrize("kind", [LeaseSync, NodeCleanup])
def test_replication_forgets_a_removed_node(kind):
    """Autoscaled nodes come and go."""
    visitor = kind(make_term())
    for number in (1, 2):
        assert list(visitor.list_due_nodes(make_view(number), [node_id(number)]))
        assert list_keys(visitor) == {node_id(number)}


async def test_the_search_for_copies_forgets_a_removed_node():
    """It has asked each of them."""
    term = make_term()
    search = CopySearch(term, None)
    for number in (1, 2):
        term.view = lambda number=number: make_view(number)
        await search.poll()
        assert list_keys(search) == {node_id(number)}


def test_the_lock_of_a_nodes_copies_lasts_only_while_it_is_used():
    """There is one for each node and project."""
    term = make_term()
    lock = term.lock_copies(node_id(1), "shop")
    assert term.lock_copies(node_id(1), "shop") is lock
    reference = weakref.ref(lock)
    del lock
    gc.collect()
    assert reference() is None


async def test_a_dashboards_watch_forgets_a_removed_service():
    """Each run of a job is a service."""
    request = cluster_pb2.WatchRequest(without_environment=True)
    reader = _ObjectReader(None, CLOCK, frozenset({WatchKind.SERVICE}), request)
    for name in ("mail-run-1", "mail-run-2"):
        snapshot = a_snapshot([a_record(a_service(name))])
        assert len(await reader.read(ClusterState(snapshot, TaskIndex(), None, 0.0))) == 1
        assert list_keys(reader) == snapshot.services.keys()
