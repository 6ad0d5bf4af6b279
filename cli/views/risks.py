"""Shows what the loss of a node or zone would take down."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age
from dray.views.text import join_truncated, pluralize

if TYPE_CHECKING:
    from dray.views import ListRisksResponse, Risk

PROJECTS_SHOWN_MAX = 10  # those that depend on the most nodes


@dataclass(frozen=True, slots=True)
class RisksView:
    """The risks of a cluster."""

    reply: ListRisksResponse
    with_interruptions: bool = False

    def list_shown(self) -> list[Risk]:
        """Return the risks that the table has."""
        hidden = ("assumption",) if self.with_interruptions else ("assumption", "interruption")
        return [risk for risk in self.reply.risks if risk.severity not in hidden]

    def table(self) -> Table:
        """Return one row per risk."""
        rows = tuple(
            (
                risk.if_lost or ("(data)" if risk.kind == "backup" else "(unknown)"),
                risk.effect,
                risk.fix,
            )
            for risk in self.list_shown()
        )
        return Table(("IF LOST", "EFFECT", "FIX"), rows, has_notes_column=True)

    def list_notes(self) -> Iterator[str]:
        """Yield the lines below the table."""
        risks = self.reply.risks
        if self.reply.is_safe:
            yield "no lasting outage if any one node or zone is lost" + _describe_proviso(
                self.reply
            )
        brief = {(r.project, r.services) for r in risks if r.severity == "interruption"}
        if brief and not self.with_interruptions:
            count = pluralize(len(brief), "service")
            yield f"{count} would be down until restarted elsewhere: `dray cluster risks --all`"
        yield from (
            f"assumed for {r.effect} ({r.fix})" for r in risks if r.severity == "assumption"
        )
        for item in self.reply.projects[:PROJECTS_SHOWN_MAX]:
            count, names = pluralize(len(item.nodes), "node"), join_truncated(item.nodes, 5)
            yield f"{item.project} depends on {count}: {names}"
        if self.reply.omitted:
            yield f"{self.reply.omitted} more are not listed: choose a project with -p"

    def to_json(self) -> object:
        """Return an object."""
        risks = [asdict(risk) | {"services": list(risk.services)} for risk in self.reply.risks]
        nodes = {item.project: list(item.nodes) for item in self.reply.projects}
        return {
            "is_safe": self.reply.is_safe,
            "risks": risks,
            "omitted": self.reply.omitted,
            "project_nodes": nodes,
        }


def _describe_proviso(reply: ListRisksResponse) -> str:
    count = sum(risk.severity == "assumption" for risk in reply.risks)
    return f", on {pluralize(count, 'unchecked assumption')}" if count else ""


def summarize_risks(reply: ListRisksResponse | None) -> str:
    """Return the line of `dray status`; None stands for no response."""
    if reply is None:
        return "not known: `dray cluster risks`"
    age = f" (as of {format_age(1.0, 1.0 + reply.age_s)} ago)" if reply.age_s else ""
    if reply.is_safe:
        return f"no lasting outage if one node or zone is lost{_describe_proviso(reply)}{age}"
    known = [risk for risk in reply.risks if risk.severity in ("outage", "data-loss", "degraded")]
    if not known:
        return summarize_risks(None)
    names = join_truncated(sorted({risk.if_lost for risk in known} - {""}), 3)
    causes = [f"the loss of {names}"] if names else []
    causes += ["data without a backup"] if any(risk.kind == "backup" for risk in known) else []
    return f"{len(known)}, from {' and '.join(causes)}{age}: `dray cluster risks`"
