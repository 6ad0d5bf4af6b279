"""Turns the figures of many turns into one table. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.support.summaries import NEVER, summary

__all__ = ["Turn", "merged", "summarised", "table"]

TITLES_BY_WAY: Final = {
    "dray": "dray",
    "encrypted": "dray, encrypted",
    "swarm": "Docker Swarm",
    "docker": "the engines alone",
}
SHOWN: Final[tuple[tuple[str, str, str], ...]] = (
    ("worker", "moved_s", "a worker loses power: its replicas run elsewhere"),
    ("worker", "forgotten_s", "… and its addresses are gone from DNS"),
    ("worker", "named_again", "… answers that name them again"),
    ("leader", "moved_s", "the leader's host loses power: its replicas run elsewhere"),
    ("crash", "reachable_s", "a container is killed: reachable again by name"),
    ("update", "replaced_s", "10 replicas updated"),
    ("update", "told_s", "… until the command reports it done"),
    ("update", "p99_ms", "… p99 of requests meanwhile"),
    ("update", "steady_p99_ms", "… p99 of requests before"),
    ("update", "steady_p50_ms", "… median of requests before"),
    ("update", "failed", "… failed requests"),
    ("update", "machine_cpu_s", "… processor time of all hosts"),
    ("update", "daemons_cpu_s", "… of that the daemons' (a Swarm's are the engines)"),
    ("paced", "replaced_s", "10 replicas updated at one pace"),
    ("paced", "p99_ms", "… p99 of requests meanwhile"),
    ("paced", "steady_p99_ms", "… p99 of requests before"),
    ("paced", "slow_dns_ms", "… time of the slow requests in DNS"),
    ("paced", "slow_connect_ms", "… in connecting"),
    ("paced", "slow_response_ms", "… in waiting for the response"),
    ("deploy", "1_s", "1 replica runs"),
    ("deploy", "20_s", "20 replicas run"),
    ("deploy", "100_s", "100 replicas run"),
    ("idle", "manager_total_cpu_percent", "a manager at rest: percent of a core"),
    ("idle", "manager_cpu_percent", "… its daemons (a Swarm's are the engines)"),
    ("idle", "manager_etcd_cpu_percent", "… its etcd"),
    ("idle", "manager_engine_cpu_percent", "… its engine"),
    ("idle", "worker_total_cpu_percent", "a worker at rest: percent of a core"),
    ("idle", "worker_engine_cpu_percent", "… its engine"),
    ("idle", "manager_mib", "a manager at rest: MiB"),
    ("idle", "manager_etcd_mib", "… its etcd"),
    ("idle", "manager_engine_mib", "… its engine"),
    ("idle", "manager_pss_mib", "… PSS without them, files shared by five hosts"),
    ("idle", "worker_mib", "a worker at rest: MiB"),
    ("idle", "worker_engine_mib", "… its engine"),
    ("idle", "worker_pss_mib", "… PSS without it, files shared by five hosts"),
)


@dataclass(frozen=True, slots=True)
class Turn:
    """What one turn of a row has given.

    Attributes:
        row: What was measured.
        way: Of what.
        commit: The code.
        load: Of the machine, before.
        figures: In seconds, unless their names say otherwise; infinite: never.
    """

    row: str
    way: str
    commit: str
    load: float
    figures: Mapping[str, float]

    def as_json(self) -> dict[str, Any]:
        """Return it as JSON takes it."""
        figures = {name: _plain(value) for name, value in self.figures.items()}
        return {
            "row": self.row,
            "way": self.way,
            "commit": self.commit,
            "load": self.load,
            "figures": figures,
        }

    @classmethod
    def from_json(cls, found: Mapping[str, Any]) -> Turn:
        """Return what `as_json` has made."""
        figures = {name: _number(value) for name, value in found["figures"].items()}
        return cls(found["row"], found["way"], found["commit"], found["load"], figures)


def _plain(value: float) -> float | None:
    return None if value == NEVER else round(value, 3)


def _number(value: float | None) -> float:
    return NEVER if value is None else value


def merged(before: Sequence[Turn], new: Sequence[Turn]) -> list[Turn]:
    """Return all turns; what another commit has given for a row and way is replaced."""
    commits = {(turn.row, turn.way): turn.commit for turn in new}
    kept = [t for t in before if commits.get((t.row, t.way), t.commit) == t.commit]
    return [*kept, *new]


def summarised(turns: Sequence[Turn]) -> dict[str, dict[str, Any]]:
    """Return median and worst of each figure, by row and way, and the number of turns."""
    found: dict[str, dict[str, Any]] = {}
    for row, way in dict.fromkeys((turn.row, turn.way) for turn in turns):
        figures = [turn.figures for turn in turns if (turn.row, turn.way) == (row, way)]
        found.setdefault(row, {})[way] = {"turns": len(figures), **summary(figures)}
    return found


def table(summaries: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the medians as a table in Markdown; dray's have their ratio to Swarm's."""
    lines = [f"| median | {' | '.join(TITLES_BY_WAY.values())} |", "|---|---|---|---|---|"]
    for row, figure, text in SHOWN:
        medians = {
            way: figures[figure]["median"]
            for way, figures in summaries.get(row, {}).items()
            if figure in figures
        }
        if medians:
            cells = (_format_cell(way, medians) for way in TITLES_BY_WAY)
            lines.append(f"| {' | '.join([text, *cells])} |")
    return "\n".join(lines)


def _format_cell(way: str, medians: Mapping[str, float | None]) -> str:
    if way not in medians:
        return ""
    median, swarm = medians[way], medians.get("swarm")
    if median is None:
        return "never"
    if swarm and way in ("dray", "encrypted"):
        return f"{median} ({median / swarm:.2f}x)"
    return f"{median}"
