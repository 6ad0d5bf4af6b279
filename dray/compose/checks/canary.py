"""Checks what is said of canary updates, which run two revisions beside each other."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from dray.compose.checks.engine import only_one
from dray.model import ServiceModeKind, ServiceSpec

__all__ = ["STEPS_MAX", "canary_problems"]

STEPS_MAX: Final = 20
PAUSE_MAX_S: Final = 2_592_000.0  # 30 days


def canary_problems(service: ServiceSpec) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield what keeps a service from being updated so: the key, what is wrong, what to do."""
    told = service.dray.canary
    if told is None:
        return
    word = "blue_green" if told.is_blue_green else "canary"
    if service.mode.kind is not ServiceModeKind.REPLICATED or service.dray.schedule:
        yield (word,), "only replicated services can be updated this way", "remove it"
    elif service.dray.singleton:
        yield (word,), "a singleton never runs two revisions at once", "remove one of them"
    elif why := only_one(service):
        yield (word,), f"two revisions cannot run side by side: {why}", "remove one of them"
    if len(told.steps) > STEPS_MAX:
        yield (word, "steps"), f"has {len(told.steps)} entries; the limit is {STEPS_MAX}", ""
    elif any(one >= other for one, other in pairwise((0, *told.steps, 101))):
        message = f"{[*told.steps]} are not increasing numbers from 1 to 100"
        yield (word, "steps"), message, "write [5, 25, 50]"
    if not 1 <= told.pause_s <= PAUSE_MAX_S:
        yield (word, "pause"), "must be between 1s and 30 days", "write 5m"
    if not 0 <= told.error_percent <= 100:
        yield (word, "error_percent"), "must be between 0 and 100", "write 1"
