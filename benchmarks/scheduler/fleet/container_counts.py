"""Counts the containers of a host where they run, so that no result rests on the leader's word."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

IMAGES = ("app:1", "app:2")
WRITE_INTERVAL_S = 0.25


@dataclass
class Census:
    """The containers of one host since it was switched on.

    Attributes:
        running: The number of running containers, by image.
        stopped: How many containers were stopped.
        digest: The digest of its view of gossip; None: it takes no part.
    """

    running: Counter[str] = field(default_factory=Counter)
    stopped: int = 0
    digest: int | None = None

    def record_start(self, image: str) -> None:
        """Count a container that has started."""
        self.running[image] += 1

    def record_stop(self, image: str) -> None:
        """Count a container that has stopped."""
        self.running[image] -= 1
        self.stopped += 1

    async def keep_written(self, directory: Path, read_digest: Callable[[], int | None]) -> None:
        """Write the counts whenever they have changed, until cancelled."""
        written = ""
        while True:
            self.digest = read_digest()
            if (text := json.dumps(vars(self))) != written:
                write_atomically(directory / "census.json", text)
                written = text
            await asyncio.sleep(WRITE_INTERVAL_S)


def read_census(directory: Path) -> Census:
    """Return what a host last wrote; an empty census if it has written none."""
    try:
        fields = json.loads((directory / "census.json").read_text())
    except FileNotFoundError:
        return Census()
    return Census(Counter(fields["running"]), fields["stopped"], fields["digest"])


def write_atomically(file: Path, text: str) -> None:
    """Replace a file that another process polls."""
    staged = file.with_suffix(".new")
    staged.write_text(text)
    staged.replace(file)
