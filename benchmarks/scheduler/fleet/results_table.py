"""Formats the results as a Markdown table."""

from __future__ import annotations

TITLES = {
    "join": "all nodes join",
    "start": "first start of all nodes",
    "deploy": "deploy 40 tasks per node",
    "rest": "at rest",
    "leader": "leader killed",
    "rollout": "rolling update of 2,000 replicas",
    "renewal": "all certificates renewed",
    "cold": "cold start of all",
    "zone": "a fifth of the nodes lost",
    "small_rollout": "rolling update of 200 further replicas",
}
COLUMNS = {
    "wall_s": ("wall, s", ".0f"),
    "leader_cpu_s": ("leader, CPU s", ".1f"),
    "etcd_cpu_s": ("etcd, CPU s", ".1f"),
    "real_node_cpu_s": ("real node, CPU s", ".1f"),
    "leader_mib": ("leader, MiB", "d"),
    "etcd_mib": ("etcd, MiB", "d"),
    "etcd_size_mib": ("database, MiB", ".1f"),
    "nodes_wrongly_down": ("nodes wrongly down", "d"),
    "needless_stops": ("needless stops", "d"),
    "needless_placements": ("needless placements", "d"),
    "unplanned_elections": ("unplanned elections", "d"),
}


def render_table(results: dict) -> str:
    """Return a heading and a table for each run."""
    header = ["scenario", *(title for title, _ in COLUMNS.values())]
    lines = []
    for name, run in results["runs"].items():
        lines += [f"## {name}", "", f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
        for scenario, figures in run["scenarios"].items():
            title = TITLES[scenario] + ("" if figures["finished"] else " (timed out)")
            cells = (
                format(figures[key], style) if figures["finished"] or "needless" not in key else "–"
                for key, (_, style) in COLUMNS.items()
            )
            lines.append(f"| {title} | {' | '.join(cells)} |")
        lines.append("")
    return "\n".join(lines)
