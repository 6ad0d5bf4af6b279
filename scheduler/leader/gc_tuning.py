"""Tunes Python's garbage collector for a process that holds millions of long-lived objects.

A large deployment creates millions of values, all of which stay. With the default thresholds (700,
10, 10) the collector takes a quarter of the leader's time; and each time that the number of objects
has grown by a quarter it examines all of them: 1 s of processor time at 400,000 tasks, during which
nobody renews the lease. So it runs less often, and after a long run all existing objects are
frozen, that is, left out from then on. Frozen objects are still freed when nothing refers to them;
only cycles among them would stay, which is why all are unfrozen when a term, with all its state, is
over.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any, Final

# Thresholds of the three generations: a full collection after 800,000 new objects takes 0.3 s of
# processor time at most.
GC_THRESHOLDS: Final = (20_000, 10, 4)
SLOW_COLLECTION_S: Final = 0.05  # a full collection that takes longer is followed by a freeze


def tune_gc(now_s: Callable[[], float]) -> Callable[[], None]:
    """Make garbage collection less frequent, and freeze the survivors of slow collections.

    Args:
        now_s: A monotonic clock, seconds.

    Returns:
        A function that restores the previous behaviour.
    """
    before = gc.get_threshold()
    start_s = now_s()

    def note(phase: str, info: dict[str, Any]) -> None:
        nonlocal start_s
        if info["generation"] < 2:
            return
        if phase == "start":
            start_s = now_s()
        elif now_s() - start_s >= SLOW_COLLECTION_S:
            gc.freeze()

    def end() -> None:
        gc.callbacks.remove(note)
        gc.set_threshold(*before)
        gc.unfreeze()

    gc.callbacks.append(note)
    gc.set_threshold(*GC_THRESHOLDS)
    return end


def unfreeze_all() -> None:
    """Let the next full collection examine all objects again."""
    gc.unfreeze()
