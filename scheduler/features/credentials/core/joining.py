"""Decides whether a joining host may have the node id that it claims, and registers its key.

Node ids are public, so a token alone only admits new ones.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from dray.access.identity import REMOVED_NODE_ERROR_KEY
from dray.cluster.node_messages import Refused
from dray.errors import FailedPrecondition, PermissionDenied
from dray.names import NodeId
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.nodes.core.admission import register_new_node
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import node_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put, Txn
from dray.views import JoinToken, TokenKind


@dataclass(frozen=True, slots=True)
class NodeClaim:
    """The identity that a host asks for, and the keys that it has proven to have.

    Attributes:
        key_sha256: The key of the new certificate.
        previous_key_sha256: An earlier key; empty: none.
        is_certified: A trusted CA has certified the earlier key for this id.
        was_removed: The removal of this id is on record.
    """

    node_id: NodeId
    name: str
    key_sha256: str
    previous_key_sha256: str = ""
    is_certified: bool = False
    was_removed: bool = False


def admit_node(
    draft: Draft, token: JoinToken, claim: NodeClaim, call: WriteContext, *, has_shrunk: bool
) -> Draft:
    """Add a node's registration, or its new key, to the write that redeems its token.

    Args:
        has_shrunk: The cluster had more nodes than it has now.

    Raises:
        PermissionDenied: The host has not proven that it is this node.
        FailedPrecondition: The cluster is full, the name is malformed, or traffic to the node would
            be unencrypted by accident.
    """
    snapshot = draft.snapshot_after
    _check_claim(snapshot, token, claim)
    if claim.node_id in snapshot.nodes:
        txn = record_node_key(snapshot, claim.node_id, claim.key_sha256)
    else:
        if not (token.is_for_migration or claim.is_certified):  # those have belonged to it before
            _check_plain_text_allowed(snapshot, has_shrunk=has_shrunk)
        entry = register_new_node(
            snapshot, claim.node_id, claim.name, call.now_unix_s, key_sha256=claim.key_sha256
        )
        if isinstance(entry, Refused):
            raise FailedPrecondition(entry.message)
        assert entry.txn is not None
        txn = entry.txn
        snapshot = replace(snapshot, nodes={**snapshot.nodes, claim.node_id: entry.record})
    return replace(
        draft,
        compares=(*draft.compares, *txn.compares),
        operations=(*draft.operations, *txn.operations),
        snapshot_after=snapshot,
    )


def record_node_key(snapshot: Snapshot, node_id: NodeId, key_sha256: str) -> Txn:
    """Return the write of a node's latest key; empty if its record is missing or unreadable."""
    key, record = node_key(node_id), snapshot.nodes.get(node_id)
    if record is None or key in snapshot.damaged:
        return Txn((), ())
    return Txn(
        (Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key]),),
        (Put(key, encode(replace(record, key_sha256=key_sha256))),),
    )


def _check_plain_text_allowed(snapshot: Snapshot, *, has_shrunk: bool) -> None:
    """Refuse a further node of an unencrypted cluster, unless a user has chosen plain text."""
    cluster, node_count = snapshot.cluster, len(snapshot.nodes)
    is_encrypted = cluster.encryption is not None and cluster.encryption.is_enforced
    # An earlier release has stored no choice. With several nodes, it has sent plain text already.
    has_grown_before = cluster.allows_plain_text is None and (node_count > 1 or has_shrunk)
    if node_count and not (is_encrypted or cluster.allows_plain_text or has_grown_before):
        raise FailedPrecondition(
            "this cluster would send the traffic between its nodes unencrypted",
            hint="on a manager, install wireguard-tools and run `dray cluster network encrypt`, or "
            "accept plain text with `dray cluster network encrypt --off`; then join again",
        )


def _check_claim(snapshot: Snapshot, token: JoinToken, claim: NodeClaim) -> None:
    if token.node_id not in (None, claim.node_id):
        raise PermissionDenied(
            "this token is for another node", hint="`dray token` creates one for new nodes"
        )
    record = snapshot.nodes.get(claim.node_id)
    if record is None:
        if _is_id_retired(snapshot, token, claim):
            raise PermissionDenied(
                "the node with this host's id was removed from the cluster",
                hint="run `dray leave`, then join as a new node",
                context={REMOVED_NODE_ERROR_KEY: claim.node_id},
            )
        return
    if claim.is_certified:
        return
    if record.key_sha256:
        is_proven = record.key_sha256 in (claim.key_sha256, claim.previous_key_sha256)
    else:
        is_proven = token.is_for_migration
    if not is_proven and token.node_id is None:
        flag = " --manager" if token.kind is TokenKind.MANAGER else ""
        raise PermissionDenied(
            f"node {record.name} has already joined, and this host does not have its key",
            hint=f"an admin can create a token for it: `dray token --node {record.name}{flag}`",
        )


def _is_id_retired(snapshot: Snapshot, token: JoinToken, claim: NodeClaim) -> bool:
    """Return whether an unregistered id is that of a removed node, which gossip never readmits."""
    if claim.was_removed:
        return True
    if claim.is_certified:  # a restored backup may only lack it; earlier releases kept no record
        return snapshot.cluster.generation == 1
    return token.node_id is not None or _has_tasks_or_volumes(snapshot, claim.node_id)


def _has_tasks_or_volumes(snapshot: Snapshot, node_id: NodeId) -> bool:
    assignment = snapshot.assignments.get(node_id)
    pins = snapshot.volume_pins.values()
    return bool(assignment and assignment.tasks) or any(pin.node_id == node_id for pin in pins)
