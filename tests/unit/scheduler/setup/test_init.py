"""A cluster is made once, with ranges that can work."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.clock import ManualClock
from dray.errors import AlreadyExists, FailedPrecondition, InvalidRequest
from dray.model import Assignment, ClusterRecord, Epoch, JobRun, ServiceRecord, StoreRevision
from dray.names import NodeId
from dray.scheduler.planning.jobs.runs import build_run_service
from dray.scheduler.setup.init import (
    IpRanges,
    build_cluster_records,
    check_single_etcd_cluster,
    increment_generation,
    store_new_cluster,
)
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import (
    CLUSTER_KEY,
    GOSSIP_KEYRING_KEY,
    assignment_key,
    service_key,
)
from dray.scheduler.store.core.records import KeyringRecord
from dray.scheduler.store.interface import Put, Txn
from tests.support.builders import (
    CLUSTER_ID,
    CountingIds,
    a_record,
    a_service,
    a_slot,
    a_task,
    an_id,
)
from tests.support.fakes.store import CommitFault, MemoryData, MemoryStore


def made(
    ranges: IpRanges | None = None, ids: CountingIds | None = None
) -> tuple[ClusterRecord, KeyringRecord]:
    """Return a new cluster and its keys."""
    return build_cluster_records(
        ranges or IpRanges(), ids=ids or CountingIds(), random_bytes=bytes, now_unix_s=5.0
    )


@pytest.mark.parametrize("is_encrypted", [True, False, None])
def test_only_no_encryption_counts_as_a_choice_of_plain_text(is_encrypted: bool | None) -> None:
    """A host that merely cannot encrypt has chosen nothing."""
    cluster, _ = build_cluster_records(
        IpRanges(), ids=CountingIds(), random_bytes=bytes, now_unix_s=5.0, is_encrypted=is_encrypted
    )
    assert cluster.allows_plain_text is (is_encrypted is False)
    assert (cluster.encryption is not None) is (is_encrypted is True)


def a_store() -> MemoryStore:
    """Return an empty store."""
    return MemoryStore(MemoryData(ManualClock().monotonic_s))


async def stored(store: MemoryStore) -> ClusterRecord:
    """Return the cluster that a store holds."""
    item = (await store.get(CLUSTER_KEY)).item
    assert item is not None
    return decode_as(item, ClusterRecord)


async def test_init_stores_the_cluster_with_a_primary_gossip_key() -> None:
    """Cluster and keyring are written together; the first key seals."""
    store = a_store()
    cluster, keyring = made()
    await store_new_cluster(store, cluster, keyring)
    assert await stored(store) == cluster
    item = (await store.get(GOSSIP_KEYRING_KEY)).item
    assert item is not None
    (key,) = decode_as(item, KeyringRecord).keys
    assert (key.primary, len(key.material)) == (True, 32)
    assert (cluster.generation, cluster.created_unix_s) == (1, 5.0)


async def test_a_second_cluster_is_refused_and_changes_nothing() -> None:
    """Who runs it twice is told whose store it is; the first cluster stays."""
    store = a_store()
    ids = CountingIds()
    first, keyring = made(ids=ids)
    await store_new_cluster(store, first, keyring)
    with pytest.raises(
        AlreadyExists, match=f"already holds the cluster {first.cluster_id}.*dray scheduler run"
    ):
        await store_new_cluster(store, *made(ids=ids))
    assert await stored(store) == first


@pytest.mark.parametrize("fault", [CommitFault.UNANSWERED, CommitFault.LOST])
async def test_a_lost_init_response_is_resolved_from_the_store(fault: CommitFault) -> None:
    """When the answer is lost, the store tells whether the cluster was made."""
    store = a_store()
    cluster, keyring = made()
    store.fail_next_commit(fault)
    if fault is CommitFault.LOST:
        with pytest.raises(FailedPrecondition, match="not written"):
            await store_new_cluster(store, cluster, keyring)
    else:
        await store_new_cluster(store, cluster, keyring)
        assert await stored(store) == cluster


async def test_a_restore_raises_the_generation() -> None:
    """Everything but the generation stays; an empty store has none to raise."""
    store = a_store()
    with pytest.raises(FailedPrecondition, match="dray init"):
        await increment_generation(store)
    cluster, keyring = made()
    await store_new_cluster(store, cluster, keyring)
    assert (await increment_generation(store)).generation == 2
    assert (await increment_generation(store, above=1)).generation == 3
    assert (await increment_generation(store, above=7)).generation == 8
    assert (await stored(store)).cluster_id == cluster.cluster_id


async def test_a_restore_moves_assignments_to_the_new_generation() -> None:
    """They may have had later assignments since the backup: these are of the new generation."""
    store = a_store()
    await store_new_cluster(store, *made())
    key = assignment_key(NodeId(an_id(1)))
    old = Assignment(CLUSTER_ID, NodeId(an_id(1)), Epoch(1, 4), StoreRevision(0))
    puts = (Put(key, encode(old)), Put(assignment_key(NodeId(an_id(2))), b"damaged"))
    await store.commit(Txn((), puts))
    await increment_generation(store)
    item = (await store.get(key)).item
    assert item is not None
    found = decode_as(item, Assignment)
    assert found == replace(old, epoch=Epoch(2, 0), mod_revision=item.mod_revision)


async def test_a_restore_marks_a_job_run_in_progress_as_stopped_and_unassigns_its_tasks() -> None:
    """Its tasks are taken from nodes that ended them long ago; other services keep theirs."""
    store = a_store()
    await store_new_cluster(store, *made())
    run = build_run_service(a_record(a_service("dump")), JobRun("dump", 7, 60.0), 61.0)
    slots = (a_slot(1, run.spec.name), a_slot(1, "web"))
    tasks = tuple(a_task(number, slot) for number, slot in enumerate(slots, 1))
    given = Assignment(CLUSTER_ID, NodeId(an_id(1)), Epoch(1, 4), StoreRevision(0), tasks)
    keys = (service_key(slots[0].service_key), assignment_key(given.node_id))
    await store.commit(Txn((), (Put(keys[0], encode(run)), Put(keys[1], encode(given)))))
    await increment_generation(store)
    found, assigned = [(await store.get(key)).item for key in keys]
    assert found is not None
    assert assigned is not None
    ended = decode_as(found, ServiceRecord).spec.dray.run
    assert ended is not None
    assert "restored from a backup" in ended.stopped
    assert [task.slot for task in decode_as(assigned, Assignment).tasks] == [slots[1]]


@pytest.mark.parametrize(
    ("ranges", "text"),
    [
        (IpRanges("10.192.0.0/23"), "is too small for 2 nodes with a /23 each; use a /22"),
        (
            IpRanges("10.192.0.1/11"),
            "10.192.0.1/11 does not start at a network address; 10.192.0.0/11 does",
        ),
        (IpRanges("fd00::/8"), "not an IPv4 range"),
        (IpRanges("8.0.0.0/11"), "not a private range"),
        (IpRanges("127.0.0.0/11"), "not a private range"),
        (IpRanges(vip_range_cidr="10.200.0.0/16"), "10.192.0.0/11 and 10.200.0.0/16 overlap"),
        (IpRanges(vip_range_cidr="10.224.0.0/25"), "too small: use a /24"),
        (IpRanges(node_prefix_length=30), "a node's subnet can be a /20 to /27, not a /30"),
        (IpRanges("10.0.0.0/30", "10.0.0.0/30"), "too small for 2 nodes.*too small.*overlap"),
    ],
    ids=range(9),
)
def test_invalid_or_too_small_ip_ranges_are_refused(ranges: IpRanges, text: str) -> None:
    """Every message names the range and what would do; all that is wrong is told at once."""
    with pytest.raises(InvalidRequest, match=text):
        made(ranges)


def test_node_and_task_limits_are_derived_from_the_ip_ranges() -> None:
    """A node has as many tasks as addresses, and the cluster as many nodes as shares."""
    assert made()[0].limits.tasks_per_node_max == 508
    assert made()[0].limits.nodes_max == 4_096
    small, _ = made(IpRanges("10.192.0.0/22", node_prefix_length=24))
    assert (small.limits.nodes_max, small.limits.tasks_per_node_max) == (4, 252)


async def test_etcd_endpoints_that_belong_to_different_clusters_are_refused() -> None:
    """Each began alone; nothing stays of what was written to find out."""
    store, other = a_store(), a_store()
    await check_single_etcd_cluster(store, {"n1": store, "n2": store})
    with pytest.raises(FailedPrecondition, match="missing on n2"):
        await check_single_etcd_cluster(store, {"n1": store, "n2": other})
    assert (await store.list("/")).items == ()
