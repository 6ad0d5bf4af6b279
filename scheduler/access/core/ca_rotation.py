"""Tracks CA rotation: which CA signs, and which nodes, users and tokens depend on an older one.

A new CA starts signing after a short delay, by which time every scheduler trusts it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from dray.access.certificate_info import read_ca_ids
from dray.names import NodeId
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.store.core.records import AuthorityRecord, SigningKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ClusterAuthority

CA_ACTIVATION_DELAY_S: Final = 10.0


def active_cas(record: AuthorityRecord, now_unix_s: float) -> tuple[SigningKey, ...]:
    """Return the CAs past their activation delay, the signing one first."""
    for position, key in enumerate(record.cluster):
        if key.created_unix_s + CA_ACTIVATION_DELAY_S <= now_unix_s:
            return record.cluster[position:]
    return record.cluster[-1:]


def ca_id_of(key: SigningKey) -> str:
    """Return the id of a CA."""
    return read_ca_ids(key.certificate)[0]


def describe_cas(record: AuthorityRecord, now_unix_s: float) -> tuple[ClusterAuthority, ...]:
    """Return the CAs as the API reports them, newest first."""
    signing = active_cas(record, now_unix_s)[0]
    return tuple(
        ClusterAuthority(ca_id_of(key), key.created_unix_s, key is signing)
        for key in record.cluster
    )


@dataclass(frozen=True, slots=True)
class OldCaDependents:
    """Dependents of a CA that no longer signs: nodes and users by name, tokens by id."""

    nodes: tuple[str, ...] = ()
    users: tuple[str, ...] = ()
    tokens: tuple[str, ...] = ()


def find_old_ca_dependents(
    snapshot: Snapshot, observed: Mapping[NodeId, NodeObservation], now_unix_s: float
) -> OldCaDependents:
    """Return the nodes, users and tokens that still depend on an older CA.

    Args:
        observed: The leader's view of nodes. A node that has not connected counts as dependent.
    """
    record = snapshot.authority
    if record is None or len(active := active_cas(record, now_unix_s)) == 1:
        return OldCaDependents()
    signing, since_unix_s = ca_id_of(active[0]), active[0].created_unix_s + CA_ACTIVATION_DELAY_S
    infos = {node_id: observation.info for node_id, observation in observed.items()}
    return OldCaDependents(
        tuple(
            sorted(
                node.name
                for node_id, node in snapshot.nodes.items()
                if (info := infos.get(node_id)) is None or info.authority_id != signing
            )
        ),
        tuple(
            sorted(
                user.name
                for user in snapshot.users.values()
                if 0 < user.certified_unix_s < since_unix_s
            )
        ),
        tuple(
            sorted(
                token_id
                for token_id, entry in snapshot.tokens.items()
                if entry.token.created_unix_s < since_unix_s
                and entry.token.expires_unix_s > now_unix_s
            )
        ),
    )
