"""Drafts the write that starts a change of the network's encryption; the leader advances it."""

from __future__ import annotations

from dataclasses import replace

from dray.errors import FailedPrecondition
from dray.model import NO_KEY, EncryptionPhase, NetworkEncryption
from dray.scheduler.api.writes.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.nodes.core.encryption import (
    abandon_change,
    begin_change,
    describe_change,
    list_encrypted_networks,
)
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import SetNetworkEncryptionResponse

__all__ = ["set_network_encryption"]


def set_network_encryption(
    snapshot: Snapshot, call: WriteContext, *, encrypt: bool, rotate_key: bool, force: bool
) -> Draft:
    """Start a change, or join the same one in progress.

    Raises:
        FailedPrecondition: Networks need encryption, there is no key to rotate, or an opposite
            change cannot be abandoned any more.
        RevisionConflict: The record has another revision than `call.if_revision`.
    """
    revision = snapshot.mod_revisions[CLUSTER_KEY]
    check_revision("the cluster", call.if_revision, revision)
    before = snapshot.cluster.encryption or NetworkEncryption()
    if rotate_key and not (encrypt and before.is_enforced):
        raise FailedPrecondition("the network is not encrypted", hint="`dray network encrypt`")
    if not encrypt and before.next_key_number != NO_KEY:
        _refuse_if_required(snapshot)
    after = _request_change(before, call.now_unix_s, encrypt=encrypt, rotate_key=rotate_key)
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


def _request_change(
    state: NetworkEncryption, now_unix_s: float, *, encrypt: bool, rotate_key: bool
) -> NetworkEncryption:
    if state.key_number != state.next_key_number:
        if encrypt == (state.next_key_number != NO_KEY):
            return state
        if state.phase is EncryptionPhase.SWITCHING:
            raise FailedPrecondition(
                f"{describe_change(state)} is in progress",
                hint="`dray network status` shows what it waits for",
            )
        state = abandon_change(state, "it was cancelled", now_unix_s)
    if rotate_key or encrypt != state.is_enforced:
        return begin_change(replace(state, is_forced=False), now_unix_s, encrypt=encrypt)
    return state
