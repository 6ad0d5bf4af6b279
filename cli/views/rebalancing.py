"""Formats the result of a rebalancing run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import format_timestamp
from dray.views.text import enum_name

if TYPE_CHECKING:
    from dray.views import RebalanceRun


@dataclass(frozen=True, slots=True)
class RebalanceRunView:
    """The result of one rebalancing run."""

    run: RebalanceRun

    def table(self) -> Table:
        """Return one row."""
        took_s = self.run.ended_unix_s - self.run.started_unix_s
        return Table(
            ("MOVED", "FAILED", "TOOK"),
            ((str(self.run.moved), str(self.run.failed), f"{took_s:.0f} s"),),
        )

    def to_json(self) -> object:
        """Return an object."""
        run = self.run
        return {
            "run_id": run.run_id,
            "goal": enum_name(run.goal),
            "reason": run.reason,
            "by": run.by,
            "started": format_timestamp(run.started_unix_s),
            "ended": format_timestamp(run.ended_unix_s),
            "moved": run.moved,
            "failed": run.failed,
        }
