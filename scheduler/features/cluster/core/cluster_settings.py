"""Drafts the writes of cluster-wide settings, such as the failover delay and encryption."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.ipv6 import derive_range6
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import NO_KEY, ClusterRecord, EncryptionPhase, NetworkEncryption
from dray.model.extensions import FAILOVER_DELAY_MAX_S
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.cluster.core.nodes import is_label_key
from dray.scheduler.nodes.core.admission import protect_labels
from dray.scheduler.nodes.core.encryption import (
    abandon_change,
    begin_change,
    describe_change,
    list_encrypted_networks,
)
from dray.scheduler.nodes.core.mesh import list_mesh_nodes
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import SetNetworkEncryptionResponse, UpdateClusterResponse

PLAIN_ZONES_MAX: Final = 64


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
        cluster = replace(
            cluster, failover_delay_s=failover_delay_s, has_explicit_failover_delay=True
        )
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


def set_network_encryption(
    snapshot: Snapshot,
    call: WriteContext,
    *,
    encrypt: bool,
    rotate_key: bool,
    force: bool,
    plain_zones: Collection[str] = (),
) -> Draft:
    """Start a change, or join the same one in progress.

    Raises:
        FailedPrecondition: Networks or nodes need encryption, there is no key to rotate, or an
            opposite change cannot be abandoned any more.
        InvalidRequest: No node is in one of the plain zones.
        RevisionConflict: The record has another revision than `call.if_revision`.
    """
    revision = snapshot.mod_revisions[CLUSTER_KEY]
    check_revision("the cluster", call.if_revision, revision)
    before = snapshot.cluster.encryption or NetworkEncryption()
    if rotate_key and not (encrypt and before.is_enforced):
        raise FailedPrecondition(
            "the network is not encrypted", hint="`dray cluster network encrypt`"
        )
    zones = before.next_plain_zones if rotate_key else tuple(sorted({*plain_zones}))
    if not encrypt and before.next_key_number != NO_KEY:
        _refuse_if_required(snapshot)
        _refuse_if_mesh(snapshot)
    elif encrypt and zones and zones != before.next_plain_zones:
        _refuse_if_required(snapshot)
        _check_zones(snapshot, zones)
    after = _request_change(
        before, call.now_unix_s, zones if encrypt else (), encrypt=encrypt, rotate_key=rotate_key
    )
    if force and after.phase is not EncryptionPhase.STABLE:
        after = replace(after, is_forced=True)
    cluster = snapshot.cluster if after == before else replace(snapshot.cluster, encryption=after)
    if not encrypt:
        cluster = replace(cluster, allows_plain_text=True)
    return Draft(
        (Compare(CLUSTER_KEY, CompareField.MOD_REVISION, revision),),
        () if cluster == snapshot.cluster else (Put(CLUSTER_KEY, encode(cluster)),),
        replace(snapshot, cluster=cluster),
        SetNetworkEncryptionResponse(encryption=after),
    )


def _refuse_if_required(snapshot: Snapshot) -> None:
    if names := list_encrypted_networks(snapshot):
        raise FailedPrecondition(
            f"networks require encryption: {', '.join(names[:10])}",
            hint="remove those networks, or `encrypted` from their driver_opts",
        )


def _refuse_if_mesh(snapshot: Snapshot) -> None:
    if names := sorted(node.name for node in list_mesh_nodes(snapshot)):
        raise FailedPrecondition(
            f"nodes behind NAT are reached only through WireGuard: {', '.join(names[:10])}",
            hint="remove those nodes first",
        )


def _check_zones(snapshot: Snapshot, zones: Collection[str]) -> None:
    if len(zones) > PLAIN_ZONES_MAX:
        raise InvalidRequest(f"at most {PLAIN_ZONES_MAX} zones can be unencrypted")
    known = {node.zone for node in snapshot.nodes.values()}
    for zone in zones:
        if not zone or zone not in known:
            raise InvalidRequest(
                f"no node is in the zone {zone[:100]!r}",
                hint="`dray node label NODE zone=NAME` puts a node in a zone",
            )


def _request_change(
    state: NetworkEncryption,
    now_unix_s: float,
    zones: tuple[str, ...],
    *,
    encrypt: bool,
    rotate_key: bool,
) -> NetworkEncryption:
    if state.key_number != state.next_key_number:
        if (encrypt, zones) == (state.next_key_number != NO_KEY, state.next_plain_zones):
            return state
        if state.phase is EncryptionPhase.SWITCHING:
            raise FailedPrecondition(
                f"{describe_change(state)} is in progress",
                hint="`dray cluster network status` shows what it waits for",
            )
        state = abandon_change(state, "it was cancelled", now_unix_s)
    if rotate_key or (encrypt, zones) != (state.is_enforced, state.plain_zones):
        unforced = replace(state, is_forced=False)
        return begin_change(unforced, now_unix_s, encrypt=encrypt, plain_zones=zones)
    return state
