"""Reads the credentials of stored syncs, and updates their records outside of API calls."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Final

from dray.convert import from_bytes
from dray.errors import Unavailable
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import sync_record_key
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Txn
from dray.views import SyncCredentials

_ATTEMPTS_MAX: Final = 5
_MIRROR_TIMEOUT_S: Final = 3.0


def read_credentials(sealer: Sealer, sync: SyncRecord) -> SyncCredentials:
    """Decrypt the credentials of a sync."""
    return from_bytes(sealer.unseal(sync).credentials, SyncCredentials)


async def update_sync(
    environment: SchedulerEnvironment,
    sync: SyncRecord,
    change: Callable[[SyncRecord], SyncRecord],
    *fences: Compare,
    puts: Sequence[Put] = (),
) -> None:
    """Change the stored record by compare-and-swap, unless the sync was replaced or removed.

    Args:
        puts: Are written together with the change.

    Raises:
        DrayError: The store is unavailable, or a fence no longer holds.
    """
    key = sync_record_key(sync)
    for _ in range(_ATTEMPTS_MAX):
        item = (await environment.store.get(key)).item
        if item is None:
            return
        old = decode_as(item, SyncRecord)
        if old.request_id != sync.request_id or (new := change(old)) == old:
            return
        compares = (*fences, Compare(key, CompareField.MOD_REVISION, item.mod_revision))
        outcome = await environment.store.commit(Txn(compares, (Put(key, encode(new)), *puts)))
        if isinstance(outcome, Committed):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_MIRROR_TIMEOUT_S):
                    await environment.mirror.wait_revision(outcome.revision)
            return
    raise Unavailable(f"the sync of {sync.project} conflicted with other writes")
