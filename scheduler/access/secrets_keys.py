"""Syncs a scheduler's secrets encryption keys from the store to memory and to its key file."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError, Unavailable
from dray.model import StoreRevision
from dray.names import SchedulerId
from dray.scheduler.access.core.secrets_keys import resolve_keys
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import SEALING_KEYS_KEY
from dray.scheduler.store.core.records import SealingRecord
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.interface import Compare, CompareField, Put, Store, Txn
from dray.scheduler.store.mirror import StoreCache
from dray.utils.atomic_files import write_file

_POLL_INTERVAL_S: Final = 0.25  # other schedulers may use a new key this soon
_IDLE_POLL_INTERVAL_S: Final = 30.0
_RETRY_INTERVAL_S: Final = 30.0  # after a failure to write the file


class SecretsKeySync:
    """The secrets encryption keys of one scheduler."""

    def __init__(
        self, sealer: Sealer, path: Path, scheduler_id: SchedulerId, store: Store, log: Logger
    ) -> None:
        """Start with the sealer's keys, which were read from the key file.

        Args:
            log: Gets a line when the file changes, or cannot be written.
        """
        self._sealer = sealer
        self._key_file = path
        self._scheduler_id = scheduler_id
        self._store = store
        self._log = log
        self._keys_in_file = sealer.keys

    async def load_from_store(self) -> None:
        """Decrypt keys that were added while this scheduler was down.

        Raises:
            FailedPrecondition: All keys that it holds have been retired meanwhile.
            DrayError: The store does not respond.
        """
        item = (await self._store.get(SEALING_KEYS_KEY)).item
        if item is not None:
            self._load_keys(decode_as(item, SealingRecord))

    async def run(self, mirror: StoreCache, clock: Clock) -> None:
        """Follow the store until cancelled."""
        while True:
            seen, wait_max_s = mirror.revision, _IDLE_POLL_INTERVAL_S
            try:
                snapshot = mirror.snapshot
                if snapshot.sealing is not None:
                    await self._sync_key_file(
                        snapshot.sealing, snapshot.mod_revisions[SEALING_KEYS_KEY]
                    )
            except Unavailable:
                wait_max_s = _POLL_INTERVAL_S  # the mirror is resyncing, or etcd is down
            except DrayError as error:
                self._log.warning("the new secrets key is not in use", error=str(error))
                await clock.sleep(_RETRY_INTERVAL_S)
            await mirror.sleep_until_next_poll(seen, clock, _POLL_INTERVAL_S, wait_max_s)

    def _load_keys(self, record: SealingRecord) -> None:
        keys = resolve_keys(record, self._sealer.keys)
        if keys != self._sealer.keys:
            self._sealer.set_keys(keys)

    async def _sync_key_file(self, record: SealingRecord, revision: StoreRevision) -> None:
        """Load the keys, write them to the key file, and acknowledge that in the store."""
        self._load_keys(record)
        keys = self._sealer.keys
        if keys != self._keys_in_file:
            await asyncio.to_thread(write_file, self._key_file, keys)
            self._keys_in_file = keys
            self._log.info("secrets keys written", path=str(self._key_file))
        if self._scheduler_id in record.holders:
            return
        acknowledged = dataclasses.replace(record, holders=(*record.holders, self._scheduler_id))
        # On a conflict with another scheduler, the next poll retries.
        compare = Compare(SEALING_KEYS_KEY, CompareField.MOD_REVISION, revision)
        await self._store.commit(
            Txn(
                (compare,),
                (Put(SEALING_KEYS_KEY, encode(acknowledged)),),
                is_safe_to_retry=True,
            )
        )
