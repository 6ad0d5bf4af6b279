"""Which nodes may connect, and with which entry a new one is registered."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import Hello, Refused, RefusedReason
from dray.model import (
    ClusterLimits,
    ClusterRecord,
    Epoch,
    StoreRevision,
    string_map,
)
from dray.scheduler.nodes.core.admission import (
    Registration,
    check_cluster_id,
    check_hello,
    find_or_register,
)
from dray.scheduler.store.core.keys import node_key, node_name_key, subnet_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.subnets import subnet_count, subnet_number, subnet_of
from dray.scheduler.store.interface import CompareField, Put
from dray.wire_versions import WIRE_MINOR
from tests.support.builders import CLUSTER_ID, a_node, a_snapshot, an_id, an_info, node_id

CLUSTER = ClusterRecord(CLUSTER_ID, generation=2)
EPOCH = Epoch(2, 10)
HELLO = Hello(an_info(1), 2, WIRE_MINOR, epoch=EPOCH, is_new=True)


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (replace(HELLO, generation=3), RefusedReason.OLD_EPOCH),
        (replace(HELLO, epoch=Epoch(2, 11)), RefusedReason.OLD_EPOCH),
        (replace(HELLO, wire_minor=WIRE_MINOR - 2), RefusedReason.TOO_OLD),
    ],
)
def test_an_invalid_hello_is_refused_with_its_reason(hello: Hello, reason: RefusedReason) -> None:
    """Each has its reason, and a sentence that names the node or its cluster."""
    refused = check_hello(hello, CLUSTER, EPOCH)
    assert refused is not None
    assert refused.reason is reason
    assert "n1" in refused.message


@pytest.mark.parametrize(
    "hello",
    [
        HELLO,
        replace(HELLO, generation=0, epoch=None),
        replace(HELLO, epoch=Epoch(1, 99), generation=1),
        replace(HELLO, wire_minor=WIRE_MINOR - 1),
        replace(HELLO, wire_minor=WIRE_MINOR + 1),
    ],
)
def test_new_returning_and_adjacent_version_nodes_are_admitted(hello: Hello) -> None:
    """A new node, one from before an election or a restore, and neighbouring versions."""
    assert check_hello(hello, CLUSTER, EPOCH) is None


def test_a_node_of_another_cluster_is_refused() -> None:
    """One that names no cluster yet is not."""
    refused = check_cluster_id(HELLO, an_id(99), CLUSTER)
    assert refused is not None
    assert refused.reason is RefusedReason.WRONG_CLUSTER
    assert "n1" in refused.message
    assert check_cluster_id(HELLO, CLUSTER_ID, CLUSTER) is None
    assert check_cluster_id(HELLO, "", CLUSTER) is None


def with_registered(*numbers: int, cluster: ClusterRecord = CLUSTER) -> Snapshot:
    """Return a store in which these nodes are registered with the subnets from 0 on."""
    records = [a_node(number) for number in numbers]
    return replace(
        a_snapshot(nodes=records),
        cluster=cluster,
        node_names={record.name: record.node_id for record in records},
        subnets={index: record.node_id for index, record in enumerate(records)},
        mod_revisions={node_key(record.node_id): StoreRevision(7) for record in records},
    )


def test_a_cluster_with_a_ca_admits_only_its_first_and_registered_nodes() -> None:
    """Else whoever was removed returns with a certificate that still holds. The first founds it."""
    found = find_or_register(HELLO, with_registered(2), 50.0, has_authority=True)
    assert isinstance(found, Refused)
    assert found.reason is RefusedReason.NOT_REGISTERED
    assert "dray join" in found.message
    for numbers in ((1, 2), ()):
        allowed = find_or_register(HELLO, with_registered(*numbers), 50.0, has_authority=True)
        assert isinstance(allowed, Registration)


def test_a_new_node_gets_the_lowest_free_subnet_and_its_name() -> None:
    """All three keys are created only if absent, in one transaction."""
    found = find_or_register(HELLO, with_registered(2, 3), 50.0)
    assert isinstance(found, Registration)
    assert found.txn is not None
    assert found.record.subnet == "10.192.4.0/23"
    assert found.record.created_unix_s == 50.0
    keys = [node_key(node_id(1)), node_name_key("n1"), subnet_key(2)]
    assert [operation.key for operation in found.txn.operations] == keys
    assert [(compare.key, compare.field, compare.revision) for compare in found.txn.compares] == [
        (key, CompareField.CREATE_REVISION, 0) for key in keys
    ]


def test_nodes_that_join_together_ask_for_different_subnets() -> None:
    """What another one is about to get is not asked for."""
    found = find_or_register(HELLO, with_registered(2, 3), 50.0, taken={2, 3})
    assert isinstance(found, Registration)
    assert found.subnet_number == 4
    assert found.record.subnet == "10.192.8.0/23"


def test_a_known_node_gains_new_hello_labels_but_keeps_its_stored_values() -> None:
    """The registry's labels win; new ones of the command line are added by compare-and-set."""
    snapshot = with_registered(1)
    assert find_or_register(HELLO, snapshot, 0.0) == Registration(a_node(1))
    labelled = replace(HELLO, node=replace(HELLO.node, labels=string_map({"disk": "ssd"})))
    found = find_or_register(labelled, snapshot, 0.0)
    assert isinstance(found, Registration)
    assert found.record.labels == (("disk", "ssd"),)
    assert found.txn is not None
    assert [type(operation) for operation in found.txn.operations] == [Put]
    assert found.txn.compares[0].revision == 7
    known = replace(snapshot, nodes={node_id(1): a_node(1, labels={"disk": "hdd"})})
    assert find_or_register(labelled, known, 0.0) == Registration(a_node(1, labels={"disk": "hdd"}))


@pytest.mark.parametrize(
    ("hello", "snapshot", "reason"),
    [
        (replace(HELLO, is_new=False), with_registered(2), RefusedReason.REMOVED),
        (
            replace(HELLO, is_new=False, generation=HELLO.generation - 1),
            with_registered(2),
            RefusedReason.NOT_REGISTERED,
        ),
        (
            replace(HELLO, node=replace(HELLO.node, name="n2")),
            with_registered(2),
            RefusedReason.NAME_TAKEN,
        ),
        (
            replace(HELLO, node=replace(HELLO.node, name="Not_A_Label")),
            with_registered(),
            RefusedReason.PROTOCOL,
        ),
        (
            HELLO,
            with_registered(2, cluster=replace(CLUSTER, limits=ClusterLimits(nodes_max=1))),
            RefusedReason.CLUSTER_FULL,
        ),
        (
            HELLO,
            with_registered(2, 3, cluster=replace(CLUSTER, range_cidr="10.192.0.0/22")),
            RefusedReason.CLUSTER_FULL,
        ),
    ],
)
def test_a_refused_registration_has_a_reason_and_writes_nothing(
    hello: Hello, snapshot: Snapshot, reason: RefusedReason
) -> None:
    """Each refusal has its reason; nothing is written."""
    refused = find_or_register(hello, snapshot, 0.0)
    assert isinstance(refused, Refused)
    assert refused.reason is reason


def test_subnets_and_their_numbers_round_trip() -> None:
    """The number of a subnet and the subnet of a number are each other's inverse."""
    cluster = CLUSTER
    assert subnet_count(cluster) == 4096
    for number in (0, 1, 17, 4095):
        assert subnet_number(cluster.range_cidr, subnet_of(cluster, number)) == number
    assert subnet_of(cluster, 0) == "10.192.0.0/23"


def test_a_node_cannot_give_itself_a_protected_label() -> None:
    """Such a label may attract services with secrets."""
    labels = string_map({"disk": "ssd", "trust.level": "high"})
    hello = replace(HELLO, node=replace(HELLO.node, labels=labels))
    snapshot = with_registered(1, cluster=replace(CLUSTER, protected_labels=("trust.*",)))
    assert find_or_register(hello, snapshot, 0.0).record.labels == (("disk", "ssd"),)


@pytest.mark.parametrize("has_authority", [False, True])
def test_a_removal_on_record_counts_in_a_later_generation_too(has_authority: bool) -> None:
    """The node then stops its tasks. Only with a CA does it need a token to return."""
    hello = replace(HELLO, is_new=False, generation=1)
    refused = find_or_register(
        hello, with_registered(2), 0.0, has_authority=has_authority, was_removed=True
    )
    assert refused.reason is RefusedReason.REMOVED
    assert ("--token" in refused.message) == has_authority
