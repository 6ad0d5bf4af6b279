"""When a removed project is deleted, and its volumes with it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import NodeCondition, ProjectSpec, VolumeSpec
from dray.scheduler.planning.reconcile import (
    DeleteProject,
    DeleteVerdict,
    NodeObservation,
    ObservedState,
    VolumeRemoval,
)
from dray.scheduler.planning.reconcile.project_removal import VOLUME_REMOVAL_RETRY_S
from dray.scheduler.store.core.records import ProjectRecord, VolumeCopy
from tests.support.builders import (
    a_node,
    a_record,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)
from tests.unit.scheduler.planning.reconcile.project_removal import NOW_S, PIN, plan_of, removing


def having(*volumes: set[str] | None) -> ObservedState:
    """Return n1, n2 … with these volumes; None: one that has not said yet."""
    return ObservedState(
        {
            node_id(number): NodeObservation(
                NodeCondition.READY,
                0.0,
                an_info(number),
                volumes=frozenset(names or ()),
                has_reported_all_volumes=names is not None,
            )
            for number, names in enumerate(volumes, start=1)
        }
    )


def test_nodes_remove_only_the_projects_own_volumes() -> None:
    """On every node that has one; external ones and those of other projects stay."""
    everything = {"shop_data", "ext", "both"}
    plan = plan_of(removing(), having(everything, everything))
    assert plan.volume_removals == (
        VolumeRemoval(node_id(1), "shop", ("shop_data",)),
        VolumeRemoval(node_id(2), "shop", ("shop_data",)),
    )
    assert plan.verdicts == ()
    assert plan.wake_at_unix_s == NOW_S + VOLUME_REMOVAL_RETRY_S
    assert [note.subject for note in plan.notes] == ["shop"]


def test_project_removal_skips_a_volume_created_by_another_project() -> None:
    """Its node would never remove it, so the project does not wait."""
    node = having({"shop_data"}).nodes[node_id(1)]
    node = replace(node, volume_keys={"shop_data": ("earlier", "data")})
    plan = plan_of(removing(), ObservedState({node_id(1): node}))
    assert (plan.volume_removals, plan.verdicts) == (
        (),
        (DeleteProject("shop", "project removed"),),
    )


def test_removal_deletes_volumes_then_pins_then_the_project() -> None:
    """One after the other: what was cut short is taken up again."""
    gone = having({"ext", "both"}, {"ext"})
    plan = plan_of(removing(), gone)
    assert (plan.volume_removals, [type(each) for each in plan.verdicts]) == ((), [DeleteVerdict])
    plan = plan_of(removing(pins=()), gone)
    assert plan.verdicts == (DeleteProject("shop", "project removed"),)


@pytest.mark.parametrize(
    "observed", [ObservedState(), having(None, {"ext"})], ids=["away", "unsaid"]
)
def test_removal_waits_for_a_node_that_has_not_reported(observed: ObservedState) -> None:
    """Unknown is not gone: the project stays until its node has said what it has."""
    plan = plan_of(removing(), observed)
    assert (plan.volume_removals, plan.verdicts) == ((), ())
    assert "n1" in plan.notes[0].message


def test_removal_takes_only_the_projects_own_volumes_of_a_templated_name() -> None:
    """Nodes say for which key of which project; a volume of that name that is not ours stays."""
    own = VolumeSpec("data", "data-{{.Task.Slot}}")
    pin = replace(PIN, volume="data-2", node_id=node_id(2))
    project = ProjectRecord(
        ProjectSpec("shop", volumes=(own,)), is_removing=True, remove_volumes=True
    )
    snapshot = replace(removing(pins=(pin,)), projects={"shop": project})
    observed = having({"data-1", "data-9"}, None)
    first = replace(
        observed.nodes[node_id(1)],
        volume_keys={"data-1": ("shop", "data"), "data-9": ("blog", "data")},
    )
    plan = plan_of(snapshot, ObservedState({**observed.nodes, node_id(1): first}))
    assert plan.volume_removals == (VolumeRemoval(node_id(1), "shop", ("data-1",)),)
    assert "n1, n2" in plan.notes[0].message, "n2 has not said whether it has data-2"


def test_project_removal_does_not_wait_for_a_volume_on_a_removed_node() -> None:
    """Its copy is remembered as stale, since the host may join again."""
    snapshot = removing(pins=(replace(PIN, node_id=node_id(9)),))
    (put,) = plan_of(snapshot, having(set(), set())).verdicts
    assert [copy.node_id for copy in put.verdict.stale_copies] == [node_id(9)]
    plan = plan_of(removing(pins=(put.verdict,)), having(set(), set()))
    assert [type(each) for each in plan.verdicts] == [DeleteProject]


def test_volumes_stay_unless_their_removal_was_asked_for() -> None:
    """Then the project goes at once, and its pins stay with its data."""
    plan = plan_of(removing(with_volumes=False), having({"shop_data"}, set()))
    assert plan.volume_removals == ()
    assert plan.verdicts == (DeleteProject("shop", "project removed"),)


def test_no_volume_is_removed_while_a_task_is_assigned() -> None:
    """While one is assigned its data is in use."""
    running = a_snapshot([a_record()], {1: [a_task(1)]}, nodes=[a_node(2)])
    snapshot = replace(removing(), assignments=running.assignments)
    plan = plan_of(snapshot, having({"shop_data"}, set()))
    assert plan.volume_removals == ()
    assert not any(isinstance(each, DeleteProject) for each in plan.verdicts)


def test_a_stale_copy_on_an_absent_node_keeps_its_pin_marked_as_removed() -> None:
    """The removal does not wait for it, and the next project of that name does not resume on it."""
    pin = replace(PIN, stale_copies=(VolumeCopy(node_id(2), "n2", 1, is_made=True),))
    (put,) = plan_of(removing(pins=(pin,)), having(set(), None)).verdicts
    assert put.verdict == replace(pin, is_made=False, is_removed=True)
    (drop,) = plan_of(removing(pins=(put.verdict,)), having(set(), None)).verdicts
    assert isinstance(drop, DeleteProject)


def test_anonymous_volumes_are_removed_with_their_project() -> None:
    """Not those of another project, nor one that the file declares as external since."""
    key = "db.1.x7k2mq@/data"
    keys = {"own": ("shop", key), "foreign": ("blog", key), "ext": ("shop", key)}
    observed = having(set(keys), set())
    first = replace(observed.nodes[node_id(1)], volume_keys=keys)
    observed = ObservedState({**observed.nodes, node_id(1): first})
    assert plan_of(removing(), observed).volume_removals == (
        VolumeRemoval(node_id(1), "shop", ("own",)),
    )
    assert plan_of(removing(with_volumes=False), observed).volume_removals == ()
    snapshot = removing()
    keeping = replace(snapshot.projects["shop"], kept_volume_owners=("db",))
    assert plan_of(replace(snapshot, projects={"shop": keeping}), observed).volume_removals == ()


def test_a_volume_that_is_no_longer_declared_keeps_its_pin() -> None:
    """Its data stays, so a service that mounts it again must not start empty on another node."""
    snapshot = removing(pins=(replace(PIN, volume="shop_old", is_made=True),))
    plan = plan_of(snapshot, having({"shop_old"}, set()))
    assert [type(verdict) for verdict in plan.verdicts] == [DeleteProject]


@pytest.mark.parametrize("is_from_compose", [False, True])
@pytest.mark.parametrize("has_moved", [False, True])
def test_an_adopted_volume_is_removed_only_if_compose_created_it(
    is_from_compose, has_moved
) -> None:
    """Compose keeps one that a user has created. Any copy that dray makes has Compose's label."""
    pin = replace(PIN, is_adopted=True)
    if has_moved:
        pin = replace(pin, generation=2, is_from_compose=is_from_compose)
    nodes, adopted = dict(having({"shop_data"}, set()).nodes), has_moved or is_from_compose
    nodes[node_id(1)] = replace(nodes[node_id(1)], adopted_volumes={"shop_data": adopted})
    plan = plan_of(removing(pins=(pin,)), ObservedState(nodes))
    assert bool(plan.volume_removals) == is_from_compose
