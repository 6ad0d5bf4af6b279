"""Drafts the write that starts a change of the network's encryption; the leader advances it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import NO_KEY, EncryptionPhase, NetworkEncryption
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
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
from dray.views import SetNetworkEncryptionResponse

__all__ = ["set_network_encryption"]

PLAIN_ZONES_MAX: Final = 64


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
        raise FailedPrecondition("the network is not encrypted", hint="`dray network encrypt`")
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
    return Draft(
        (Compare(CLUSTER_KEY, CompareField.MOD_REVISION, revision),),
        () if after == before else (Put(CLUSTER_KEY, encode(cluster)),),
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
                hint="`dray network status` shows what it waits for",
            )
        state = abandon_change(state, "it was cancelled", now_unix_s)
    if rotate_key or (encrypt, zones) != (state.is_enforced, state.plain_zones):
        unforced = replace(state, is_forced=False)
        return begin_change(unforced, now_unix_s, encrypt=encrypt, plain_zones=zones)
    return state
