"""Decides which of the cluster's authorities signs, and who still needs an older one.

A new authority signs a moment after it was made: by then every scheduler accepts its certificates.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from dray.access.authority import authority_ids
from dray.names import NodeId
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.store.core.records import AuthorityRecord, SigningKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ClusterAuthority

__all__ = ["SIGNS_AFTER_S", "Outdated", "id_of", "in_use", "outdated", "shown"]

SIGNS_AFTER_S: Final = 10.0


def in_use(record: AuthorityRecord, now_unix_s: float) -> tuple[SigningKey, ...]:
    """Return the authorities without those that do not sign yet: the one that signs is first."""
    for position, key in enumerate(record.cluster):
        if key.created_unix_s + SIGNS_AFTER_S <= now_unix_s:
            return record.cluster[position:]
    return record.cluster[-1:]


def id_of(key: SigningKey) -> str:
    """Return the id of an authority."""
    return authority_ids(key.certificate)[0]


def shown(record: AuthorityRecord, now_unix_s: float) -> tuple[ClusterAuthority, ...]:
    """Return the authorities for people, the newest first."""
    signing = in_use(record, now_unix_s)[0]
    return tuple(
        ClusterAuthority(id_of(each), each.created_unix_s, each is signing)
        for each in record.cluster
    )


@dataclass(frozen=True, slots=True)
class Outdated:
    """Who needs an authority that no longer signs: nodes and users by name, tokens by id."""

    nodes: tuple[str, ...] = ()
    users: tuple[str, ...] = ()
    tokens: tuple[str, ...] = ()


def outdated(
    snapshot: Snapshot, observed: Mapping[NodeId, NodeObservation], now_unix_s: float
) -> Outdated:
    """Return who needs an older authority.

    Args:
        snapshot: What is stored.
        observed: What the leader knows of nodes. Whoever has not connected to it may need one.
        now_unix_s: Wall clock.
    """
    record = snapshot.authority
    if record is None or len(found := in_use(record, now_unix_s)) == 1:
        return Outdated()
    signing, since_unix_s = id_of(found[0]), found[0].created_unix_s + SIGNS_AFTER_S
    infos = {node_id: each.info for node_id, each in observed.items()}
    return Outdated(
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
                for token_id, each in snapshot.tokens.items()
                if each.token.created_unix_s < since_unix_s
                and each.token.expires_unix_s > now_unix_s
            )
        ),
    )
