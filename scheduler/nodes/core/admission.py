"""Decides whether a node may connect, and finds or creates its node record. Pure.

`check_cluster_id` and `check_hello` validate the node's Hello. `find_or_register` finds its record,
or builds the transaction that registers it. The id, the name and a free subnet are each created
only if absent, so that two schedulers never allocate the same one. After a conflict the caller
retries with a newer snapshot.

A cluster with a CA registers nodes when they join with a token (`register_new_node`), and rejects
any unregistered node even if its certificate is valid. Only the node that bootstrapped the cluster
registers through its Hello, as in clusters without a CA.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Final

from dray.cluster.node_messages import Hello, Refused, RefusedReason
from dray.errors import InvalidRequest
from dray.model import (
    ClusterRecord,
    Epoch,
    NodeRecord,
    StoreRevision,
    StringMap,
    string_map,
)
from dray.names import NodeId, check_label
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import node_key, node_name_key, subnet_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.subnets import subnet_count, subnet_of
from dray.scheduler.store.interface import Compare, CompareField, Put, Txn
from dray.wire_versions import find_version_gap

_RETRY_DELAY_FOR_OPERATOR_S: Final = 30.0  # retry delay of a node that waits for an operator
_RETRY_DELAY_AFTER_JOIN_S: Final = (
    5.0  # retry delay after a join that this scheduler may not have seen yet
)
_ABSENT_KEY_REVISION: Final = StoreRevision(0)

_PATTERNS_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class Registration:
    """A node's entry in the registry, and the transaction that writes it.

    Attributes:
        txn: Writes it; None: it is stored already.
        subnet_number: The position of the subnet that a new entry takes; None: the entry is not
            new.
    """

    record: NodeRecord
    txn: Txn | None = None
    subnet_number: int | None = None


def check_cluster_id(hello: Hello, cluster_id: str, cluster: ClusterRecord) -> Refused | None:
    """Return a refusal if the node belongs to another cluster, else None.

    This is checked first, because epochs of different clusters are not comparable.
    """
    if cluster_id in ("", cluster.cluster_id):
        return None
    return Refused(
        RefusedReason.WRONG_CLUSTER,
        f"{hello.node.name} belongs to cluster {cluster_id}, and this is {cluster.cluster_id}: "
        "give it the addresses of its own schedulers, or empty its data directory to join "
        "this one",
    )


def check_hello(hello: Hello, cluster: ClusterRecord, epoch: Epoch) -> Refused | None:
    """Return why a node of this cluster may not connect, judged by its Hello; None: it may."""
    name = hello.node.name
    if hello.generation > cluster.generation or (hello.epoch is not None and hello.epoch > epoch):
        return Refused(
            RefusedReason.OLD_EPOCH,
            f"{name} has seen a newer term than {epoch.generation}/{epoch.create_revision} "
            "of this scheduler: another one leads, or the store was restored from a backup",
            retry_after_s=1.0,
        )
    if error := find_version_gap(f"node {name}", hello.wire_minor):
        return Refused(RefusedReason.TOO_OLD, str(error), _RETRY_DELAY_FOR_OPERATOR_S)
    return None


def find_or_register(
    hello: Hello,
    snapshot: Snapshot,
    now_unix_s: float,
    *,
    taken: Collection[int] = frozenset(),
    has_authority: bool = False,
    was_removed: bool = False,
) -> Registration | Refused:
    """Return a node's record, or a new one if the node asks to be registered.

    Labels from the node's command line are added if the record has no value for them, and
    their keys are not protected.

    Args:
        hello: The node's Hello, which `check_hello` has accepted.
        taken: Subnet numbers reserved by registrations in progress. Without them, nodes that join
            at once would all try the first free subnet, and all but one would retry.
        was_removed: The node's removal is on record. Otherwise a node of an earlier generation may
            just be missing from a restored backup.
    """
    info = hello.node
    own_labels = {
        key: value for key, value in info.labels if not is_label_protected(snapshot.cluster, key)
    }
    record = snapshot.nodes.get(info.node_id)
    if record is not None:
        labels = string_map({**own_labels, **dict(record.labels)})
        if labels == record.labels:
            return Registration(record)
        key = node_key(info.node_id)
        compare = Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key])
        renewed = replace(record, labels=labels, by="")
        return Registration(renewed, Txn((compare,), (Put(key, encode(renewed)),)))
    remedy = (
        "`dray join ADDRESS --token …` makes it"
        if has_authority
        else "empty its data directory for"
    )
    if not hello.is_new and (was_removed or hello.generation == snapshot.cluster.generation):
        return Refused(
            RefusedReason.REMOVED,
            f"{info.name} ({info.node_id}) was removed from this cluster, and stops what it "
            f"runs; {remedy} a new node",
            _RETRY_DELAY_FOR_OPERATOR_S,
        )
    if not hello.is_new:  # the store is older than the node, which may run the only copy
        return Refused(
            RefusedReason.NOT_REGISTERED,
            f"{info.name} ({info.node_id}) is not registered in this cluster, whose store was "
            "restored or is another one; empty its data directory to join as a new node",
            _RETRY_DELAY_FOR_OPERATOR_S,
        )
    if has_authority and snapshot.nodes:
        return Refused(
            RefusedReason.NOT_REGISTERED,
            f"{info.name} ({info.node_id}) has not joined this cluster, or was removed from it: "
            "`dray join ADDRESS --token …`",
            _RETRY_DELAY_AFTER_JOIN_S,
        )
    return register_new_node(
        snapshot, info.node_id, info.name, now_unix_s, labels=string_map(own_labels), taken=taken
    )


def register_new_node(
    snapshot: Snapshot,
    node_id: NodeId,
    name: str,
    now_unix_s: float,
    *,
    labels: StringMap = (),
    key_sha256: str = "",
    taken: Collection[int] = frozenset(),
) -> Registration | Refused:
    """Build the record and transaction that register a new node with a free subnet."""
    cluster = snapshot.cluster
    try:
        check_label(name, "node")
    except InvalidRequest as error:
        return Refused(RefusedReason.PROTOCOL, str(error), _RETRY_DELAY_FOR_OPERATOR_S)
    owner = snapshot.node_names.get(name)
    if owner is not None:
        return Refused(
            RefusedReason.NAME_TAKEN,
            f"the name {name} belongs to another node ({owner}): choose another --name, or "
            "remove that node first",
            _RETRY_DELAY_FOR_OPERATOR_S,
        )
    numbers = range(subnet_count(cluster))
    free = next((n for n in numbers if n not in snapshot.subnets and n not in taken), None)
    if free is None or len(snapshot.nodes) >= cluster.limits.nodes_max:
        limit = min(subnet_count(cluster), cluster.limits.nodes_max)
        return Refused(
            RefusedReason.CLUSTER_FULL,
            f"the cluster is limited to {limit} nodes: remove unused ones with `dray node rm`",
            _RETRY_DELAY_FOR_OPERATOR_S,
        )
    record = NodeRecord(
        node_id,
        cluster.cluster_id,
        name,
        subnet_of(cluster, free),
        labels=labels,
        created_unix_s=now_unix_s,
        key_sha256=key_sha256,
    )
    puts = (
        Put(node_key(node_id), encode(record)),
        Put(node_name_key(name), encode(node_id)),
        Put(subnet_key(free), encode(node_id)),
    )
    compares = tuple(
        Compare(put.key, CompareField.CREATE_REVISION, _ABSENT_KEY_REVISION) for put in puts
    )
    return Registration(record, Txn(compares, puts), free)


def is_label_protected(cluster: ClusterRecord, key: str) -> bool:
    """Return whether only users may set a label."""
    return any(fnmatchcase(key, pattern) for pattern in cluster.protected_labels)


def protect_labels(cluster: ClusterRecord, patterns: Iterable[str]) -> ClusterRecord:
    """Add keys or patterns to the protected ones. Past the limit, all keys are protected."""
    merged = sorted({*cluster.protected_labels, *patterns})
    return replace(cluster, protected_labels=("*",) if len(merged) > _PATTERNS_MAX else (*merged,))
