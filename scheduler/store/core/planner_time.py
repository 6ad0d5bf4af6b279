"""Gives planner time a type that mypy does not mix with dates.

At run time it is a plain float, so it costs nothing and is stored as a double. A `NewType` would
not do, because mypy accepts it wherever a float fits. `planning/wall_clock.py` converts it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, overload

if TYPE_CHECKING:

    class PlannerTime:
        """A point in planner time, in seconds; 0 means never. Plain floats are durations here."""

        def __init__(self, seconds: float) -> None:
            """Declare that a number is in planner time."""

        def __add__(self, duration_s: float) -> PlannerTime:
            """Return a later time."""

        @overload
        def __sub__(self, other: PlannerTime) -> float: ...
        @overload
        def __sub__(self, other: float) -> PlannerTime: ...
        def __sub__(self, other: PlannerTime | float) -> PlannerTime | float:
            """Return the seconds since another time, or an earlier time."""

        def __lt__(self, other: PlannerTime | Literal[0]) -> bool:
            """Compare with planner time only."""

        def __le__(self, other: PlannerTime | Literal[0]) -> bool:
            """Compare with planner time only."""

        def __gt__(self, other: PlannerTime | Literal[0]) -> bool:
            """Compare with planner time only."""

        def __ge__(self, other: PlannerTime | Literal[0]) -> bool:
            """Compare with planner time only."""

        def __bool__(self) -> bool:
            """Return whether it is set."""

else:
    PlannerTime = float

NO_TIME: Final = PlannerTime(0.0)
