"""A canary goes on when it has shown that it works, never because time has passed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Health, PublishedPort, RequestCounts, TaskUsage
from dray.scheduler.planning.reconcile import reconcile
from dray.views import RolloutState
from tests.contract.reconcile.canaries import (
    BLUE_GREEN,
    NEW,
    OLD,
    STEPS,
    an_update,
    promote,
    running,
    step,
    verdict,
)
from tests.support.builders import a_key


def observe(world, passed_s=0.0, *, ports=(80,), has_replied=False, health=Health.NONE):
    """Plan after some time, with what the new tasks report; the old ones listen on 80 and 9000."""
    world.now_unix_s += passed_s
    for _ in range(6):
        usage = {}
        for task in world.all_tasks():
            is_new = task.service_revision == NEW
            usage[task.task_id] = TaskUsage(
                task.task_id,
                listening_ports=ports if is_new else (80, 9000, 40_000),
                has_listening_ports=True,
                has_replied=has_replied or not is_new,
            )
            world.attempts[task.task_id] = replace(world.attempts[task.task_id], health=health)
        observed = replace(world.observed(), usage=usage)
        world.carry_out(reconcile(world.snapshot(), observed, world.now_unix_s, world.ids))
        world.report()


def without_routes(ports=()):
    """Return an update of a service that no proxy leads to."""
    world = an_update(STEPS)
    record = world.services[a_key()]
    spec = replace(record.spec, ports=ports, dray=replace(record.spec.dray, ingress=()))
    world.services[a_key()] = replace(record, spec=spec)
    return world


@pytest.mark.parametrize("canary", [STEPS, BLUE_GREEN], ids=["canary", "blue-green"])
def test_a_closed_port_gets_no_traffic_and_is_rolled_back(canary):
    """The proxy would retry on the old revision and hide it."""
    world = an_update(canary, 2)
    observe(world, ports=(8080,))
    if canary is BLUE_GREEN:
        promote(world, 1)
    observe(world, 299.0, ports=(8080,))
    assert step(world) == (1, 0)
    assert verdict(world).message.endswith("it waits for its replicas to listen on port 80")
    observe(world, 1.0, ports=(8080,))
    assert verdict(world).state is RolloutState.ROLLED_BACK
    assert "a replica did not listen on port 80 within 300 s" in verdict(world).message
    assert running(world) == {1: [1], 2: [1]}


def test_a_canary_gets_traffic_once_its_slow_starting_port_opens():
    """The share follows when the port opens."""
    world = an_update(STEPS)
    observe(world, ports=())
    observe(world, 200.0)
    assert (step(world), verdict(world).message) == ((1, 5), "")


@pytest.mark.parametrize(
    ("old", "new", "awaited"),
    [
        (RequestCounts(), RequestCounts(), "a successful request"),
        (RequestCounts(900), RequestCounts(), "a successful request"),
        (RequestCounts(900), RequestCounts(50, 0, 50), "a successful request"),
        (RequestCounts(900, 900), RequestCounts(50, 50), "a successful request"),
        (
            RequestCounts(900),
            RequestCounts(4, 3),
            "more requests, as some of the first ones failed",
        ),
    ],
    ids=["no traffic", "hangs", "only 4xx", "both fail", "doubtful"],
)
def test_a_step_waits_for_successful_requests(old, new, awaited):
    """A health check does not show that the route works, and each step needs its own success."""
    world = an_update(STEPS)
    observe(world)
    world.requests[a_key()] = {OLD: old, NEW: new}
    observe(world, 3_600.0, health=Health.HEALTHY)
    assert step(world) == (1, 5)
    assert (
        verdict(world).message == f"revision 2 stays at 5 % of the traffic: it waits for {awaited}"
    )
    world.requests[a_key()] = {OLD: old, NEW: new.plus(RequestCounts(100))}
    observe(world, 1.0)
    observe(world, 3_600.0)
    assert step(world) == (2, 25)


@pytest.mark.parametrize("old_requests", [0, 900])
def test_open_streams_advance_a_step_only_if_no_request_has_completed(old_requests):
    """WebSockets may outlast every step; beside short requests they prove nothing."""
    world = an_update(STEPS)
    observe(world)
    world.requests[a_key()] = {OLD: RequestCounts(old_requests)}
    observe(world, 300.0, has_replied=True)
    assert step(world)[0] == (1 if old_requests else 2)


def test_blue_green_keeps_the_old_tasks_until_a_request_succeeds():
    """They are the way back."""
    world = an_update(BLUE_GREEN, 2)
    observe(world)
    promote(world, 1)
    observe(world)
    observe(world, 3_600.0)
    assert (step(world), running(world)) == ((2, 100), {1: [1, 2], 2: [1, 2]})


@pytest.mark.parametrize("evidence", [{"has_replied": True}, {"health": Health.HEALTHY}], ids=str)
def test_without_routes_a_step_waits_for_a_tcp_reply_or_a_health_check(evidence):
    """A program that only accepts connections may hang."""
    world = without_routes((PublishedPort(80, 8000),))
    observe(world)
    observe(world, 3_600.0)
    assert step(world) == (1, 5)
    assert "it waits for a reply on a TCP connection" in verdict(world).message
    observe(world, 1.0, **evidence)
    assert step(world) == (2, 25)


def test_without_declared_ports_a_canary_must_listen_on_the_old_fixed_ports():
    """Other services may use any of them."""
    world = without_routes()
    observe(world)
    assert verdict(world).message.endswith("port 9000")
    observe(world, ports=(80, 9000))
    assert step(world) == (1, 5)
