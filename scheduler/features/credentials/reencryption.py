"""Re-encrypts stored secrets in small batches after the secrets key is rotated."""

from __future__ import annotations

from typing import Final

from dray.clock import sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.scheduler.access.certificates import reencrypt_cas
from dray.scheduler.access.core.secrets_keys import (
    activate_newest_key,
    initial_sealing_record,
    values_with_old_key,
)
from dray.scheduler.state.environment import ApiEnvironment
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import CA_KEY, SEALING_KEYS_KEY, parse_key
from dray.scheduler.store.core.records import AuthorityRecord
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Store, Txn

__all__ = ["reencrypt_secrets"]

_POLL_INTERVAL_S: Final = 1.0
_BATCH_SIZE: Final = 50  # values of up to 500 kB


async def reencrypt_secrets(environment: ApiEnvironment, fence: Compare) -> None:
    """Activate a new key once all schedulers have it, then re-encrypt with it, forever."""
    store, mirror = environment.store, environment.mirror
    sealer, log = environment.sealer, environment.log
    while True:
        await sleep_in_step(environment.clock, _POLL_INTERVAL_S)
        try:
            await _activate_key_or_reencrypt_batch(store, mirror.snapshot, sealer, fence, log)
        except DrayError as error:
            log.warning("secrets not re-encrypted", error=str(error))


async def _activate_key_or_reencrypt_batch(
    store: Store, snapshot: Snapshot, sealer: Sealer, fence: Compare, log: Logger
) -> None:
    """Activate the new key or re-encrypt one batch; the next step retries write conflicts."""
    record = activate_newest_key(snapshot)
    if record is not None:
        revision = snapshot.mod_revisions[SEALING_KEYS_KEY]
        compare = Compare(SEALING_KEYS_KEY, CompareField.MOD_REVISION, revision)
        txn = Txn((fence, compare), (Put(SEALING_KEYS_KEY, encode(record)),))
        if isinstance(await store.commit(txn), Committed):
            log.info("a new key encrypts the secrets", number=record.sealing)
        return
    record = snapshot.sealing or initial_sealing_record(sealer)
    if record.sealing != sealer.active_key_number:
        return  # this scheduler has not loaded the active key yet
    names = values_with_old_key(snapshot, record)
    count = 0
    for name in names[:_BATCH_SIZE]:
        count += await _reencrypt_value(store, name, sealer, fence)
    if count:
        log.info("secrets re-encrypted", count=count, left=len(names) - count)


async def _reencrypt_value(store: Store, name: str, sealer: Sealer, fence: Compare) -> bool:
    """Re-encrypt one value; return False if it was changed or deleted concurrently."""
    item = (await store.get(name)).item
    if item is None:
        return False
    if name == CA_KEY:
        value = encode(reencrypt_cas(decode_as(item, AuthorityRecord), sealer))
    else:
        key = parse_key(name)
        assert key is not None
        value = encode(sealer.seal(sealer.unseal(decode_as(item, key.kind.record_class))))
    compare = Compare(name, CompareField.MOD_REVISION, item.mod_revision)
    return isinstance(await store.commit(Txn((fence, compare), (Put(name, value),))), Committed)
