"""Renders the table of outside programs and kernel features."""

from __future__ import annotations

from collections import defaultdict

from dray.machine.core.capabilities import CAPABILITIES, Capability


def _describe_source(row: Capability, os_id: str) -> str:
    return row.get_package([os_id]) or row.get_advice([os_id])


def render_table() -> str:
    """Return the table; rows that differ only in their names share a line."""
    names = defaultdict(list)
    for row in CAPABILITIES.values():
        debian, rhel = _describe_source(row, "debian"), _describe_source(row, "rhel")
        uses = ", ".join(use.value for use in row.uses)
        cells = f"{uses} | {debian} | {'' if rhel == debian else rhel}"
        names[cells].append(row.name if row.probe else f"`{row.name}`")
    return (
        "| program or feature | needed for | Debian's package, or remedy | RHEL's, if different |\n"
        "|---|---|---|---|\n"
        + "".join(f"| {', '.join(group)} | {cells} |\n" for cells, group in names.items())
    )
