"""With any two common faults, all views lead with the site that is down, and agree."""

from __future__ import annotations

import re
from dataclasses import replace
from html import unescape
from itertools import combinations_with_replacement

import pytest

from dray.cli.dashboard.core.page_locations import PageKind
from dray.cli.tui.core.frame import render_frame
from dray.cli.tui.core.input_handling import Session
from dray.cli.views.status_and_explain import StatusView
from dray.cluster.problem_groups import group_problems
from dray.model import AttemptState, FaultKind, Health, NodeCondition
from dray.scheduler.features.alerts.core.tracking import ProblemTracker
from dray.scheduler.features.alerts.loop import list_symptoms
from dray.scheduler.server import FEATURES
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.store.core.alert_records import ProblemLog
from dray.views import ListProblemsResponse, Verdict, WatchResponse
from tests.support.builders import a_key, an_info
from tests.support.faulty_cluster import FAULTS, PORT_BY_PROJECT, FaultyCluster
from tests.support.tui.fake_cluster import HEADER, NOW_S
from tests.unit.cli.web.fake_dashboard import Dashboard, respond_with

PAIRS = list(combinations_with_replacement(FAULTS, 2))


def name_pair(pair):
    """Return a test's id."""
    return "+".join(fault.cause.__name__ for fault in pair)


def observe(*faults):
    """Return the status and the watched objects of a cluster with these faults."""
    cluster = FaultyCluster()
    for fault in dict.fromkeys(faults):
        fault.cause(cluster)
    return cluster.observe()


def show_status(status):
    """Return the lines of `dray status`."""
    return StatusView(status, NOW_S, diagnosis=status.diagnosis).lines()


def show_ui(status, objects, width=200):
    """Return the lines of the first page of `dray ui`."""
    session, diagnosis = Session("", PageKind.PROJECTS), status.diagnosis
    session.cluster.apply_response(WatchResponse(HEADER, False, True, tuple(objects)), NOW_S)
    session.problems, session.activities = diagnosis.problems, diagnosis.activities
    session.warnings, session.unchecked_sites = diagnosis.warnings, diagnosis.unchecked_sites
    session.refresh()
    return [line.text.strip() for line in render_frame(session, width, 24, NOW_S)]


def build_dashboard(status, objects):
    """Return the web dashboard."""
    dashboard = Dashboard(objects)
    dashboard.client.list_problems = respond_with(
        ListProblemsResponse(HEADER, (), status.diagnosis)
    )
    return dashboard


def list_sites(projects):
    """Return the sites of some projects; an empty name is skipped."""
    return sorted({f"{name}/web:{PORT_BY_PROJECT[name]}" for name in projects if name})


@pytest.mark.parametrize("pair", PAIRS, ids=name_pair)
def test_each_cause_is_one_problem_and_an_outage_comes_first(pair):
    """No line of `dray status` or `dray ui` contradicts another."""
    status, objects = observe(*pair)
    diagnosis, lines, ui = status.diagnosis, show_status(status), show_ui(status, objects)
    causes = [group.cause for group in group_problems(diagnosis.problems)]
    subjects = {fault.subject for fault in pair} - {""}
    if subjects == {"docs/web"}:  # a start that nothing else hides is no failure yet
        subjects = set()
    assert sorted(cause.subject for cause in causes) == sorted(subjects)
    worst = max((bool(fault.down), bool(fault.affected)) for fault in pair)
    if causes:
        first = next(fault for fault in pair if fault.subject == causes[0].subject)
        assert (bool(first.down), bool(first.affected)) == worst
        assert lines[1].startswith(causes[0].headline)
        assert causes[0].headline in ui[0]
    assert ui[0].startswith("✘") is bool(causes) is lines[0].startswith("Not healthy")
    down, affected = (list_sites(getattr(f, name) for f in pair) for name in ("down", "affected"))
    for line in (lines[0], ui[0]):
        for label, sites in (("down", down), ("affected", affected)):
            listed = re.search(rf"(?i)\b{label}: (\S+\d(?:, \S+\d)?)", line)
            assert (listed[1] if listed else "") == ", ".join(sites)
    verdict, facts = "\n".join(lines).split("\nnodes ")
    for node in (item.node for item in objects if item.node):
        is_absent = node.condition is not NodeCondition.READY
        assert (f"node {node.record.name} is {node.condition.name.lower()}" in verdict) is is_absent
    assert ("2 of 3 etcd" in verdict) is ("2 of 3 members" in facts)
    failing = {problem.subject for problem in diagnosis.problems}
    assert failing.isdisjoint(activity.subject for activity in diagnosis.activities)
    for project in filter(None, (fault.down for fault in pair)):
        assert next(line for line in ui[1:] if project in line.split()[:2]).split()[1] != "running"
    assert not re.search(r"[a-z]_[a-z]", "\n".join(lines + ui).replace("wait_for_ports", ""))


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.cause.__name__)
async def test_the_dashboard_says_what_the_status_says(fault):
    """Beside a lost node that ran nothing."""
    status, objects = observe(fault, FAULTS[0])
    reply = await build_dashboard(status, objects).request("GET", "/api/panels/verdict")
    text = " ".join(unescape(re.sub(r"<.*?>", " ", reply.text)).split())
    assert text.startswith(show_status(status)[0].replace(".", "", 1))
    causes = [group.cause.headline for group in group_problems(status.diagnosis.problems)]
    assert sorted(causes, key=text.index) == causes


async def test_a_project_whose_database_runs_between_two_crashes_is_not_called_running():
    """Its containers are all running at this moment."""
    cluster, key = FaultyCluster(), a_key("db", "blog")
    cluster.crash_database()
    diagnosis = cluster.observe()[0].diagnosis
    status, objects = FaultyCluster().observe()
    status = replace(status, diagnosis=diagnosis)
    reply = await build_dashboard(status, objects).request("GET", "/api/panels/overview-projects")
    for text in (reply.text, "\n".join(show_ui(status, objects))):
        assert text.count(f"{key.service} failing") == 1


def test_all_is_well_only_where_responses_are_checked():
    """Dray sees no requests to a published port, which may all fail."""
    cluster = FaultyCluster()
    status, objects = cluster.observe()
    assert status.diagnosis.verdict is Verdict.HEALTHY
    assert show_status(status)[0].startswith(
        "All containers run. dray does not check the responses of api/web:8005, "
    )
    assert show_ui(status, objects)[0].startswith("✔ All containers run; responses not checked")
    for key, report in cluster.reports.items():
        cluster.reports[key] = replace(report, health=Health.HEALTHY)
    assert show_status(cluster.observe()[0])[0] == "All is well."


@pytest.mark.parametrize("is_first", [False, True])
def test_a_site_that_keeps_starting_becomes_a_problem_unless_it_is_new(is_first):
    """A first deployment has no visitors yet, and may pull for minutes."""
    cluster, key = FaultyCluster(), a_key("web", "docs")
    cluster.delay_restart()
    if is_first:
        cluster.services[key] = replace(cluster.services[key], created_unix_s=NOW_S - 100)
    state, tracker, log = cluster.build_state(), ProblemTracker(), ProblemLog()
    symptoms = list_symptoms(FEATURES, state, ())
    for age_s in (0, 100):
        log = tracker.advance(log, symptoms, age_s, NOW_S - 100 + age_s)
    problems = diagnose(state, symptoms, log.problems).problems
    assert [item.down_sites for item in problems] == [("docs/web:8004",)] * (not is_first)


def test_a_site_whose_first_health_check_is_pending_is_not_called_down():
    """It gets the requests if no other container is ready."""
    cluster, key = FaultyCluster(), a_key("web", "docs")
    assert cluster.reports[key].state is AttemptState.RUNNING
    cluster.reports[key] = replace(cluster.reports[key], health=Health.STARTING)
    assert show_status(cluster.observe()[0])[0] == "Changes are under way. Affected: docs/web:8004"


def test_a_firewall_on_one_ready_node_is_one_problem():
    """Every other node reports that it does not reach that one."""
    cluster, others = FaultyCluster(), (1, 2, 3)
    peers = tuple(an_info(number).advertise_address for number in others)
    cluster._add_fault(9, FaultKind.NETWORK_BROKEN, "no tunnel", silent_peers=peers)
    for number in others:
        silent = (an_info(9).advertise_address,)
        cluster._add_fault(number, FaultKind.NETWORK_BROKEN, "no tunnel", silent_peers=silent)
    ((cause, effects),) = group_problems(cluster.observe()[0].diagnosis.problems)
    assert (cause.subject, len(effects)) == ("n9", 3)
