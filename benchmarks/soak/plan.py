"""Turns a seed into sequences of operations that run side by side."""

from __future__ import annotations

import itertools
import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

from benchmarks.soak.history import Kind

_EVERYDAY_KINDS: Final = (
    *(Kind.DEPLOY, Kind.DEPLOY_DATABASE, Kind.DEPLOY_BAD, Kind.CHANGE_SECRET),
    *(Kind.CHANGE_CONFIG, Kind.REVERT, Kind.SCALE, Kind.MOVE_VOLUME),
    *(Kind.BACK_UP, Kind.RESTORE_VOLUME),
)
_DATA_KINDS: Final = (
    *(Kind.REVERT_DATA, Kind.RENAME_DATABASE, Kind.DOUBLE_DATABASE, Kind.INTERRUPT_DEPLOY),
    *(Kind.INTERRUPT_MOVE, Kind.INTERRUPT_BACKUP, Kind.INTERRUPT_RESTORE, Kind.INTERRUPT_REVERT),
)
_DELIVERY_KINDS: Final = (
    *(Kind.DEPLOY_DOCKER, Kind.SLOW_REGISTRY, Kind.CHANGE_ROUTE, Kind.REJECT_ROUTE),
)
PROJECT_KINDS: Final = (*_EVERYDAY_KINDS, *_DATA_KINDS, *_DELIVERY_KINDS)
NODE_KINDS: Final = (Kind.DRAIN, Kind.RESTART_DAEMON, Kind.REPLACE_MANAGER)
_HOST_FAULTS: Final = (
    *(Kind.BLIP, Kind.POWER_CUT, Kind.HANG_ENGINE, Kind.EXPIRE_LOGIN, Kind.JUMP_CLOCK),
    Kind.FAIL_OVER,
)
_SHORTAGES: Final = (Kind.FILL_DISK, Kind.STARVE_CPU)
# A killed fence, a slow registry and a rejected route are not among them: they excuse nothing.
FAULT_KINDS: Final = (*_HOST_FAULTS, *_SHORTAGES, Kind.KILL_DRAY)
_KILLS: Final = (Kind.KILL_FENCE, Kind.KILL_DRAY)
# Lane: its decks of operations, and the range of the pause before each, in seconds. Pauses leave
# time without any fault, in which the checker excuses nothing.
_LANES: Final = {
    "project": ([_EVERYDAY_KINDS, _DATA_KINDS, _DELIVERY_KINDS], (1, 8)),
    "nodes": ([(*NODE_KINDS, Kind.RESTART_DAEMON, Kind.RESTART_DAEMON), _KILLS], (5, 30)),
    "journal": ([(Kind.DISTURB_DEPLOY,)], (10, 40)),
    "encryption": ([(Kind.CHANGE_ENCRYPTION,)], (5, 60)),
    "faults": ([(*_HOST_FAULTS, Kind.BLIP, Kind.BLIP), _SHORTAGES], (15, 60)),
    "more faults": ([_HOST_FAULTS], (90, 240)),
    "engines": ([(Kind.HANG_AND_FAIL_OVER, Kind.DAMAGE_CONTAINER)], (125, 240)),
    "shutdowns": ([(Kind.HAND_OVER,)], (125, 200)),
}
_FREQUENT_PAUSES_S: Final = (10, 25)


@dataclass(frozen=True, slots=True)
class Step:
    """An operation, the pause before it, and the seed of its own choices."""

    pause_s: float
    kind: Kind
    seed: int


def plan_lanes(
    seed: int, kinds: Collection[Kind], frequent: Collection[Kind] = ()
) -> dict[str, Iterator[Step]]:
    """Return an endless sequence of steps for each lane that has any of these kinds.

    Odd seeds begin with a lane's last deck, so that short runs reach every deck. The `frequent`
    kinds get a lane with short pauses.
    """
    lanes = {}
    for name, (decks, pauses_s) in _LANES.items():
        chosen = [[kind for kind in deck if kind in kinds] for deck in decks]
        if any(chosen):
            rng = random.Random(f"{seed} {name}")
            lanes[name] = _deal(rng, chosen[::-1] if seed % 2 else chosen, pauses_s)
    if frequent:
        rng = random.Random(f"{seed} frequent")
        lanes["frequent"] = _deal(rng, [sorted(frequent)], _FREQUENT_PAUSES_S)
    return lanes


def list_reachable(seed: int, kinds: Collection[Kind], duration_s: float) -> set[Kind]:
    """Return the kinds that a run would begin if operations took no time."""
    reachable = set()
    for steps in plan_lanes(seed, kinds).values():
        elapsed_s = 0.0
        for step in steps:
            elapsed_s += step.pause_s
            if elapsed_s > duration_s:
                break
            reachable.add(step.kind)
    return reachable


def _deal(rng: random.Random, decks: list[list[Kind]], pauses_s: tuple[int, int]) -> Iterator[Step]:
    """Deal from shuffled decks in turn, so that every kind occurs before any repeats."""
    for deck in itertools.cycle(decks):
        for kind in rng.sample(deck, len(deck)):
            yield Step(rng.uniform(*pauses_s), kind, rng.getrandbits(32))
