"""Gives each volume with a backup schedule a verified backup, for `dray cluster protect --wait`."""

from __future__ import annotations

import contextlib
from typing import Final

from dray.client import Client
from dray.clock import Clock
from dray.errors import DrayError
from dray.views import ProtectedVolume, RunHistory

POLL_INTERVAL_S: Final = 1.0


async def secure_backup(client: Client, clock: Clock, project: str, name: str) -> str | None:
    """Back up and verify a volume, unless that was done; return why that failed, or "".

    None: it turned out to be a single file, which the defaults leave out.
    """
    while volume := await _fetch(client, project, name):
        if volume.running is not None:  # the leader takes first backups by itself
            await clock.sleep(POLL_INTERVAL_S)
            continue
        is_saved = _has_succeeded(volume.backups)
        if is_saved and _has_succeeded(volume.verifications):
            return ""
        try:
            await _run_step(client, volume, is_saved=is_saved)
        except DrayError as error:
            now = await _fetch(client, project, name)
            if now and now.running is None and _has_succeeded(now.backups) == is_saved:
                what = "its backup is not verified" if is_saved else "it is not backed up"
                return f"{what}: {error.message}"
        else:
            if is_saved:
                return ""
    return None


async def _run_step(client: Client, volume: ProtectedVolume, *, is_saved: bool) -> None:
    call = client.verify_backup if is_saved else client.back_up_volume
    async with contextlib.aclosing(call(volume.project, volume.volume)) as responses:
        async for _ in responses:
            pass


async def _fetch(client: Client, project: str, name: str) -> ProtectedVolume | None:
    volumes = (await client.list_protected_volumes(project)).volumes
    return next((volume for volume in volumes if volume.volume == name), None)


def _has_succeeded(history: RunHistory) -> bool:
    return bool(history.succeeded_unix_s) and not history.problem
