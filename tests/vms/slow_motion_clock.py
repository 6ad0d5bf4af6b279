"""How fast does time pass on the machines? In slow motion, where their processors are emulated.

Timeouts are written for real processors. On machines that are tens of times slower but have the
usual seconds, etcd loses its leader and gossip its members all the time. So the machines' seconds
are longer, too: everything on them has its usual settings.
"""

from __future__ import annotations

import re
import struct
import subprocess
import time
from pathlib import Path
from typing import Final

__all__ = ["SLOWNESS", "Clock", "can_accelerate"]

SOURCE: Final = Path(__file__).with_name("slow_motion.c")
# Seconds here for one there. With more, waiting takes longer than working; with less, a machine
# that shares two cores with two others is far slower than any real one.
SLOWNESS: Final = 8
PAGE_BYTES: Final = 4096
STEP_S: Final = 10.0  # of the machines' time: no longer than a pause that everything on them bears
PAUSE_S: Final = 3.0  # of ours, in which they do what has become due


def can_accelerate() -> bool:
    """Return whether the real processor can be the machines' one."""
    features = Path("/proc/cpuinfo").read_text()
    return bool(re.search(r"^flags\s*:.*\b(vmx|svm)\b", features, re.MULTILINE))


class Clock:
    """What all machines take for the time."""

    def __init__(self, library: Path) -> None:
        """Name the file of what makes them slower; `begin` makes it."""
        self._library = library

    @property
    def _prefetch(self) -> Path:
        """A file with the nanoseconds by which the machines are ahead, as the emulators map it."""
        return self._library.with_name("ahead.so")

    def begin(self) -> None:
        """Let the machines' time be the real one now; from now on it is slower."""
        if not can_accelerate():
            self._prefetch.write_bytes(bytes(PAGE_BYTES))
            command = ("tcc", "-shared", "-nostdlib", "-o", self._library, SOURCE)
            subprocess.run(command, check=True)

    def pass_by(self, seconds: float) -> None:
        """Let some of the machines' time pass while they have little to do: faster than else."""
        if can_accelerate():
            time.sleep(seconds)
            return
        with self._prefetch.open("r+b") as file:
            (ahead_ns,) = struct.unpack("q", file.read(8))
            end_ns = ahead_ns + round(seconds * 1e9)
            while ahead_ns < end_ns:
                ahead_ns += round(STEP_S * 1e9)
                file.seek(0)
                file.write(struct.pack("q", ahead_ns))
                file.flush()
                time.sleep(PAUSE_S)

    def slows(self) -> list[str]:
        """Return what comes before an emulator's command."""
        if can_accelerate():
            return []
        since_s = int(self._library.stat().st_mtime)
        return [
            "env",
            f"LD_PRELOAD={self._library}",
            f"SLOW_MOTION={SLOWNESS}",
            f"SLOW_SINCE={since_s}",
            f"SLOW_AHEAD={self._prefetch}",
        ]
