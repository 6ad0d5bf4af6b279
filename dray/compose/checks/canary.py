"""Validates the canary and blue-green settings of a service."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from dray.compose.checks.engine import stop_first_reason
from dray.model import ServiceModeKind, ServiceSpec

__all__ = ["STEPS_MAX", "canary_problems"]

STEPS_MAX: Final = 20
PAUSE_MAX_S: Final = 2_592_000.0  # 30 days


def canary_problems(service: ServiceSpec) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield the key, message and hint of each problem with a service's canary settings."""
    canary = service.dray.canary
    if canary is None:
        return
    key = "blue_green" if canary.is_blue_green else "canary"
    if service.mode.kind is not ServiceModeKind.REPLICATED or service.dray.schedule:
        yield (key,), "only replicated services can be updated this way", "remove it"
    elif service.dray.singleton:
        yield (key,), "a singleton never runs two revisions at once", "remove one of them"
    elif reason := stop_first_reason(service):
        yield (key,), f"two revisions cannot run side by side: {reason}", "remove one of them"
    if len(canary.steps) > STEPS_MAX:
        yield (key, "steps"), f"has {len(canary.steps)} entries; the limit is {STEPS_MAX}", ""
    elif any(step >= next_step for step, next_step in pairwise((0, *canary.steps, 101))):
        message = f"{[*canary.steps]} are not increasing numbers from 1 to 100"
        yield (key, "steps"), message, "write [5, 25, 50]"
    if not 1 <= canary.pause_s <= PAUSE_MAX_S:
        yield (key, "pause"), "must be between 1s and 30 days", "write 5m"
    if not 0 <= canary.error_percent <= 100:
        yield (key, "error_percent"), "must be between 0 and 100", "write 1"
