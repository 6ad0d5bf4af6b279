"""Drafts the write that changes cluster-wide settings, such as the failover delay."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dray.cluster.ipv6 import derive_range6
from dray.errors import InvalidRequest
from dray.model import ClusterRecord
from dray.model.extensions import FAILOVER_DELAY_MAX_S
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.cluster.core.nodes import is_label_key
from dray.scheduler.nodes.core.protected_labels import protect_labels
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import UpdateClusterResponse

__all__ = ["update_cluster"]


def update_cluster(
    snapshot: Snapshot,
    call: WriteContext,
    *,
    failover_delay_s: float | None,
    zone_failover_delay_s: float | None = None,
    protected: Sequence[str] = (),
    unprotected: Sequence[str] = (),
    ipv6: bool | None = None,
) -> Draft:
    """Change the cluster's settings; None leaves one unchanged.

    Raises:
        InvalidRequest: A value is out of range.
        RevisionConflict: The record has another revision than `call.if_revision`.
    """
    revision = snapshot.mod_revisions[CLUSTER_KEY]
    check_revision("the cluster", call.if_revision, revision)
    cluster = _edit_protected_labels(snapshot.cluster, protected, unprotected)
    if failover_delay_s is not None:
        _check_delay("failover_delay_s", failover_delay_s)
        cluster = replace(cluster, failover_delay_s=failover_delay_s)
    if zone_failover_delay_s is not None:
        _check_delay("zone_failover_delay_s", zone_failover_delay_s)
        cluster = replace(cluster, zone_failover_delay_s=zone_failover_delay_s)
    if ipv6 is not None:
        cluster = replace(cluster, range6_cidr=derive_range6(cluster.cluster_id) if ipv6 else "")
    return Draft(
        (Compare(CLUSTER_KEY, CompareField.MOD_REVISION, revision),),
        () if cluster == snapshot.cluster else (Put(CLUSTER_KEY, encode(cluster)),),
        replace(snapshot, cluster=cluster),
        UpdateClusterResponse(cluster=cluster),
    )


def _check_delay(field: str, delay_s: float) -> None:
    if not 0 <= delay_s <= FAILOVER_DELAY_MAX_S:
        raise InvalidRequest("the failover delay must be from 0s to 24h", context={"field": field})


def _edit_protected_labels(
    cluster: ClusterRecord, added: Sequence[str], removed: Sequence[str]
) -> ClusterRecord:
    for pattern in added:
        if not is_label_key(pattern.replace("*", "x")):
            raise InvalidRequest(
                f"{pattern[:100]!r} is not a valid label name",
                hint="`zone`, or `pci.*` for several",
            )
    if unknown := set(removed).difference(cluster.protected_labels):
        raise InvalidRequest(
            f"{min(unknown)[:100]!r} is not in the list of protected labels",
            hint="`dray node protect-label` shows it",
        )
    kept = set(cluster.protected_labels).difference(removed)
    return protect_labels(replace(cluster, protected_labels=()), (*kept, *added))
