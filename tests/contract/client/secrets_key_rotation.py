"""Follows the rotation of the key that encrypts secrets."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.model import StoreRevision
from dray.scheduler.access.secrets_keys import SecretsKeySync
from dray.scheduler.features.credentials.rotation import reencrypt_secrets
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import SchedulerRecord
from dray.scheduler.store.interface import Compare, CompareField, Put
from tests.contract.client.rig import DEADLINE_S


@asynccontextmanager
async def following(made, folder):
    """Let each scheduler keep its keys in a file, the first one encrypt again; return the files."""
    files = {}
    loops = []
    for number, each in enumerate(made.schedulers):
        record = SchedulerRecord(each.scheduler_id, str(each.address))
        await made.write(Put(keys.scheduler_key(each.scheduler_id), encode(record)))
        files[each] = folder / str(number)
        log = get_logger("keys")
        own = SecretsKeySync(each.sealer, files[each], each.scheduler_id, each.store, log)
        loops.append(own.run(each.mirror, SystemClock()))
    first = made.first
    fence = Compare(keys.LEADER_KEY, CompareField.MOD_REVISION, StoreRevision(0))
    loops.append(reencrypt_secrets(first.environment, fence))
    tasks = [asyncio.create_task(each) for each in loops]
    try:
        yield files
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def sealed_anew(client):
    """Wait until the newest key has sealed everything; return its number."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            reply = await client.get_secrets_keys()
            if reply.keys[0].is_sealing and not reply.left and not reply.schedulers:
                return reply.keys[0].number
            await asyncio.sleep(0.05)
