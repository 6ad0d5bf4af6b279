"""Makes a manager's daily backups by running `dray cluster save-state`.

The command runs as a low-priority subprocess, so that it never blocks the leader's event loop. A
failure is logged and written to this scheduler's record, where `dray status` reads it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.names import SchedulerId
from dray.scheduler.application.feature import Daemon, Feature, Loops
from dray.scheduler.features.cluster_backups.core import (
    BackupState,
    is_backup_due,
    manager_stagger_index,
)
from dray.scheduler.store.interface import Store
from dray.scheduler.store.mirror import StoreCache
from dray.scheduler.store.registration import update_scheduler_record
from dray.utils.processes import run_and_get_error

POLL_INTERVAL_S: Final = 60.0
BACKUP_TIMEOUT_S: Final = 1_800.0  # for one backup: 2 GiB on a slow disk take minutes


@dataclass(frozen=True, slots=True)
class BackupConfig:
    """The backup settings.

    Attributes:
        directory: The backup directory; it is created if its parent exists.
        hour_utc: Hour of the day, in UTC.
        keep_count: How many backups to keep.
        key_file: The file with the encryption keys.
    """

    directory: Path
    hour_utc: int
    keep_count: int
    key_file: Path


def backup_command(config: BackupConfig) -> tuple[str, ...]:
    """Return the command line that makes a backup and prunes old ones."""
    # Only CPU priority is lowered, not I/O priority: etcd's writes may wait for this one's.
    dray = ("nice", "-n", "19", sys.executable, "-P", "-m", "dray.cli")
    return (
        *dray,
        "cluster",
        "save-state",
        str(config.directory),
        "--keep",
        str(config.keep_count),
        "--key-file",
        str(config.key_file),
    )


class DailyBackups:
    """The backups that one scheduler makes."""

    def __init__(
        self,
        config: BackupConfig,
        scheduler_id: SchedulerId,
        store: Store,
        mirror: StoreCache,
        clock: Clock,
        log: Logger,
        argv: Sequence[str] = (),
    ) -> None:
        """Store the dependencies; `run` makes the backups.

        Args:
            argv: The backup command; empty: the result of `backup_command`.
        """
        self._config = config
        self._scheduler_id = scheduler_id
        self._store = store
        self._mirror = mirror
        self._clock = clock
        self._log = log
        self._backup_argv = argv or backup_command(config)
        self._last_error = ""

    async def run(self) -> None:
        """Make a backup whenever one is due, until cancelled."""
        clock = self._clock
        started_s = clock.monotonic_s()
        tried_at_s: float | None = None
        while True:
            await clock.sleep(POLL_INTERVAL_S)
            now_s = clock.monotonic_s()
            made_unix_s, keys_unix_s = await asyncio.to_thread(
                _read_backup_and_key_mtimes, self._config
            )
            try:
                state = BackupState(
                    clock.unix_s(),
                    now_s - started_s,
                    None if tried_at_s is None else now_s - tried_at_s,
                    made_unix_s,
                    keys_unix_s,
                    manager_stagger_index(
                        self._scheduler_id, self._mirror.snapshot.schedulers.keys()
                    ),
                )
                if is_backup_due(state, self._config.hour_utc):
                    tried_at_s = now_s
                    await self._make_backup()
                await self._store_last_error()
            except DrayError:  # etcd is unavailable; the next poll retries
                continue

    async def _make_backup(self) -> None:
        """Make a backup, and remember why it failed."""
        started_s = self._clock.monotonic_s()
        self._last_error = await run_backup(self._config.directory, self._backup_argv)
        duration_ms = round((self._clock.monotonic_s() - started_s) * 1000)
        fields = {"path": str(self._config.directory), "duration_ms": duration_ms}
        if self._last_error:
            self._log.warning("backup failed", error=self._last_error, **fields)
        else:
            self._log.info("backup created", **fields)

    async def _store_last_error(self) -> None:
        """Write the last backup error, or its absence, to this scheduler's record."""
        await update_scheduler_record(
            self._store,
            self._mirror,
            self._scheduler_id,
            lambda entry: dataclasses.replace(entry, backup_problem=self._last_error),
        )


def _read_backup_and_key_mtimes(config: BackupConfig) -> tuple[list[float], float]:
    """Return the modification times of the existing backups, and that of the key file."""
    try:
        made = [path.stat().st_mtime for path in config.directory.glob("dray-*Z.backup")]
        return made, config.key_file.stat().st_mtime
    except OSError:  # the backup itself will say what is wrong
        return [], 0.0


async def run_backup(directory: Path, argv: Sequence[str]) -> str:
    """Create the directory and run the backup command; return its error, or "" on success."""
    try:
        await asyncio.to_thread(directory.mkdir, mode=0o700, exist_ok=True)
    except OSError as error:
        return f"{error.filename}: {error.strerror}"
    return await run_and_get_error(argv, BACKUP_TIMEOUT_S)


def build_backup_config(daemon: Daemon) -> BackupConfig | None:
    """Return the settings of backups; None: etcd is external, or no key could encrypt them."""
    settings = daemon.settings
    if settings.secrets_key is None or not daemon.app.environment.has_managed_etcd:
        return None
    return BackupConfig(
        settings.backup_dir, settings.backup_hour, settings.backup_keep, settings.secrets_key
    )


def _list_loops(daemon: Daemon) -> Loops:
    environment = daemon.app.environment
    if (config := build_backup_config(daemon)) is None or not config.keep_count:
        return {}
    backups = DailyBackups(
        config,
        environment.scheduler_id,
        environment.store,
        environment.mirror,
        environment.clock,
        environment.log,
    )
    return {"backups": backups.run}


CLUSTER_BACKUPS: Final = Feature(loops=_list_loops)
