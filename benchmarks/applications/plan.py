"""Names the steps of an application's life, and draws a sequence of them from a seed."""

from __future__ import annotations

import enum
import random
from dataclasses import dataclass
from typing import Final


class Kind(enum.StrEnum):
    """What happens in a step. `Operator` has a method for each."""

    IMPORT = enum.auto()
    UP_ON_SERVER = enum.auto()
    UP_FROM_CHECKOUT = enum.auto()

    GOOD_RELEASE = enum.auto()
    BAD_RELEASE = enum.auto()
    CONFIGURATION_EDIT = enum.auto()
    CRASH = enum.auto()
    STOP_AND_START = enum.auto()
    REBOOT = enum.auto()
    POWER_CUT = enum.auto()
    LINK_LOSS = enum.auto()
    OTHER_CHECKOUT = enum.auto()
    TIDY_CHECKOUT = enum.auto()
    HOST_JOB = enum.auto()

    # Under Compose, nothing happens in these.
    PROTECT = enum.auto()
    DRAIN = enum.auto()
    REBALANCE = enum.auto()
    MEMORY_PRESSURE = enum.auto()
    UPGRADE = enum.auto()
    BACKUP_AND_RESTORE = enum.auto()


FIRST_KINDS: Final = (Kind.IMPORT, Kind.UP_ON_SERVER, Kind.UP_FROM_CHECKOUT)
LATER_KINDS: Final = tuple(kind for kind in Kind if kind not in FIRST_KINDS)


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a run."""

    kind: Kind
    service: str = ""
    """The service that crashes, or whose node the step affects. By default the seed chooses."""

    def __str__(self) -> str:
        return f"{self.kind}:{self.service}" if self.service else str(self.kind)


def draw_steps(seed: int, count: int) -> list[Step]:
    """Return a seed's first steps. No kind repeats until all have had their turn."""
    rng = random.Random(seed)
    kinds = [rng.choice(FIRST_KINDS)]
    while len(kinds) < count:
        kinds += rng.sample(LATER_KINDS, len(LATER_KINDS))
    return [Step(kind) for kind in kinds[:count]]


def parse_steps(text: str, seed: int) -> list[Step]:
    """Parse a number of random steps, or a list such as `import,protect,power_cut:db`.

    Raises:
        ValueError: The text is neither.
    """
    if text.isdecimal():
        steps = draw_steps(seed, int(text))
    else:
        parts = [word.partition(":") for word in text.split(",")]
        if unknown := {name for name, _, _ in parts} - set(Kind):
            raise ValueError(f"there is no step {min(unknown)!r}; use {', '.join(Kind)}")
        steps = [Step(Kind(name), service) for name, _, service in parts]
    if [index for index, step in enumerate(steps) if step.kind in FIRST_KINDS] != [0]:
        raise ValueError(f"the first step, and no other, must be one of {', '.join(FIRST_KINDS)}")
    return steps
