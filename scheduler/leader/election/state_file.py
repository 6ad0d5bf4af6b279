"""Persists a scheduler's id, and the highest epoch and store revision that it has seen.

They are kept in one file in the data directory. The directory is locked while the scheduler runs:
two processes with one id would each take the other for a dead predecessor, and elections would
never end.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
from pathlib import Path
from typing import IO, Final

from dray.errors import FailedPrecondition
from dray.model import NO_EPOCH, Epoch
from dray.names import IdFactory, SchedulerId, is_id

_STATE_FILE_NAME: Final = "scheduler.json"
_LOCK_FILE_NAME: Final = "lock"
_FILE_BYTES_MAX: Final = 65_536


class StateFile:
    """The file with the scheduler's id and what it has seen; opened once, closed at the end."""

    def __init__(
        self,
        directory: Path,
        scheduler_id: SchedulerId,
        highest: Epoch,
        position: Epoch,
        lock: IO[bytes],
    ) -> None:
        """Hold the content of the file; use `open`."""
        self.scheduler_id: Final = scheduler_id
        self._directory = directory
        self._highest_epoch = highest
        self._highest_store_position = position
        self._lock_file = lock

    @classmethod
    def open(cls, directory: Path, ids: IdFactory) -> StateFile:
        """Lock the directory and read the file. Does blocking disk I/O: call it at startup.

        Args:
            directory: The data directory; created if it is missing.
            ids: Generates the id at the first start.

        Raises:
            FailedPrecondition: The directory cannot be used, or another scheduler uses it.
        """
        with contextlib.ExitStack() as undo:
            try:
                directory.mkdir(parents=True, exist_ok=True, mode=0o700)
                lock = undo.enter_context((directory / _LOCK_FILE_NAME).open("ab"))
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                content = _read_if_exists(directory / _STATE_FILE_NAME)
            except BlockingIOError as error:
                raise FailedPrecondition(
                    f"another scheduler uses the directory {directory}",
                    hint="give each its own --data",
                ) from error
            except OSError as error:
                raise FailedPrecondition(
                    f"cannot use the directory {directory}: {error.strerror}",
                    hint="choose another one with --data",
                ) from error
            if content is None:
                state_file = cls(directory, SchedulerId(ids.new()), NO_EPOCH, NO_EPOCH, lock)
                state_file._write()
            else:
                state_file = cls(
                    directory, *_parse_state_file(content, directory / _STATE_FILE_NAME), lock
                )
            undo.pop_all()
            return state_file

    @property
    def highest_epoch(self) -> Epoch:
        """The highest epoch that was seen; `NO_EPOCH`: none yet."""
        return self._highest_epoch

    @property
    def highest_store_position(self) -> Epoch:
        """The highest generation and revision of the store; `NO_EPOCH`: none yet."""
        return self._highest_store_position

    async def remember(self, epoch: Epoch = NO_EPOCH, position: Epoch = NO_EPOCH) -> None:
        """Save the values that exceed the saved ones; they are on disk when this returns.

        Args:
            position: A generation and revision of the store that were seen.

        Raises:
            FailedPrecondition: The disk refused it. This process remembers it all the same.
        """
        if epoch > self._highest_epoch or position > self._highest_store_position:
            self._highest_epoch = max(self._highest_epoch, epoch)
            self._highest_store_position = max(self._highest_store_position, position)
            await asyncio.to_thread(self._write)

    def close(self) -> None:
        """Unlock the directory."""
        self._lock_file.close()

    def _write(self) -> None:
        """Replace the file atomically."""
        state = {
            "scheduler_id": self.scheduler_id,
            "epoch": [self._highest_epoch.generation, self._highest_epoch.create_revision],
            "store": [
                self._highest_store_position.generation,
                self._highest_store_position.create_revision,
            ],
        }
        path = self._directory / _STATE_FILE_NAME
        temporary = path.with_suffix(".new")
        try:
            with temporary.open("w", encoding="ascii") as file:
                json.dump(state, file)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
        except OSError as error:
            raise FailedPrecondition(f"cannot write {path}: {error.strerror}") from error


def _read_if_exists(path: Path) -> bytes | None:
    try:
        with path.open("rb") as file:
            return file.read(_FILE_BYTES_MAX)
    except FileNotFoundError:
        return None


def _parse_state_file(content: bytes, path: Path) -> tuple[SchedulerId, Epoch, Epoch]:
    try:
        state = json.loads(content)
        scheduler_id = state["scheduler_id"]
        highest, position = (
            Epoch(*(int(number) for number in state.get(name, (0, 0))))
            for name in ("epoch", "store")
        )
        if not is_id(scheduler_id):
            raise ValueError("the id is malformed")
    except (ValueError, KeyError, TypeError) as error:
        raise FailedPrecondition(
            f"{path} is damaged: {error}", hint="remove it: this scheduler gets a new id"
        ) from error
    return SchedulerId(scheduler_id), highest, position
