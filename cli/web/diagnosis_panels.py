"""Loads the panels that show the scheduler's diagnosis of the cluster or of a service."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.cli.dashboard.core.cluster_state import OUTAGE_GRACE_S
from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.views.diagnosis import describe_site_states, describe_verdict
from dray.cli.views.status_and_explain import ExplainView
from dray.cli.web.panel_values import ACTION_PROJECTS, Values, get_objects
from dray.cli.web.parameters import Selection
from dray.cli.web.table_rows import ROWS_MAX
from dray.cluster.problem_groups import group_problems
from dray.errors import DrayError, Unavailable
from dray.model import NodeCondition
from dray.views import Diagnosis, ListProblemsResponse, Problem, Verdict
from dray.views.text import format_replica_counts, pluralize

OVERVIEW_PROBLEMS_MAX: Final = 3  # the nodes and projects are below them
SERVICE_PROBLEMS_MAX: Final = 10
LOG_LINES_MAX: Final = 10
_TONE_BY_VERDICT: Final = {Verdict.HEALTHY: Tone.GOOD, Verdict.FAILING: Tone.BAD}


def _read_diagnosis(reply: ListProblemsResponse) -> Diagnosis:
    assert reply.diagnosis is not None, "it was asked for"
    return reply.diagnosis


def _present(diagnosis: Diagnosis, problems_max: int) -> Values:
    groups = group_problems(diagnosis.problems)
    problems = [group.cause for group in groups[:problems_max]]
    steps = (step for problem in problems for step in problem.actions)
    return {
        "title": describe_verdict(diagnosis).removesuffix("."),
        "tone": _TONE_BY_VERDICT.get(diagnosis.verdict, Tone.WARNING),
        "is_known": diagnosis.verdict is not Verdict.UNKNOWN,
        "sites": describe_site_states(diagnosis),
        "groups": groups[:problems_max],
        "total": len(groups),
        "warnings": diagnosis.warnings,
        "activities": diagnosis.activities,
        ACTION_PROJECTS: [*(item.project for item in problems), *(step.project for step in steps)],
    }


async def fetch_current_problems(sources: PageDataSources, project: str = "") -> Sequence[Problem]:
    """Return the problems for the states in a panel, which is shown without them too."""
    if not sources.cluster.staleness_warning(sources.clock.unix_s()):  # or the call would wait
        with contextlib.suppress(DrayError):  # the header reports it
            reply = await sources.client.list_problems(project, with_diagnosis=True)
            return _read_diagnosis(reply).problems
    return ()


async def load_status(sources: PageDataSources, _: Selection) -> Values:
    """Count the problems for the header, or say why the page may be out of date."""
    warning = sources.cluster.staleness_warning(sources.clock.unix_s())
    diagnosis = None
    if not warning:  # the call would wait for a scheduler, and delay the warning
        try:
            reply = await sources.client.list_problems(with_diagnosis=True)
        except DrayError as error:
            warning = f"The problems are unknown: {error}"
        else:
            diagnosis = _read_diagnosis(reply) if reply.header.is_observed else None
    count = len(group_problems(diagnosis.problems)) if diagnosis else 0
    return {"warning": warning, "diagnosis": diagnosis, "count": count}


async def load_verdict(sources: PageDataSources, _: Selection) -> Values:
    """Say whether all is well in the cluster, with its first problems."""
    if sources.cluster.is_disconnected_for(OUTAGE_GRACE_S, sources.clock.unix_s()):
        name = sources.cluster.lost_manager_name
        title = f"Unknown: {f'the manager {name}' if name else 'the cluster'} does not respond"
        facts = (
            "Containers keep running without it. Check your connection, and start the managers"
            " that are down. The lists below show the last known state."
        )
        return {**_present(Diagnosis(Verdict.UNKNOWN), 0), "title": title, "facts": facts}
    reply = await sources.client.list_problems(with_diagnosis=True)
    if reply.header.is_observed:
        objects = get_objects(sources)
        ready = sum(node.condition is NodeCondition.READY for node in objects.nodes.values())
        facts = f"{ready} of {pluralize(len(objects.nodes), 'node')} ready"
        facts += f" · {pluralize(len(objects.projects), 'project')}" * bool(objects.projects)
    else:
        facts = "There is no leader. Containers keep running, but their state is unknown."
    return {**_present(_read_diagnosis(reply), OVERVIEW_PROBLEMS_MAX), "facts": facts}


async def load_problems(sources: PageDataSources, _: Selection) -> Values:
    """List the present problems, and those that have ended lately."""
    reply = await sources.client.list_problems(with_ended=True, with_diagnosis=True)
    diagnosis = _read_diagnosis(reply)
    if not (reply.header.is_observed or (reply.diagnosis and diagnosis.problems)):
        raise Unavailable("the problems are unknown: there is no leader", hint="see `dray status`")
    ended = [problem for problem in reply.problems if problem.ended_unix_s]
    return {**_present(diagnosis, ROWS_MAX), "ended": ended[:ROWS_MAX]}


async def load_own_problems(sources: PageDataSources, selection: Selection) -> Values:
    """List the problems of a node or a project, for the top of its page."""
    reply = await sources.client.list_problems(selection.project, with_diagnosis=True)
    diagnosis = _read_diagnosis(reply)
    problems = tuple(
        problem
        for cause, consequences in group_problems(diagnosis.problems)
        if selection.node in ("", cause.node)
        for problem in (cause, *consequences)
    )
    return _present(replace(diagnosis, problems=problems), OVERVIEW_PROBLEMS_MAX)


async def load_service_diagnosis(sources: PageDataSources, selection: Selection) -> Values:
    """Say whether a service is well, and otherwise why not and what helps."""
    project, name = selection.project, selection.service
    reply = await sources.client.explain_service(project, name, LOG_LINES_MAX)
    assert reply.diagnosis is not None, "every explanation has one"
    service = reply.service
    facts = format_replica_counts(service.slots, service.desired) if service else ""
    return {**_present(reply.diagnosis, SERVICE_PROBLEMS_MAX), "facts": facts}


async def load_explanation(sources: PageDataSources, selection: Selection) -> Values:
    """Return what `dray explain` prints below the diagnosis."""
    reply = await sources.client.explain_service(
        selection.project, selection.service, LOG_LINES_MAX
    )
    lines = ExplainView(reply).detail_lines()
    return {"lines": lines[:ROWS_MAX], "total": len(lines)}
