"""A failing route becomes a problem with its cause, and a dead one makes no request wait."""

from dataclasses import replace

import pytest

from dray.cluster.ingress import PROXY
from dray.compose.checks.exposure import route_problem
from dray.model import (
    DURATIONS_S,
    AttemptReport,
    AttemptState,
    ForwardAuth,
    Health,
    IngressRoute,
    NodeCondition,
    RouteRequests,
    ServiceExtensions,
    SlotKey,
    TaskUsage,
)
from dray.scheduler.features.alerts.core.tracking import ProblemTracker
from dray.scheduler.features.ingress.feature import INGRESS
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.state.core.ingress.routes import ingress_targets, route_statuses
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.route_failures import (
    describe_closed_port,
    describe_failing_routes,
    judge_routes,
    list_route_symptoms,
)
from dray.scheduler.state.core.traffic import TrafficAggregator
from dray.scheduler.store.core.alert_records import ProblemLog
from tests.support.builders import a_key, a_record, a_service, a_snapshot, a_task, node_id, task_id

ROUTE = IngressRoute("a.test", 8081, shared_with=("blog",))
WRONG_PORT = (
    "requests to https://a.test fail: no container listens on port 8081; the service listens on 80"
)


class Site:
    """A leader that watches shop/web, whose one task listens on `ports`."""

    def __init__(self, ports, health=Health.NONE, replicas=1):
        self.ports, self.health, self.now_s = ports, health, 0.0
        service = a_service(replicas=replicas, dray=ServiceExtensions(ingress=(ROUTE,)))
        records = [a_record(service), a_record(a_service(PROXY.service), project=PROXY.project)]
        self.snapshot = replace(a_snapshot(records, {1: [a_task(1)]}), problem_log=ProblemLog())
        self.tracker, self.traffic = ProblemTracker(), TrafficAggregator()
        self.counts = RouteRequests(a_key(), ROUTE.url, durations=(0,) * len(DURATIONS_S))
        self.traffic.add_report(node_id(1), (), 0.0)

    def run(self, seconds, *, waited=0, **added):
        """Let time pass, and add these counts every 5 s; return the open problems' messages."""
        for _ in range(seconds // 5):
            self.now_s += 5
            sums = {name: getattr(self.counts, name) + count for name, count in added.items()}
            *fast, slow = self.counts.durations
            self.counts = replace(self.counts, durations=(*fast, slow + waited), **sums)
            self.traffic.add_report(node_id(1), [self.counts], self.now_s)
            symptoms = INGRESS.checks(self.observe(), ())["routes of shop/web"]()
            log = self.tracker.advance(self.snapshot.problem_log, symptoms, self.now_s, self.now_s)
            self.snapshot = replace(self.snapshot, problem_log=log)
        return [item.problem.message for item in log.problems if not item.problem.ended_unix_s]

    def observe(self):
        """Return the cluster's state."""
        task, is_measured = task_id(1), self.ports is not None
        observed = ObservedState(
            {node_id(1): NodeObservation(NodeCondition.READY, 0.0)},
            {task: AttemptReport(task, 1, AttemptState.RUNNING, health=self.health)},
        )
        usage = TaskUsage(task, listening_ports=self.ports or (), has_listening_ports=is_measured)
        leader = LeaderState(observed, {task: usage}, traffic=self.traffic.rates(self.now_s))
        return ClusterState(self.snapshot, TaskIndex(self.snapshot), leader, self.now_s)

    def diagnose(self):
        """Return the headlines of the problems, and those of the warnings."""
        state = self.observe()
        found = diagnose(state, list_route_symptoms(state, a_key()), ())
        return [[item.headline for item in items] for items in (found.problems, found.warnings)]

    @property
    def target(self):
        """The route as the proxies get it."""
        return ingress_targets(self.snapshot)[0]


def test_a_timed_out_request_to_a_closed_port_is_a_problem_until_the_port_opens():
    """The problem outlasts the traffic, and its failures open no second one afterwards."""
    site = Site((80,), Health.STARTING)
    site.run(5, requests=1, errors=1, waited=1)
    assert describe_failing_routes(site.observe(), a_key()) == [WRONG_PORT]
    assert (site.run(300), site.target.wait_s) == ([WRONG_PORT], 1)
    site.run(60, requests=9, errors=9)
    site.ports = (8081,)
    assert (site.run(120), site.target.wait_s) == ([], 40)
    assert len(site.snapshot.problem_log.problems) == 1


def test_a_route_is_up_only_while_its_service_and_a_proxy_serve():
    """A node that is merely silent leaves it unknown."""
    site = Site((8081,))
    proxy = a_task(2, SlotKey(PROXY.project, PROXY.service, 1))
    site.snapshot = a_snapshot(site.snapshot.services.values(), {1: [a_task(1)], 2: [proxy]})

    def judge(web=NodeCondition.READY, proxy=NodeCondition.READY, **changes):
        state = site.observe()
        nodes = {node_id(1): NodeObservation(web, 0.0), node_id(2): NodeObservation(proxy, 0.0)}
        reports = {task_id(n): AttemptReport(task_id(n), 1, AttemptState.RUNNING) for n in (1, 2)}
        leader = replace(state.leader_state, observed=ObservedState(nodes, reports))
        state = replace(state, **{"leader_state": leader, "now_unix_s": 600.0, **changes})
        [status] = judge_routes(state, route_statuses(state.snapshot))
        return f"{status.state}: {status.reason}"

    assert judge() == "up: "
    assert judge(web=NodeCondition.DOWN).startswith("down: no replica of shop/web serves")
    assert judge(proxy=NodeCondition.DOWN).startswith(f"down: no replica of {PROXY.project}/")
    assert judge(web=NodeCondition.UNKNOWN).startswith("unknown: ")
    assert judge(leader_state=None) == "unknown: no leader responds"
    assert judge(snapshot=Site((), replicas=0).snapshot) == "down: shop/web is stopped"
    site.ports = (80,)
    assert judge() == f"down: {WRONG_PORT}"


def test_an_open_port_that_fails_its_check_is_not_called_closed():
    """Gunicorn listens before it has loaded the application."""
    state = Site((8081,)).observe()
    tasks = [state.slot_view(slot, with_usage=True) for slot in state.slots_of(a_key())]
    assert describe_closed_port(8081, tasks).startswith("port 8081 is open, but")


def test_a_healthy_task_not_on_the_routes_port_is_a_problem_even_without_requests():
    """Unless requests succeed: they outweigh the measured ports."""
    assert Site((80,), Health.HEALTHY).run(130) == [WRONG_PORT]
    assert not Site((80,), Health.HEALTHY).run(130, requests=1)


@pytest.mark.parametrize(
    ("ports", "health"),
    [((80,), Health.STARTING), *((ports, Health.NONE) for ports in ((), None, tuple(range(64))))],
)
def test_a_slow_start_or_unknown_ports_are_no_problem_without_requests(ports, health):
    """Nodes report only the lowest 64 ports."""
    site = Site(ports, health)
    assert not site.run(500)
    assert not describe_failing_routes(site.observe(), a_key())


def test_client_aborts_during_a_slow_start_open_no_problem():
    """The successor listens after 35 s."""
    site = Site(())
    site.run(35, requests=50, silent_errors=50)
    site.ports = (8081,)
    site.run(60, requests=1)
    assert not site.snapshot.problem_log.problems


@pytest.mark.parametrize(("kind", "cause"), [("errors", "5xx"), ("silent_errors", "give up")])
def test_an_open_port_is_a_problem_while_nearly_all_requests_fail(kind, cause):
    """Its requests keep their wait."""
    site = Site((8081,))
    [message] = site.run(50, requests=20, **{kind: 19})
    assert cause in message
    assert site.target.wait_s == 40
    assert not site.run(40, requests=1)


def test_a_large_share_of_errors_is_a_warning_until_it_lasts():
    """One success does not end the problem, but many do."""
    site, headline = Site((8081,)), "shop/web fails 67 % of its requests"
    site.run(15, requests=15, errors=10)
    assert site.diagnose() == [[], [headline]]
    assert site.run(60, requests=15, errors=10)
    assert site.diagnose() == [[headline], []]
    site.run(5, requests=1)
    assert site.diagnose()[0]
    site.run(5, requests=15)
    assert not site.diagnose()[0]
    assert not site.run(35, requests=15)


@pytest.mark.parametrize(
    ("errors", "warnings"), [(50, ["shop/web fails 5 % of its requests"]), (5, [])]
)
def test_a_small_share_of_errors_is_at_most_a_warning(errors, warnings):
    """However long it lasts."""
    site = Site((8081,))
    assert not site.run(120, requests=1_000, errors=errors)
    assert site.diagnose() == [[], warnings]


def test_few_failures_and_client_errors_are_no_problem():
    """Few in number, or as a share."""
    assert not Site((8081,)).run(120, requests=20, errors=3, client_errors=17)
    assert not Site((8081,)).run(120, requests=20, silent_errors=16)
    site = Site((8081,))
    site.run(5, requests=4, errors=4)
    assert not site.run(50)


def test_a_stopped_service_is_no_problem_and_changes_its_route_digest():
    """The digest differs, so a start is done only when the page is gone."""
    stopped, running = Site((), replicas=0), Site(())
    assert not stopped.run(120, requests=9, errors=9)
    assert (stopped.target.is_stopped, running.target.is_stopped) == (True, False)
    assert stopped.target.digest != running.target.digest


def test_the_shared_with_field_is_stripped_from_proxy_routes():
    """It counts toward no limit, so it could make their message too large."""
    assert Site(()).target.route == replace(ROUTE, shared_with=())


@pytest.mark.parametrize(
    ("page", "cause"), [("é" * 20_000, "limit"), ("./503.html", "file name")], ids=["size", "file"]
)
def test_an_unavailable_page_that_is_too_large_or_a_file_name_is_refused(page, cause):
    """Its size counts in bytes."""
    assert cause in route_problem(replace(ROUTE, unavailable_page=page))[0]


@pytest.mark.parametrize(("task", "count"), [(1, 1), (2, 0)], ids=["runs", "rolled back"])
def test_only_the_errors_of_tasks_that_still_run_count(task, count):
    """Only task 1 is assigned."""
    site = Site((8081,))
    site.counts = replace(site.counts, task_id=task_id(task))
    site.run(30, requests=20, errors=20)
    assert list(map(len, site.diagnose())) == [count, 0]


@pytest.mark.parametrize(
    ("auth", "cause"),
    [
        (ForwardAuth("sso/auth", 80), "cannot ask sso/auth: it is not deployed"),
        (ForwardAuth("web", 81, "/check"), "cannot ask shop/web: no container listens on port 81"),
        (ForwardAuth("web", 8081, "/check"), None),
    ],
)
def test_an_authentication_service_that_cannot_respond_is_a_problem(auth, cause):
    """Even without requests."""
    site = Site((8081,))
    service = a_service(dray=ServiceExtensions(ingress=(replace(ROUTE, forward_auth=auth),)))
    services = {**site.snapshot.services, a_key(): a_record(service)}
    site.snapshot = replace(site.snapshot, services=services)
    assert [cause in message for message in site.run(75)] == ([True] if cause else [])
