"""Decides whether a node may connect, and finds or makes its entry in the registry. Pure.

`foreign` and `refusal` check what a Hello claims; `registration` finds the node's entry, or makes
the transaction that registers it: its id, its name and a free subnet, each created only if absent,
so that two schedulers never give one away twice. After a conflict the caller tries again with a
newer snapshot.

A cluster that issues certificates registers machines when they join with a token (`new_entry`), and
lets nobody else in: whoever is not in the registry is out, with however good a certificate. Only
its first machine, which founded it, registers with its Hello as in other clusters.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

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
from dray.node_messages import Hello, Refused, RefusedReason
from dray.scheduler.nodes.core.subnets import subnet6_of, subnet_count, subnet_of
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import node_key, node_name_key, subnet_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put, Txn

__all__ = ["Registration", "foreign", "new_entry", "refusal", "registration"]

_RETRY_S: Final = 30.0  # pause of a node that waits for an operator
_JOINED_S: Final = 5.0  # pause of one that has just joined, which this scheduler may not know yet
_ABSENT: Final = StoreRevision(0)


@dataclass(frozen=True, slots=True)
class Registration:
    """A node's entry in the registry, and the transaction that writes it.

    Attributes:
        record: The entry.
        txn: Writes it; None: it is stored already.
        subnet: The position of the subnet that a new entry takes; None: the entry is not new.
    """

    record: NodeRecord
    txn: Txn | None = None
    subnet: int | None = None


def foreign(hello: Hello, cluster_id: str, cluster: ClusterRecord) -> Refused | None:
    """Return the refusal of a node that names another cluster than this; None: it does not.

    Checked before anything that the node says is believed: epochs of two clusters do not compare.
    """
    if cluster_id in ("", cluster.cluster_id):
        return None
    return Refused(
        RefusedReason.WRONG_CLUSTER,
        f"{hello.node.name} belongs to cluster {cluster_id}, and this is {cluster.cluster_id}: "
        "give it the addresses of its own schedulers, or empty its data folder to join "
        "this one",
    )


def refusal(hello: Hello, cluster: ClusterRecord, epoch: Epoch, version: str) -> Refused | None:
    """Return why a node of this cluster may not connect, judged by its Hello; None: it may.

    Args:
        hello: What it says.
        cluster: The cluster that this scheduler serves.
        epoch: This leader's term.
        version: This scheduler's version of dray.
    """
    name = hello.node.name
    if hello.generation > cluster.generation or (hello.epoch is not None and hello.epoch > epoch):
        return Refused(
            RefusedReason.OLD_EPOCH,
            f"{name} has seen a newer term than {epoch.generation}/{epoch.create_revision} "
            "of this scheduler: another one leads, or the store was restored from a backup",
            retry_after_s=1.0,
        )
    if _version(hello.node.version) < _version(cluster.min_version):
        return Refused(
            RefusedReason.TOO_OLD,
            f"{name} has dray {hello.node.version}, the cluster needs {cluster.min_version}: "
            "upgrade the node",
            _RETRY_S,
        )
    if _version(version) < _version(hello.min_version):
        return Refused(
            RefusedReason.LEADER_TOO_OLD,
            f"the leader has dray {version}, {name} needs {hello.min_version}: "
            "upgrade the schedulers",
            _RETRY_S,
        )
    return None


def registration(
    hello: Hello,
    snapshot: Snapshot,
    now_unix_s: float,
    *,
    taken: Collection[int] = frozenset(),
    has_authority: bool = False,
    was_removed: bool = False,
) -> Registration | Refused:
    """Return a node's entry in the registry, or a new one if the node asks to be registered.

    Labels of its command line that the entry has no value for are added.

    Args:
        hello: The node's Hello, which `refusal` has accepted.
        snapshot: The store.
        now_unix_s: Wall clock.
        taken: Positions of subnets that other nodes are about to get. Without them nodes that join
            at the same time would all try the first free one, and all but one would try again.
        has_authority: The cluster issues the certificates of its machines.
        was_removed: Its removal is on record. Otherwise a node of an earlier generation may only be
            missing from a restored backup.
    """
    info = hello.node
    record = snapshot.nodes.get(info.node_id)
    if record is not None:
        labels = string_map({**dict(info.labels), **dict(record.labels)})
        if labels == record.labels:
            return Registration(record)
        key = node_key(info.node_id)
        compare = Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key])
        renewed = replace(record, labels=labels, by="")
        return Registration(renewed, Txn((compare,), (Put(key, encode(renewed)),)))
    again = (
        "`dray join ADDRESS --token …` makes it" if has_authority else "empty its data folder for"
    )
    if not hello.is_new and (was_removed or hello.generation == snapshot.cluster.generation):
        return Refused(
            RefusedReason.REMOVED,
            f"{info.name} ({info.node_id}) was removed from this cluster, and stops what it "
            f"runs; {again} a new node",
            _RETRY_S,
        )
    if not hello.is_new:  # the store is older than the node, which may run the only copy
        return Refused(
            RefusedReason.NOT_REGISTERED,
            f"{info.name} ({info.node_id}) is not registered in this cluster, whose store was "
            "restored or is another one; empty its data folder to join as a new node",
            _RETRY_S,
        )
    if has_authority and snapshot.nodes:
        return Refused(
            RefusedReason.NOT_REGISTERED,
            f"{info.name} ({info.node_id}) has not joined this cluster, or was removed from it: "
            "`dray join ADDRESS --token …`",
            _JOINED_S,
        )
    return new_entry(snapshot, info.node_id, info.name, now_unix_s, labels=info.labels, taken=taken)


def new_entry(
    snapshot: Snapshot,
    node_id: NodeId,
    name: str,
    now_unix_s: float,
    *,
    labels: StringMap = (),
    taken: Collection[int] = frozenset(),
) -> Registration | Refused:
    """Return the entry of a node that has none, with a free subnet."""
    cluster = snapshot.cluster
    try:
        check_label(name, "node")
    except InvalidRequest as error:
        return Refused(RefusedReason.PROTOCOL, str(error), _RETRY_S)
    owner = snapshot.node_names.get(name)
    if owner is not None:
        return Refused(
            RefusedReason.NAME_TAKEN,
            f"the name {name} belongs to node {owner}: choose another --name, or remove that "
            "node first",
            _RETRY_S,
        )
    numbers = range(subnet_count(cluster))
    free = next((n for n in numbers if n not in snapshot.subnets and n not in taken), None)
    if free is None or len(snapshot.nodes) >= cluster.limits.nodes_max:
        limit = min(subnet_count(cluster), cluster.limits.nodes_max)
        return Refused(
            RefusedReason.CLUSTER_FULL,
            f"the cluster has room for {limit} nodes: remove nodes that are gone for good",
            _RETRY_S,
        )
    record = NodeRecord(
        node_id,
        cluster.cluster_id,
        name,
        subnet_of(cluster, free),
        subnet6_of(cluster, free),
        labels=labels,
        created_unix_s=now_unix_s,
    )
    puts = (
        Put(node_key(node_id), encode(record)),
        Put(node_name_key(name), encode(node_id)),
        Put(subnet_key(free), encode(node_id)),
    )
    compares = tuple(Compare(put.key, CompareField.CREATE_REVISION, _ABSENT) for put in puts)
    return Registration(record, Txn(compares, puts), free)


def _version(text: str) -> tuple[int, ...]:
    """Return the first three numbers of a version."""
    return tuple(int(part) for part in re.findall(r"\d+", text)[:3])
