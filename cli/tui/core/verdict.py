"""Says in the TUI's first line whether all is well."""

from __future__ import annotations

from typing import Final

from dray.cli.dashboard.core.list_pages import summarize_slot_states
from dray.cli.dashboard.core.styled_text import Span, Tone
from dray.cli.tui.core.state import SessionState
from dray.cli.views.text import format_condition
from dray.cluster.problem_groups import describe_sites, group_problems
from dray.model import Availability, NodeCondition
from dray.views import SlotState
from dray.views.text import join_truncated, pluralize

_NAMES_SHOWN_MAX: Final = 2


def summarize_health(state: SessionState, now_s: float) -> Span:
    """Return the verdict; a click on it opens the page that says more.

    It is the diagnosis that `dray status` shows. That is polled, while the states of nodes and
    replicas arrive at once, so "All is well" needs those too, and a current view of the cluster.
    """
    cluster = state.cluster
    if not cluster.has_snapshot:
        return Span("Connecting …", Tone.WARNING)
    if cluster.staleness_warning(now_s):  # the footer says why
        return Span("? The current state is unknown", Tone.WARNING)
    if state.problems:
        groups = group_problems(state.problems)
        first, count = groups[0].cause, pluralize(len(groups), "problem")
        text = first.headline or f"{first.subject}: {first.message}"
        if sites := describe_sites(state.problems):
            return Span(f"✘ {sites} · {count}: {text}", Tone.BAD, "problems")
        return Span(f"✘ {count}: {text}", Tone.BAD, "problems")
    if state.activities:
        parts = (describe_sites(state.activities), state.activities[0].headline)
        return Span(f"… {' · '.join(filter(None, parts))}", Tone.WARNING, "services")
    projects = cluster.displayed.projects.values()
    nodes = [
        f"{node.record.name}: {format_condition(node.condition)}"
        for node in cluster.displayed.nodes.values()
        if node.condition is not NodeCondition.READY
        and node.record.availability is not Availability.DRAIN
    ]
    states = [(project.name, *summarize_slot_states(project.slots)) for project in projects]
    if failing := [*nodes, *(f"{name}: {text}" for name, text, tone in states if tone is Tone.BAD)]:
        text = join_truncated(failing, _NAMES_SHOWN_MAX)
        return Span(f"✘ {text}", Tone.BAD, "nodes" if nodes else "tasks")
    if waiting := [f"{name}: {text}" for name, text, tone in states if tone is Tone.WARNING]:
        return Span(f"… {join_truncated(waiting, _NAMES_SHOWN_MAX)}", Tone.WARNING, "tasks")
    counts = (count for project in projects for count in project.slots)
    running = sum(count.count for count in counts if count.state is SlotState.RUNNING)
    text = f"{pluralize(running, 'replica')} running"
    if state.problems is None:
        return Span(text, Tone.DIM)
    if state.warnings:
        count = pluralize(len(state.warnings), "warning")
        verdict = "All containers run" if state.unchecked_sites else "No problems"
        return Span(f"✔ {verdict}; {count}: {state.warnings[0].headline}", Tone.WARNING, "problems")
    if state.unchecked_sites:
        sites = join_truncated(state.unchecked_sites, _NAMES_SHOWN_MAX)
        return Span(f"✔ All containers run; responses not checked: {sites}", Tone.GOOD)
    return Span(f"✔ All is well: {text}", Tone.GOOD)
