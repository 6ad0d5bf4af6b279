"""Writes `man dray` and the tables of docs/ from the code: `python -m tests.tools.manual --write`.

A page has each of them between two comments, `<!-- table: NAME -->` and `<!-- end -->`. Without
`--write` the pages are checked only.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from benchmarks.applications.differences import format_differences
from tests.tools.manual import (
    api,
    capabilities,
    commands,
    compose,
    limits,
    man,
    metrics,
    roles,
    settings,
    thresholds,
    tui_keys,
    updates,
    xdray,
)

COMMAND: Final = "python -m tests.tools.manual --write"
DOCS: Final = Path(__file__).parents[3] / "docs"
MAN: Final = DOCS.parent / "packaging/man/dray.1"
TABLES: Final[Mapping[str, Callable[[], str]]] = {
    "api.calls": api.calls,
    "api.objects": api.objects,
    "applications.differences": format_differences,
    "capabilities": capabilities.render_table,
    "commands.all": commands.all_commands,
    "commands.compose": commands.compose_flags,
    "commands.project": commands.project_flags,
    "commands.shared": commands.shared_flags,
    "compose.changes": compose.changes,
    "compose.commands": lambda: compose.list_differences("commands"),
    "compose.differences": lambda: compose.list_differences("files"),
    "compose.own": lambda: compose.list_differences("own"),
    "compose.keys": compose.keys,
    "compose.values": compose.values,
    "limits.projects": limits.render_projects,
    "limits.ingress": limits.render_ingress,
    "limits.network": limits.render_network,
    "limits.syncs": limits.render_syncs,
    "limits.retention": limits.render_retention,
    "metrics.cluster": metrics.list_cluster_metrics,
    "metrics.containers": metrics.list_container_metrics,
    "metrics.node": metrics.list_node_metrics,
    "metrics.scheduler": metrics.list_scheduler_metrics,
    "screen.keys": tui_keys.keys,
    "security.calls": roles.calls,
    "settings.command": settings.of_command,
    "settings.node": settings.of_node,
    "settings.scheduler": settings.of_scheduler,
    "thresholds.failover": thresholds.render_failover,
    "thresholds.nodes": thresholds.render_nodes,
    "thresholds.placement": thresholds.render_placement,
    "thresholds.replication": thresholds.render_replication,
    "updates.thresholds": updates.list_thresholds,
    "x-dray.backup": xdray.of_backup,
    "x-dray.replication": xdray.of_replication,
    "x-dray.project": xdray.of_project,
    "x-dray.service": xdray.of_service,
}
_PLACE: Final = re.compile(r"(<!-- table: (\S+) -->\n).*?(?=<!-- end -->)", re.DOTALL)


def current(page: str) -> str:
    """Return a page with its tables as the code has them."""
    return _PLACE.sub(lambda match: f"{match[1]}\n{TABLES[match[2]]()}\n", page)


def stale() -> dict[Path, str]:
    """Return the pages that are not current, as they should be."""
    pages = {path: path.read_text("utf-8") for path in sorted(DOCS.rglob("*.md"))}
    found = {path: now for path, page in pages.items() if (now := current(page)) != page}
    is_there = MAN.exists() and MAN.read_text("utf-8") == man.page()
    return found if is_there else {**found, MAN: man.page()}


def main(arguments: list[str]) -> int:
    """Write the pages, or check them; return the exit status."""
    if arguments == ["--write"]:
        for path, page in stale().items():
            path.write_text(page, "utf-8")
        return 0
    if names := [path.name for path in stale()]:
        print(f"manual: {', '.join(names)}: not current; run {COMMAND}", file=sys.stderr)
    return int(bool(names))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
