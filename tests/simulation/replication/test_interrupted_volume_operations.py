"""Every operation on a volume ends well, wherever it is interrupted and whatever runs beside it.

The world's checker holds each run to one writer, to the right data, and to keeping every write.
A run ends only when the service runs again, fully replicated, and no operation is left.
"""

from __future__ import annotations

import asyncio
import itertools

import pytest

from dray.scheduler.features.volumes.core import facts
from dray.scheduler.features.volumes.core.operations import STEPS, Kind, Step
from dray.scheduler.features.volumes.steps import replicas, transfers
from tests.simulation.replication import operation_scenarios
from tests.simulation.replication.operation_scenarios import FAULTS, SCENARIOS, AppliedWorld
from tests.simulation.replication.world import run_story

# At once, and when the first or the second command has been executed but its response is under way.
COMMAND_COUNTS = (0, 1, 2)
MAIN_FAULT = "leader change"  # the main suite has time for one fault at each step


def play(story):
    """Return the violations of a story, and its result."""
    results = []

    async def run(world):
        try:
            results.append(await story(world))
        finally:
            print(world.format_history())

    return run_story(1, run, AppliedWorld).checker.violations, results[0]


def test_the_scenarios_cover_every_operation_kind_and_step():
    """A new one must be enumerated too."""
    assert {scenario.kind for scenario in SCENARIOS.values()} == set(Kind) == set(STEPS)
    assert {step for scenario in SCENARIOS.values() for step in scenario.steps} == set(Step)


@pytest.mark.parametrize(
    ("name", "step", "fault"),
    [
        pytest.param(name, step.name, fault, marks=() if fault == MAIN_FAULT else pytest.mark.slow)
        for name, scenario in SCENARIOS.items()
        for step, fault in itertools.product(scenario.steps, FAULTS)
        if scenario.call or fault != "client gone"
    ],
)
def test_an_interrupted_operation_completes_safely(name, step, fault):
    """Without its client, and under another leader, it succeeds; a revert always does."""
    scenario = SCENARIOS[name]
    for count in COMMAND_COUNTS:
        violations, played = play(
            lambda world, n=count: operation_scenarios.interrupt(
                world, scenario, Step[step], fault, n
            )
        )
        assert violations == []
        must_succeed = fault in ("client gone", "leader change") or (
            scenario.kind is Kind.REVERT and fault != "cancel"
        )
        if scenario.kind is Kind.FAILOVER:  # a new leader starts a new one
            assert played.world.checker.home is not played.source or fault == "target lost"
        elif scenario.kind is Kind.UPLOAD:  # only its client has the data
            assert not played.operation.is_holding
        elif must_succeed:
            assert (played.operation.error is None) == (scenario.undo is None), played.operation


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    list(itertools.product([name for name, s in SCENARIOS.items() if not s.undo], repeat=2)),
)
def test_two_concurrent_operations_finish_safely(first, second):
    """The second one begins at the first and at the last step of the other."""
    steps = SCENARIOS[first].steps
    for step in dict.fromkeys((steps[0], steps[-1])):
        violations, _ = play(
            lambda world, s=step: operation_scenarios.overlap(
                world, SCENARIOS[first], SCENARIOS[second], s
            )
        )
        assert violations == []


def test_cancelling_a_revert_stuck_on_a_dead_node_allows_failover():
    """Its node is lost for good, and the replica has the only data."""

    async def story(world):
        await world.prepare()
        leader, home = world.leaders[-1], world.checker.home
        world.checker.on_step = lambda _: home.power_off()
        leader.call(leader.api.revert(leader.api.new_write()))
        await asyncio.sleep(30.0)
        assert world.checker.pins["shop_data"].operation.problem == "n1 is down"
        await leader.call(leader.api.cancel("data"))
        await operation_scenarios.faults.wait_for_takeover(world, 30.0)

    assert play(story)[0] == []


def test_a_move_fails_if_the_volume_becomes_immovable_during_the_last_sync(monkeypatch):
    """They would start without that other data."""

    async def story(world):
        def on_step(operation):
            if operation.step == Step.SEND_LAST:
                monkeypatch.setattr(replicas, "explain_immovable", lambda _: "a bind mount")

        await world.prepare()
        leader, home, world.checker.on_step = world.leaders[-1], world.checker.home, on_step
        error = await leader.call(
            leader.api.promote(leader.api.new_write(), node=world.other.node_id)
        )
        monkeypatch.undo()
        await world.settle()
        return str(error), world.checker.home is home

    assert play(story) == ([], ("shop/data cannot move: a bind mount", True))


async def skip(*_):
    """Do nothing, in place of a check."""


@pytest.mark.parametrize(
    ("name", "broken", "kind"),
    [
        ("damaged transfer", [(transfers, "compare_copies", skip)], "unverified"),
        (
            "move",
            [
                (facts, "list_tasks", lambda *_: []),
                (operation_scenarios.faults.SimNode, "list_users", lambda *_: ()),
            ],
            "loss",
        ),
    ],
)
def test_the_checker_detects_each_broken_rule(monkeypatch, name, broken, kind):
    """Each broken rule is reported as a violation of its kind."""
    for owner, attribute, value in broken:
        monkeypatch.setattr(owner, attribute, value)
    scenario = SCENARIOS[name]
    step = STEPS[scenario.kind][0]
    violations, _ = play(
        lambda world: operation_scenarios.interrupt(world, scenario, step, "client gone", 0)
    )
    assert violations[0].startswith(kind)


@pytest.mark.parametrize("name", ["move", "transfer"])
@pytest.mark.parametrize(("removal_s", "has_moved"), [(20.0, True), (60.0, False)])
def test_a_move_waits_until_docker_can_start_no_container_on_its_source(name, removal_s, has_moved):
    """The writes of that container would stay behind."""
    violations, played = play(
        lambda world: operation_scenarios.keep_container(world, SCENARIOS[name], removal_s)
    )
    assert not violations
    assert (played.world.checker.home is played.target) == has_moved
