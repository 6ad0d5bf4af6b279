"""Drafts the writes that rotate the key that encrypts secrets, and retire the older keys."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from dray.addresses import parse_host_port
from dray.errors import FailedPrecondition
from dray.model import StoreRevision
from dray.scheduler.access.core.secrets_keys import (
    add_key_to_record,
    describe_secrets_keys,
    initial_sealing_record,
    schedulers_missing_key,
    values_with_old_key,
)
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import SEALING_KEYS_KEY
from dray.scheduler.store.core.records import SealingRecord
from dray.scheduler.store.core.sealing import KEYS_MAX, Sealer
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import RetireSecretsKeysResponse, RotateSecretsKeyResponse

__all__ = ["retire_old_keys", "rotate_key"]


def rotate_key(snapshot: Snapshot, sealer: Sealer, key: bytes, call: WriteContext) -> Draft:
    """Store a new key, encrypted with the active one; it activates once all schedulers have it.

    Raises:
        FailedPrecondition: This cluster has no key, an earlier new one is not in use yet, or there
            are too many.
    """
    if not sealer.active_key_number:
        raise FailedPrecondition(
            "this cluster has no secrets key",
            hint="docs/guides/external-etcd.md says how to add one",
        )
    record = snapshot.sealing or initial_sealing_record(sealer)
    _check_newest_key_is_active(snapshot)
    if len(record.keys) >= KEYS_MAX:
        raise FailedPrecondition(
            f"there are {KEYS_MAX} keys already",
            hint="remove the older ones: `dray secrets rotate --finish`",
        )
    changed = add_key_to_record(record, sealer, key, call.now_unix_s)
    return _sealing_draft(
        snapshot, changed, RotateSecretsKeyResponse(keys=describe_secrets_keys(changed))
    )


def retire_old_keys(snapshot: Snapshot, sealer: Sealer, managers: Iterable[str] = ()) -> Draft:
    """Remove all keys except the active one.

    Args:
        snapshot: The stored state.
        sealer: This scheduler's keys.
        managers: IP addresses of the managers, as far as known. One that is down may have only the
            old key.

    Raises:
        FailedPrecondition: A value is still encrypted with an older key, or a scheduler lacks or
            may lack the newest.
    """
    record = snapshot.sealing or initial_sealing_record(sealer)
    _check_newest_key_is_active(snapshot)
    running = {
        parse_host_port(scheduler.address).host for scheduler in snapshot.schedulers.values()
    }
    if stopped := sorted(set(managers) - running):
        raise FailedPrecondition(
            f"no scheduler is running on {', '.join(stopped)}, and it may only have the old key",
            hint="start that manager, or remove it permanently: `dray node rm NAME`",
        )
    if names := values_with_old_key(snapshot, record):
        raise FailedPrecondition(
            f"{len(names)} values are still encrypted with an older key, such as {names[0]}",
            retryable=True,
            hint="try again in a minute; the leader's log says what is wrong if this persists",
        )
    kept = next(key for key in record.keys if key.number == record.sealing)
    bare = dataclasses.replace(kept, content=b"", sealed_by=0)
    changed = dataclasses.replace(record, keys=(bare,))
    return _sealing_draft(
        snapshot, changed, RetireSecretsKeysResponse(keys=describe_secrets_keys(changed))
    )


def _check_newest_key_is_active(snapshot: Snapshot) -> None:
    """Refuse while the newest key is not active yet, or a scheduler has not stored it."""
    record = snapshot.sealing
    if record is None:
        return
    if addresses := schedulers_missing_key(snapshot):
        raise FailedPrecondition(
            f"these schedulers have not stored the new key yet: {', '.join(addresses)}",
            retryable=True,
            hint="try again in a moment; their logs say what is wrong if this persists",
        )
    if record.keys[0].number != record.sealing:
        raise FailedPrecondition(
            "the new key is not in use yet", retryable=True, hint="try again in a moment"
        )


def _sealing_draft(
    snapshot: Snapshot,
    record: SealingRecord,
    reply: RotateSecretsKeyResponse | RetireSecretsKeysResponse,
) -> Draft:
    revision = snapshot.mod_revisions.get(SEALING_KEYS_KEY, StoreRevision(0))
    return Draft(
        (Compare(SEALING_KEYS_KEY, CompareField.MOD_REVISION, revision),),
        (Put(SEALING_KEYS_KEY, encode(record)),),
        dataclasses.replace(snapshot, sealing=record),
        reply,
    )
