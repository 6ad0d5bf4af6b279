"""Drafts the write that changes cluster-wide settings, such as the failover delay."""

from __future__ import annotations

from dataclasses import replace

from dray.errors import InvalidRequest
from dray.model.extensions import FAILOVER_DELAY_MAX_S
from dray.scheduler.api.writes.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import UpdateClusterResponse

__all__ = ["update_cluster"]


def update_cluster(
    snapshot: Snapshot, call: WriteContext, *, failover_delay_s: float | None
) -> Draft:
    """Change the cluster's settings; None leaves one unchanged.

    Raises:
        InvalidRequest: A value is out of range.
        RevisionConflict: The record has another revision than `call.if_revision`.
    """
    revision = snapshot.mod_revisions[CLUSTER_KEY]
    check_revision("the cluster", call.if_revision, revision)
    cluster = snapshot.cluster
    if failover_delay_s is not None:
        if not 0 <= failover_delay_s <= FAILOVER_DELAY_MAX_S:
            raise InvalidRequest(
                "the failover delay must be from 0s to 24h", context={"field": "failover_delay_s"}
            )
        cluster = replace(cluster, failover_delay_s=failover_delay_s)
    return Draft(
        (Compare(CLUSTER_KEY, CompareField.MOD_REVISION, revision),),
        () if cluster == snapshot.cluster else (Put(CLUSTER_KEY, encode(cluster)),),
        replace(snapshot, cluster=cluster),
        UpdateClusterResponse(cluster=cluster),
    )
