"""Turns a seed into sequences of operations that run side by side."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

from benchmarks.soak.history import Kind

PROJECT_KINDS: Final = (
    *(Kind.DEPLOY, Kind.DEPLOY_DATABASE, Kind.DEPLOY_BAD, Kind.CHANGE_SECRET),
    *(Kind.CHANGE_CONFIG, Kind.REVERT, Kind.SCALE, Kind.MOVE_VOLUME),
    *(Kind.BACK_UP, Kind.RESTORE_VOLUME),
)
NODE_KINDS: Final = (Kind.DRAIN, Kind.RESTART_DAEMON, Kind.REPLACE_MANAGER)
FAULT_KINDS: Final = (
    *(Kind.BLIP, Kind.POWER_CUT, Kind.HANG_ENGINE, Kind.EXPIRE_LOGIN, Kind.JUMP_CLOCK),
    Kind.FAIL_OVER,
)
# Lane: its deck of operations, and the range of the pause before each, in seconds. The pauses leave
# time without any fault, in which the checker excuses nothing.
_LANES: Final = {
    "project": (PROJECT_KINDS, (1, 8)),
    "nodes": ((*NODE_KINDS, Kind.RESTART_DAEMON, Kind.RESTART_DAEMON), (5, 30)),
    "encryption": ((Kind.CHANGE_ENCRYPTION,), (5, 60)),
    "faults": ((*FAULT_KINDS, Kind.BLIP, Kind.BLIP), (15, 60)),
    "more faults": (FAULT_KINDS, (90, 240)),
}


@dataclass(frozen=True, slots=True)
class Step:
    """An operation, the pause before it, and the seed of its own choices."""

    pause_s: float
    kind: Kind
    seed: int


def plan_lanes(seed: int, kinds: Collection[Kind]) -> dict[str, Iterator[Step]]:
    """Return an endless sequence of steps for each lane that has any of these kinds."""
    return {
        name: _deal(random.Random(f"{seed} {name}"), chosen, pauses_s)
        for name, (deck, pauses_s) in _LANES.items()
        if (chosen := [kind for kind in deck if kind in kinds])
    }


def _deal(rng: random.Random, deck: list[Kind], pauses_s: tuple[int, int]) -> Iterator[Step]:
    """Deal from a shuffled deck, so that every kind occurs before any repeats."""
    while True:
        for kind in rng.sample(deck, len(deck)):
            yield Step(rng.uniform(*pauses_s), kind, rng.getrandbits(32))
