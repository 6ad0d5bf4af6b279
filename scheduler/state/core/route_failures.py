"""Finds the routes that fail, from the proxies' request counts and the ports that tasks listen on.

A route is *dead* while no task listens on its port. Once that is a stored problem, the proxies stop
making its requests wait. They still try each request, so it recovers without the leader.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Final

from dray.cluster.ingress import PROXY
from dray.cluster.problem_kinds import ProblemKind
from dray.cluster.route_states import RouteState
from dray.model import ForwardAuth, Health, IngressRoute, ServiceKey
from dray.names import TaskId
from dray.scheduler.state.core.blockers import list_dependencies
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.ingress.routes import (
    build_dead_port_key,
    list_open_route_problems,
    list_routes,
    request_wait_s,
)
from dray.scheduler.state.core.outages import SITES_MAX, is_down, is_unavailable
from dray.scheduler.state.core.symptoms import Symptom, suggest, suggest_for_service
from dray.scheduler.state.core.traffic import RequestStats, TrafficRates
from dray.views import NextAction, Problem, RouteStatus, SlotState, Task

FAILURE_RATIO_MIN: Final = 0.9
FAILURES_MIN: Final = 5  # in the window; one is enough if the port is closed
# Server errors of a route that still serves some requests.
LARGE_ERROR_SHARE: Final = 0.2
NOTABLE_ERROR_SHARE: Final = 0.01
LASTING_PERIODS_MIN: Final = 5  # of 5 s each; the errors of a restart fill fewer
RECOVERY_BY_CHANCE_MAX: Final = 0.01
# With the 30 s in which a dead port's problem ends, its failures have left the window by then.
FAILURE_GRACE_S: Final = 40.0
TIMED_OUT_GRACE_S: Final = 5.0  # a request has already waited in vain
WRONG_PORT_GRACE_S: Final = 60.0  # nodes read a new container's ports at least every 30 s
_REPORTED_PORTS_MAX: Final = 64  # see `TaskUsage.listening_ports`
_NAMED_PORTS_MAX: Final = 5
_STARTED_STATES: Final = frozenset({SlotState.RUNNING, SlotState.UNHEALTHY})


def list_route_symptoms(state: ClusterState, key: ServiceKey) -> Iterator[Symptom]:
    """Yield a symptom for each of a service's ports whose routes fail."""
    for symptom in _list_failures(state, key):
        sites = symptom.problem.down_sites[:SITES_MAX]
        yield replace(symptom, problem=replace(symptom.problem, down_sites=sites))


def judge_routes(state: ClusterState, statuses: Iterable[RouteStatus]) -> Iterator[RouteStatus]:
    """Yield the statuses, which are ordered by service, each with its state and the reason."""
    for key, group in groupby(statuses, lambda status: status.service):
        default, by_url = _judge_service(state, key), dict[str, tuple[RouteState, str]]()
        if default[0] is not RouteState.DOWN and key in state.snapshot.services:
            for item in _list_failing_problems(state, key):
                by_url |= dict.fromkeys(item.affected_sites, (RouteState.FAILING, item.message))
                by_url |= dict.fromkeys(item.down_sites, (RouteState.DOWN, item.message))
        for status in group:
            verdict, reason = by_url.get(status.route.url, default)
            yield replace(status, state=verdict.value, reason=reason)


def _judge_service(state: ClusterState, key: ServiceKey) -> tuple[RouteState, str]:
    """Return the state of routes as far as it follows from the proxies and their service."""
    services = state.snapshot.services
    if PROXY not in services:
        return RouteState.DOWN, "the ingress is not enabled"
    # The dashboard's route has no service: the nodes of the proxies serve it.
    names = {item: f"{item.project}/{item.service}" for item in (PROXY, key) if item in services}
    for item, name in names.items():
        if services[item].spec.is_stopped:
            return RouteState.DOWN, f"{name} is stopped"
    if state.leader_state is None:
        return RouteState.UNKNOWN, "no leader responds"
    for verdict, applies, verb in (
        (RouteState.DOWN, is_down, "serves"),
        (RouteState.UNKNOWN, is_unavailable, "is known to serve"),
    ):
        for item, name in names.items():
            if applies(state, item):
                causes = (f": {task.reason}" for task in state.tasks_of(item) if task.reason)
                return verdict, f"no replica of {name} {verb}{next(causes, '')}"
    return RouteState.UP, ""


def _list_failures(state: ClusterState, key: ServiceKey) -> Iterator[Symptom]:
    """Yield the symptoms, with all of their sites."""
    spec = state.snapshot.services[key].spec
    if state.leader_state is None or spec.is_stopped or PROXY not in state.snapshot.services:
        return
    all_routes = list_routes(state.snapshot, key)
    for auth in dict.fromkeys(route.forward_auth for route in all_routes):
        if auth is not None and (symptom := _find_auth_symptom(state, key, auth)):
            yield _with_down_sites(symptom, [r for r in all_routes if r.forward_auth == auth])
            all_routes = tuple(route for route in all_routes if route.forward_auth != auth)
    # The errors of a release that was rolled back or replaced say nothing about the present.
    traffic = state.leader_state.traffic.select_routes(
        ((key, route.url) for route in all_routes), partial(_is_live, state)
    )
    for port in sorted({route.port for route in all_routes}):
        routes = [route for route in all_routes if route.port == port]
        counted = [route for route in routes if (key, route.url) in traffic.routes]
        failing = [route for route in counted if _is_failing(traffic, key, route)]
        route = max(failing or routes, key=lambda item: _get_stats(traffic, key, item).failures)
        stats = _get_stats(traffic, key, route)
        tasks = _find_tasks_if_closed(state, key, port) if failing == counted else None
        if tasks is not None:
            yield _with_down_sites(
                _build_dead_port_symptom(state, key, route, stats, tasks), routes
            )
        elif failing and stats.failures >= FAILURES_MIN:
            yield _with_down_sites(_build_failure_symptom(state, key, route, stats), failing)
        else:
            if failing:  # too few requests to open a problem, but they keep one open
                yield _build_failure_symptom(state, key, route, stats)
            yield from _list_error_share_symptoms(state, key, counted, traffic)


def _find_auth_symptom(state: ClusterState, key: ServiceKey, auth: ForwardAuth) -> Symptom | None:
    """Return that the service of a `forward_auth` cannot respond; no request is needed for that."""
    asked = auth.resolve_service(key.project)
    record, grace_s = state.snapshot.services.get(asked), TIMED_OUT_GRACE_S
    if record is None or record.spec.is_stopped:
        cause = "it is stopped" if record else "it is not deployed"
    elif (tasks := _find_tasks_if_closed(state, asked, auth.port)) is None or (
        not tasks and record.spec.dray.autoscale
    ):
        return None
    else:
        cause = describe_closed_port(auth.port, tasks)
        if not (tasks and all(has_settled(task, state.now_unix_s) for task in tasks)):
            grace_s = math.inf if _is_starting(tasks, state.now_unix_s) else WRONG_PORT_GRACE_S
    name = f"{asked.project}/{asked.service}"
    message = f"requests get 503, since forward_auth cannot ask {name}: {cause}"
    topic = f"forward_auth {name}:{auth.port}"
    return Symptom(topic, grace_s, _build_problem(key, message, "explain"))


def _is_starting(tasks: Sequence[Task], now_unix_s: float) -> bool:
    return any(
        task.state in _STARTED_STATES and not has_started(task, now_unix_s) for task in tasks
    )


def _is_live(state: ClusterState, task_id: TaskId) -> bool:
    assigned = state.task_index.find_task(task_id)
    return assigned is not None and not assigned.task.stop


def _with_down_sites(symptom: Symptom, routes: Sequence[IngressRoute]) -> Symptom:
    urls = tuple(route.url for route in routes)
    return replace(symptom, problem=replace(symptom.problem, down_sites=urls))


def _list_error_share_symptoms(
    state: ClusterState, key: ServiceKey, routes: Sequence[IngressRoute], traffic: TrafficRates
) -> Iterator[Symptom]:
    """Yield a problem or a warning for each route on which some requests get a server error.

    Requests that their clients gave up do not count, since long polling ends like that too.
    """
    for route in routes:
        stats = traffic.routes[key, route.url]
        if stats.errors < max(FAILURES_MIN, NOTABLE_ERROR_SHARE * stats.requests):
            continue
        share = stats.errors / stats.requests
        symptom = _build_failure_symptom(state, key, route, replace(stats, silent_errors=0))
        headline = f"{symptom.problem.subject} fails {100 * share:.0f} % of its requests"
        problem = replace(symptom.problem, headline=headline)
        if share >= LARGE_ERROR_SHARE and _are_errors_lasting(traffic.periods[key, route.url]):
            yield replace(symptom, problem=replace(problem, affected_sites=(route.url,)))
        else:
            topic = f"errors of {route.url}"
            yield replace(symptom, topic=topic, grace_s=math.inf, problem=problem, is_warning=True)


def _are_errors_lasting(periods: Sequence[RequestStats]) -> bool:
    """Return whether errors are frequent in many periods, and have not clearly ended since."""
    bad = [
        index
        for index, period in enumerate(periods)
        if period.errors >= period.requests * LARGE_ERROR_SHARE / 2
    ]
    if len(bad) < LASTING_PERIODS_MIN:
        return False
    during, after = periods[bad[0] : bad[-1] + 1], periods[bad[-1] + 1 :]
    share = sum(period.errors for period in during) / sum(period.requests for period in during)
    # On a quiet route, a few requests in a row succeed by chance.
    chance = max(0.0, 1 - share) ** sum(period.requests for period in after)
    return chance > RECOVERY_BY_CHANCE_MAX


def describe_failing_routes(state: ClusterState, key: ServiceKey) -> list[str]:
    """Return the failures that are a problem, or become one if they last."""
    return [problem.message for problem in _list_failing_problems(state, key)]


def _list_failing_problems(state: ClusterState, key: ServiceKey) -> list[Problem]:
    lasting = list_open_route_problems(state.snapshot)
    return [
        symptom.problem
        for symptom in _list_failures(state, key)
        if symptom.grace_s < math.inf or symptom.key in lasting
    ]


def _get_stats(traffic: TrafficRates, key: ServiceKey, route: IngressRoute) -> RequestStats:
    return traffic.routes.get((key, route.url)) or RequestStats()


def _is_failing(traffic: TrafficRates, key: ServiceKey, route: IngressRoute) -> bool:
    """Return whether nearly all requests of the window have failed, and most of the latest."""
    stats, latest = traffic.routes[key, route.url], traffic.periods[key, route.url][-1]
    return (
        stats.failures >= FAILURE_RATIO_MIN * stats.requests
        and 2 * latest.failures >= latest.requests
    )


def _find_tasks_if_closed(state: ClusterState, key: ServiceKey, port: int) -> list[Task] | None:
    """Return a service's tasks; None if one listens on the port, or may."""
    tasks = []
    for slot in state.slots_of(key):
        task = state.slot_view(slot, with_usage=True)
        if task.state is SlotState.UNKNOWN or (task.observed and task.observed.is_asleep):
            return None
        if task.state in _STARTED_STATES and may_listen(task, port):
            return None
        tasks.append(task)
    return tasks


def may_listen(task: Task, port: int) -> bool:
    """Go by the node's port check; usage reports are older, but cover tasks without that check."""
    checked = task.observed.ports if task.observed else None
    if checked is not None and port in (*checked.listening, *checked.missing):
        return port not in checked.missing
    ports = get_listening_ports(task)
    is_measured = task.usage is not None and task.usage.has_listening_ports
    return not is_measured or port in ports or len(ports) >= _REPORTED_PORTS_MAX


def get_listening_ports(task: Task) -> tuple[int, ...]:
    """Return the ports on which others can reach a started task."""
    return task.usage.listening_ports if task.usage and task.state in _STARTED_STATES else ()


def _build_dead_port_symptom(
    state: ClusterState,
    key: ServiceKey,
    route: IngressRoute,
    stats: RequestStats,
    tasks: Sequence[Task],
) -> Symptom:
    if stats.errors and stats.duration_buckets[-1]:
        grace_s = TIMED_OUT_GRACE_S
    elif stats.failures:  # impatient clients must not shorten the wait of others
        grace_s = request_wait_s(state.snapshot.services[key].spec)
    elif tasks and all(has_settled(task, state.now_unix_s) for task in tasks):
        grace_s = WRONG_PORT_GRACE_S
    else:
        grace_s = math.inf  # it may be starting; but a lack of visitors ends no problem
    message = f"requests to {route.url} fail: {describe_closed_port(route.port, tasks)}"
    topic, _ = build_dead_port_key(key, route.port)
    is_running = any(task.state in _STARTED_STATES for task in tasks)
    fixes = [suggest("dray up", "after correcting the port in the file")] if is_running else []
    problem = _build_problem(key, message, "explain", *fixes)
    return Symptom(
        topic, grace_s, problem, may_follow_update=True, may_follow_dependency=not is_running
    )


def has_settled(task: Task, now_unix_s: float) -> bool:
    """Return whether a task has finished starting, and listens on some port."""
    return has_started(task, now_unix_s) and bool(get_listening_ports(task))


def has_started(task: Task, now_unix_s: float) -> bool:
    """Return whether a task has had the time to open its ports."""
    report = task.observed
    return (
        report is not None
        and report.health is not Health.STARTING
        and now_unix_s - report.started_unix_s >= WRONG_PORT_GRACE_S
    )


def describe_closed_port(port: int, tasks: Sequence[Task]) -> str:
    """Return why no task listens on a port, or where they listen instead."""
    if others := sorted({other for task in tasks for other in get_listening_ports(task)}):
        if port in others:  # the node's port check has failed all the same
            return f"port {port} is open, but the server accepts no connections on it"
        named = ", ".join(map(str, others[:_NAMED_PORTS_MAX]))
        return f"no container listens on port {port}; the service listens on {named}"
    if any(task.state in _STARTED_STATES for task in tasks):
        return f"no container listens on port {port}, or only on localhost"
    reasons = Counter(task.reason for task in tasks if task.reason)
    return ": ".join(("no container runs", *(reason for reason, _ in reasons.most_common(1))))


def _build_failure_symptom(
    state: ClusterState, key: ServiceKey, route: IngressRoute, stats: RequestStats
) -> Symptom:
    if stats.errors >= stats.silent_errors:
        cause = f"port {route.port} responds with a status of 5xx, or gives no HTTP response"
    elif route.grpc:
        cause = f"port {route.port} responds with a gRPC error, or not before clients give up"
    else:
        cause = f"port {route.port} does not respond before clients give up"
    if auth := route.forward_auth:
        cause = f"forward_auth fails at port {auth.port} of {auth.service}, or {cause}"
    was_dead = build_dead_port_key(key, route.port) in list_open_route_problems(state.snapshot)
    grace_s = FAILURE_GRACE_S if stats.failures >= FAILURES_MIN and not was_dead else math.inf
    counts = f"{stats.failures} of {stats.requests} requests to {route.url}"
    message = f"{counts} failed in the last minute: {cause}"
    topic = f"failing port {route.port}"
    if was_dead and any(count.state is SlotState.UNKNOWN for count in state.count_slots([key])):
        topic, _ = build_dead_port_key(key, route.port)  # a silent node ends no problem
    dependencies = list_dependencies(state.snapshot, key)
    return Symptom(
        topic,
        grace_s,
        _build_problem(key, message, "logs"),
        may_follow_update=not any(is_unavailable(state, other) for other in dependencies),
        may_follow_dependency=True,
    )


def _build_problem(key: ServiceKey, message: str, command: str, *fixes: NextAction) -> Problem:
    name = f"{key.project}/{key.service}"
    return Problem(
        *(ProblemKind.ROUTE, name, key.project, key.service, "", message, f"dray {command} {name}"),
        headline=f"{name} does not serve its route",
        cause=message,
        actions=(*fixes, suggest_for_service("logs", key, "read its output")),
    )
