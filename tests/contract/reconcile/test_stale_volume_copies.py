"""No service resumes on an older copy of its data, and no data is given up needlessly."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from dray.cluster.replication import WriteLease
from dray.errors import FailedPrecondition
from dray.model import (
    EventLevel,
    Mount,
    MountKind,
    NodeCondition,
    Placement,
    ServiceExtensions,
    ServiceSpec,
    VolumeLoss,
)
from dray.names import RequestId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.projects.core.volume_notes import list_volume_problems
from dray.scheduler.features.volumes.core.recovery import recover_volume
from dray.scheduler.planning.reconcile import StopTask, reconcile
from dray.scheduler.planning.reconcile.data.copies import (
    pin_after_copy_removed,
    with_copy_generation,
)
from dray.scheduler.planning.reconcile.data.volumes import VOLUME_LOSS_GRACE_S
from dray.scheduler.planning.round.service_events import volume_events
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import NodeVerdict, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeReplication
from dray.views import StoredVolume
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record, a_service, node_id

DOWN, READY = NodeCondition.DOWN, NodeCondition.READY
DATA = VolumeKey("shop", "shop_data")


def service(name="db", *sources, loss=VolumeLoss.ACCEPT, replicas=1, image="db:1") -> ServiceSpec:
    """Return a service that mounts volumes, or paths."""
    spec = a_service(name, replicas=replicas, image=image, dray=ServiceExtensions(volume_loss=loss))
    mounts = tuple(
        Mount(
            MountKind.BIND if source[0] == "/" else MountKind.VOLUME, source=source, target=f"/{n}"
        )
        for n, source in enumerate(sources or ("data",))
    )
    container = replace(spec.task.container, mounts=mounts, placeholders=True)
    return replace(spec, task=replace(spec.task, container=container))


def running(*specs: ServiceSpec, nodes: int = 3) -> World:
    """Return a world in which these services run."""
    world = World.of(*map(a_record, specs), nodes=nodes)
    settle(world)
    return world


def settle(world: World) -> None:
    """Settle, with nodes that create and report the volumes pinned to them."""
    world.settle()
    for pin in world.snapshot().volume_pins.values():
        number = next(n for n in world.capacities if node_id(n) == pin.node_id)
        if pin.volume[0] != "/" and not pin.is_removed and world.conditions[number] is READY:
            world.volumes[number] = {*(world.volumes.get(number) or ()), pin.volume}
    world.settle()


def nodes_of(world: World, name: str = "db") -> set[int]:
    """Return the nodes that are up and run a service."""
    return {
        number
        for number, tasks in world.tasks.items()
        if world.conditions[number] is READY and number not in world.removed
        if any(task.slot.service == name and not task.stop for task in tasks)
    }


def lose(world: World, name: str = "db") -> int:
    """Let the first node of a service go down, and return it."""
    number = min(nodes_of(world, name))
    world.conditions[number] = DOWN
    settle(world)
    return number


def failed_over(spec: ServiceSpec, nodes: int = 2) -> tuple[World, int]:
    """Return a world whose service has left a node, and that node, which is back."""
    world = running(spec, nodes=nodes)
    old = lose(world)
    world.conditions[old] = READY
    settle(world)
    assert len(nodes_of(world) - {old}) == 1
    return world, old


def recover(world: World, volume: str = "data", node: str = "") -> None:
    """Do what `dray volume failover` does."""
    call = WriteContext(RequestId("a" * 26), world.now_unix_s)
    draft = recover_volume(world.snapshot(), world.observed().nodes, "shop", volume, node, call)
    for key, pin in draft.snapshot_after.volume_pins.items():
        world.stored[volume_key(key.project, key.volume)] = pin


def update(world: World, spec: ServiceSpec) -> None:
    """Give a service its next revision."""
    key = a_key(spec.name)
    old = world.revisions[key, world.services[key].revision] = world.services[key]
    world.services[key] = a_record(spec, revision=old.revision + 1)
    settle(world)


@pytest.mark.parametrize("source", ["data", "/srv/db", "data{{.Task.Slot}}"])
def test_a_second_failover_does_not_resume_on_the_old_copy(source: str) -> None:
    """The service waits, says what to do, and goes on with its data when the node returns."""
    world, old = failed_over(service("db", source))
    new = lose(world)
    assert nodes_of(world) == set()
    (note,) = world.plan().notes
    assert f"--from n{old}" in note.message
    world.conditions[new] = READY
    settle(world)
    assert nodes_of(world) == {new}
    (pin,) = world.snapshot().volume_pins.values()
    assert (pin.generation, [copy.node_id for copy in pin.stale_copies]) == (2, [node_id(old)])


def test_explain_names_the_copy_that_was_given_up_until_its_advice_is_followed() -> None:
    """The service runs, so nothing else shows that it has started empty."""
    world = running(service(loss=VolumeLoss.WAIT), nodes=2)
    old = lose(world)
    recover(world)
    settle(world)
    world.conditions[old] = READY
    settle(world)
    [line] = list_volume_problems(world.snapshot(), a_key("db"))
    assert "started empty" in line
    assert f"--from n{old}`" in line
    update(world, service(loss=VolumeLoss.WAIT, replicas=0))
    settle(world)
    recover(world, node=f"n{old}")
    update(world, service(loss=VolumeLoss.WAIT))
    settle(world)
    assert (nodes_of(world), list_volume_problems(world.snapshot(), a_key("db"))) == ({old}, [])


def test_a_second_failover_starts_empty_on_a_third_node_with_a_warning() -> None:
    """Both earlier copies are listed as stale."""
    world, old = failed_over(service(), nodes=3)
    before = world.snapshot()
    second = lose(world)
    (third,) = nodes_of(world)
    assert third not in (old, second)
    listed = StoredVolume("shop_data", project="shop")
    copies = [
        with_copy_generation(world.snapshot(), node_id(n), listed) for n in (old, second, third)
    ]
    assert [(c.generation, c.is_stale) for c in copies] == [(1, True), (2, True), (3, False)]
    pin = replace(world.snapshot().volume_pins[DATA], is_made=False)  # as it was first stored
    (event,) = volume_events(before, replace(world.snapshot(), volume_pins={DATA: pin}))
    assert event.level is EventLevel.WARNING
    assert f"starts empty on n{third}" in event.message


def _drain(world: World) -> None:
    world.drained |= nodes_of(world)
    settle(world)


def _stop_and_start(world: World) -> None:
    update(world, service(replicas=0))
    update(world, service())


def _down_and_up(world: World) -> None:
    record = world.services.pop(a_key("db"))
    settle(world)
    world.services[a_key("db")] = record
    settle(world)


@pytest.mark.parametrize("operation", [_drain, _stop_and_start, _down_and_up])
def test_drain_stop_start_and_down_up_keep_the_service_on_the_current_copy(
    operation: Callable[[World], None],
) -> None:
    """The node with the old copy is empty and would be chosen otherwise."""
    world, _ = failed_over(service())
    current = nodes_of(world)
    operation(world)
    assert nodes_of(world) == current


def test_failover_skips_a_node_until_it_reports_having_no_old_copy() -> None:
    """It has a new id and name, so only its report shows the copy."""
    world = running(service(), nodes=2)
    (home,) = nodes_of(world)
    other = 3 - home
    world.conditions[home] = DOWN
    for reported in (None, {"shop_data"}):
        world.volumes[other] = reported
        world.settle()
        assert nodes_of(world) == set()
    world.volumes[other] = set()  # a user has removed it
    world.settle()
    assert nodes_of(world) == {other}


def test_a_down_node_is_awaited_for_the_volume_loss_grace() -> None:
    """Even with `accept` the node is waited for a while."""
    world = running(service())
    (home,) = nodes_of(world)
    observed = world.observed()
    down = replace(
        observed.nodes[node_id(home)], condition=DOWN, condition_since_unix_s=world.now_unix_s
    )
    observed = replace(observed, nodes={**observed.nodes, node_id(home): down})
    early = reconcile(world.snapshot(), observed, world.now_unix_s + 20, world.ids)
    assert early.actions == ()
    assert all(isinstance(change.verdict, NodeVerdict) for change in early.verdicts)
    assert early.wake_at_unix_s == world.now_unix_s + VOLUME_LOSS_GRACE_S
    assert reconcile(world.snapshot(), observed, early.wake_at_unix_s, world.ids).actions


@pytest.mark.parametrize(
    ("nodes", "has_lease", "is_removed", "starts_empty"),
    [
        (2, False, False, False),
        (3, False, False, False),
        (3, True, True, False),
        (3, True, False, True),
    ],
    ids=["two nodes", "a third joined too late", "removed", "the failover has failed"],
)
def test_a_volume_starts_empty_only_after_its_replica_had_a_chance(
    nodes, has_lease, is_removed, starts_empty
):
    """Nothing fails over without a lease."""
    world = running(service(), nodes=nodes)
    (home,) = nodes_of(world)
    snapshot, observed = world.snapshot(), world.observed()
    holders = (node_id(home % nodes + 1),)
    leases = (WriteLease(bytes(32), holders, is_acquired=True),) if has_lease else ()
    state = VolumeReplication(is_pooled=True, holders=holders, leases=leases)
    if is_removed:
        others = {key: node for key, node in snapshot.nodes.items() if key != node_id(home)}
        snapshot = replace(snapshot, nodes=others)
    pins = {DATA: replace(snapshot.volume_pins[DATA], replication=state)}
    down = replace(
        observed.nodes[node_id(home)], condition=DOWN, condition_since_unix_s=world.now_unix_s
    )
    observed = replace(observed, nodes={**observed.nodes, node_id(home): down})
    later_s = world.now_unix_s + 3 * VOLUME_LOSS_GRACE_S
    plan = reconcile(replace(snapshot, volume_pins=pins), observed, later_s, world.ids)
    assert any(action.pinned_to != node_id(home) for action in plan.actions) == starts_empty


def test_a_stopped_service_keeps_its_volume_through_a_node_outage() -> None:
    """Nothing is lost until a task starts elsewhere."""
    world = running(service())
    (home,) = nodes_of(world)
    update(world, service(replicas=0))
    for condition in (DOWN, READY):
        world.conditions[home] = condition
        settle(world)
    update(world, service())
    assert nodes_of(world) == {home}
    assert world.snapshot().volume_pins[DATA].generation == 1


def test_shared_volumes_do_not_fail_over_while_one_service_refuses_data_loss() -> None:
    """All that share volumes wait, until the volumes are recovered; then they stay together."""
    strict = service("db", "data", "logs", loss=VolumeLoss.WAIT)
    world = running(service("backup"), strict, service("shipper", "logs"))
    home = lose(world)
    assert [nodes_of(world, name) for name in ("backup", "db", "shipper")] == [set()] * 3
    recover(world, "data")
    recover(world, "logs")
    settle(world)
    assert nodes_of(world, "backup") == nodes_of(world) == nodes_of(world, "shipper") != set()
    assert home not in nodes_of(world)


def test_only_per_slot_volumes_on_the_lost_node_get_a_new_generation() -> None:
    """The other replica keeps its data."""
    world = running(service("db", "data{{.Task.Slot}}", replicas=2))
    before = world.snapshot().volume_pins
    lost = lose(world)
    for key, pin in world.snapshot().volume_pins.items():
        assert pin.generation == (2 if before[key].node_id == node_id(lost) else 1)


def test_a_replica_does_not_start_on_the_stale_directory_of_another() -> None:
    """Replicas that are kept apart use the same path on their nodes."""
    apart = Placement(replicas_per_node_max=1)
    world = running(replace(service("db", "/srv/db", replicas=2), placement=apart))
    first, second = sorted(nodes_of(world))
    lose(world)
    world.conditions |= {first: READY, second: DOWN}
    settle(world)
    assert first not in nodes_of(world)


def test_after_a_manual_recovery_the_service_waits_again_at_the_next_node_loss() -> None:
    """The next loss is waited for again."""
    world = running(service(loss=VolumeLoss.WAIT))
    with pytest.raises(FailedPrecondition, match="is not lost"):
        recover(world)
    lose(world)
    assert nodes_of(world) == set()
    recover(world)
    settle(world)
    assert len(nodes_of(world)) == 1
    lose(world)
    assert nodes_of(world) == set()


def test_a_copy_that_was_given_up_is_kept_if_its_node_returns_first() -> None:
    """No other node has taken over, so it is still the newest."""
    world = running(service(loss=VolumeLoss.WAIT), nodes=1)
    lose(world)
    recover(world)
    world.conditions[1] = READY
    settle(world)
    pin = world.snapshot().volume_pins[DATA]
    assert (nodes_of(world), pin.generation, pin.is_given_up) == ({1}, 1, False)


def test_recovering_from_a_stale_copy_makes_it_current_and_the_other_stale() -> None:
    """Not under a running service; the copy that was current is stale afterwards."""
    world, old = failed_over(service())
    with pytest.raises(FailedPrecondition, match="uses the volume"):
        recover(world, node=f"n{old}")
    new = lose(world)
    recover(world, node=f"n{old}")
    settle(world)
    world.conditions[new] = READY
    settle(world)
    assert nodes_of(world) == {old}
    pin = world.snapshot().volume_pins[DATA]
    assert (pin.generation, [copy.node_id for copy in pin.stale_copies]) == (3, [node_id(new)])


def test_a_task_on_a_stale_copy_stops_even_without_a_successor() -> None:
    """Its node returns after the other copy was chosen, and that one's node is down now."""
    world, old = failed_over(service(loss=VolumeLoss.ACCEPT))
    new = lose(world)
    recover(world, node=f"n{old}")
    world.conditions |= {old: DOWN, new: READY}
    plan = reconcile(world.snapshot(), world.observed(), world.now_unix_s, world.ids)
    (stop,) = plan.actions
    assert isinstance(stop, StopTask)
    assert stop.node_id == node_id(new)


def test_removing_the_current_copy_does_not_promote_a_stale_one() -> None:
    """The service starts empty where the removed one was."""
    world, _ = failed_over(service())
    (new,) = nodes_of(world)
    update(world, service(replicas=0))
    snapshot = world.snapshot()
    pin = pin_after_copy_removed(
        snapshot, world.observed().nodes, snapshot.volume_pins[DATA], node_id(new)
    )
    assert isinstance(pin, VolumePin)
    world.stored[volume_key("shop", "shop_data")], world.volumes[new] = pin, set()
    update(world, service())
    assert nodes_of(world) == {new}
    assert world.snapshot().volume_pins[DATA].generation == 3


def test_the_newest_revisions_volume_loss_policy_applies_to_older_tasks() -> None:
    """The newest revision decides, also while tasks run an older one."""
    world = running(service())
    key = a_key("db")
    world.revisions[key, world.services[key].revision] = world.services[key]
    world.services[key] = a_record(service(loss=VolumeLoss.WAIT, image="db:2"), revision=2)
    lose(world)
    assert nodes_of(world) == set()
