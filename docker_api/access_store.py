"""Keeps a task's last known engine access on disk, for a restart while no scheduler responds."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.names import TaskId
from dray.views import EngineAccess

__all__ = ["AccessStore"]

_FILES_MAX: Final = 1_000  # the least recently used ones are deleted


@dataclass(frozen=True, slots=True)
class AccessStore:
    """The file of one task. It is a cache: without it, the task waits for a scheduler."""

    directory: Path
    task_id: TaskId

    def read(self) -> EngineAccess | None:
        """Return the stored access; None if it is missing or damaged. Blocks."""
        path = self.directory / self.task_id
        try:
            access = EngineAccess[path.read_text()]
            path.touch()
        except (OSError, KeyError, ValueError):
            return None
        return access

    def write(self, access: EngineAccess | None) -> None:
        """Replace the stored access; None deletes it. Blocks."""
        path = self.directory / self.task_id
        with contextlib.suppress(OSError):
            path.unlink(missing_ok=True)  # first, so that a full disk cannot keep the old one
            if access is None:
                return
            self.directory.mkdir(mode=0o700, exist_ok=True)
            path.write_text(access.name)
            files = sorted(self.directory.iterdir(), key=lambda file: file.stat().st_mtime)
            for file in files[:-_FILES_MAX]:
                file.unlink()
