"""Plans rotation of the key that encrypts ("seals") secrets; data is readable after every step.

1. The new key is stored, encrypted with the old one.
2. Each scheduler writes both keys to its key file, the old one first, and acknowledges that.
3. Once all running schedulers have, the new key becomes active and the leader re-encrypts.
4. When nothing uses the old key, an operator retires it from the store and all key files.
"""

from __future__ import annotations

import dataclasses

from dray.errors import FailedPrecondition
from dray.scheduler.store.core.keys import CA_KEY
from dray.scheduler.store.core.records import SealedKey, SealingRecord
from dray.scheduler.store.core.sealing import Sealer, key_number, split_keys
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SecretsKey

_KEY_DESCRIPTION = "the new secrets key"


def initial_sealing_record(sealer: Sealer) -> SealingRecord:
    """Return the record of a cluster whose key was never rotated."""
    numbers = [key_number(key) for key in split_keys(sealer.keys)]
    return SealingRecord(tuple(map(SealedKey, numbers)), sealer.active_key_number)


def add_key_to_record(
    record: SealingRecord, sealer: Sealer, key: bytes, now_unix_s: float
) -> SealingRecord:
    """Return the record with a new key added, not yet active."""
    number = key_number(key)
    content, sealed_by = sealer.seal_bytes(key, _associated_data(number))
    new = SealedKey(number, content, sealed_by, now_unix_s)
    return SealingRecord((new, *record.keys), record.sealing)


def resolve_keys(record: SealingRecord, keys: bytes) -> bytes:
    """Return the keys that a scheduler should hold, the active one first.

    Args:
        record: The stored keys.
        keys: The keys that the scheduler holds now.

    Raises:
        FailedPrecondition: None of them decrypts the active key.
    """
    known = {key_number(key): key for key in split_keys(keys)}
    for stored in reversed(record.keys):  # each key is encrypted with an older one
        if stored.number not in known and stored.content and stored.sealed_by in known:
            opener = Sealer(known[stored.sealed_by])
            known[stored.number] = opener.unseal_bytes(
                stored.content, _associated_data(stored.number), stored.sealed_by, _KEY_DESCRIPTION
            )
    if record.sealing not in known:
        raise FailedPrecondition(
            "the secrets key was replaced while this scheduler was down",
            hint="copy the file that --secrets-key names from another manager",
        )
    numbers = (record.sealing, *(stored.number for stored in record.keys))
    return b"".join(known[number] for number in dict.fromkeys(numbers) if number in known)


def schedulers_missing_key(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the addresses of the running schedulers that lack the newest key in their file."""
    holders = snapshot.sealing.holders if snapshot.sealing else ()
    addresses = (
        record.address
        for scheduler_id, record in snapshot.schedulers.items()
        if scheduler_id not in holders
    )
    return tuple(sorted(addresses)) if snapshot.sealing else ()


def activate_newest_key(snapshot: Snapshot) -> SealingRecord | None:
    """Return the record with the newest key active; None if it is, or a scheduler lacks it."""
    record = snapshot.sealing
    if (
        record is None
        or record.keys[0].number == record.sealing
        or schedulers_missing_key(snapshot)
    ):
        return None
    return dataclasses.replace(record, sealing=record.keys[0].number)


def values_with_old_key(snapshot: Snapshot, record: SealingRecord) -> tuple[str, ...]:
    """Return the store keys whose values are still encrypted with an older secrets key."""
    older = {key.number for key in record.keys} - {record.sealing}
    names = [name for name, number in snapshot.sealed_by.items() if number in older]
    authority = snapshot.authority
    signing = (*authority.cluster, *authority.store) if authority else ()
    if any(ca.sealed_by in older for ca in signing):
        names.append(CA_KEY)
    return tuple(sorted(names))


def describe_secrets_keys(record: SealingRecord) -> tuple[SecretsKey, ...]:
    """Return the keys as the API reports them, newest first."""
    return tuple(
        SecretsKey(key.number, key.created_unix_s, key.number == record.sealing)
        for key in record.keys
    )


def _associated_data(number: int) -> bytes:
    return f"secrets key {number}".encode()
