"""Services that share volumes run on one node, or wait for one."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest
from hypothesis import event, given
from hypothesis import strategies as st

from dray.model import Mount, MountKind, ServiceExtensions, ServiceSpec
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_placement_node, a_record, a_service, reserving

OWN = "{{.Task.Slot}}"
VOLUMES = ("v", "w", "x", "y", f"v-{OWN}", f"w-{OWN}")
Unit = tuple[str, int]


@st.composite
def services(draw: st.DrawFn, name: str) -> ServiceSpec:
    """Return a service with some volumes, each of its tasks taking one CPU."""
    volumes = draw(st.lists(st.sampled_from(VOLUMES), max_size=3, unique=True))
    spec = a_service(
        name,
        replicas=draw(st.integers(1, 3)),
        reservations=reserving(cpus=1),
        dray=ServiceExtensions(priority=draw(st.integers(0, 1))),
    )
    mounts = tuple(Mount(MountKind.VOLUME, each, f"/{n}") for n, each in enumerate(volumes))
    container = replace(spec.task.container, mounts=mounts, placeholders=True)
    return replace(spec, task=replace(spec.task, container=container))


projects = st.lists(st.sampled_from("abcde"), min_size=1, unique=True).flatmap(
    lambda names: st.tuples(*map(services, names))
)


def together(specs: Iterable[ServiceSpec]) -> list[set[Unit]]:
    """Return the tasks that must share a node, by service and slot: each set by flooding."""
    volumes = {
        (spec.name, slot): {
            mount.source.replace(OWN, str(slot)) for mount in spec.task.container.mounts
        }
        for spec in specs
        for slot in range(1, spec.mode.replicas + 1)
    }
    left, found = set(volumes), []
    while left:
        group = {left.pop()}
        while True:
            theirs = {volume for unit in group for volume in volumes[unit]}
            more = {unit for unit in left if volumes[unit] & theirs}
            if not more:
                break
            group |= more
            left -= more
        found.append(group)
    return found


def nodes_of(world: World, group: set[Unit]) -> list[int]:
    """Return the nodes of these tasks."""
    return [
        number
        for number, tasks in world.tasks.items()
        for task in tasks
        if (task.slot.service, task.slot.slot) in group
    ]


def a_world(specs: Iterable[ServiceSpec], cpus: list[int]) -> World:
    """Return a world that runs nothing yet."""
    world = World.of(*map(a_record, specs), nodes=len(cpus))
    world.capacities = {
        number: a_placement_node(number, cpus=size) for number, size in enumerate(cpus, 1)
    }
    return world


@pytest.mark.slow
@given(specs=projects, cuts=st.lists(st.integers(0, 6), max_size=3), data=st.data())
def test_with_enough_capacity_each_colocation_group_runs_on_one_node(
    specs: tuple[ServiceSpec, ...], cuts: list[int], data: st.DataObject
) -> None:
    """Over commits cut short, and services that are added one after another."""
    world = a_world(specs, [15, 15, 15])
    whole = dict(world.services)
    first = data.draw(st.sampled_from(specs))
    if data.draw(st.booleans()):
        world.services = {a_key(first.name): whole[a_key(first.name)]}
    for cut in cuts:
        world.carry_out(world.plan(), cut)
    world.settle()
    world.services = whole
    unplaced = world.settle()
    for group in together(specs):
        homes = nodes_of(world, group)
        if first.name in {name for name, _ in group} and len(set(homes)) > 1:
            event("slots with data of their own came before what needs them all")
            continue
        assert len(set(homes)) == 1, (group, homes)
        assert len(homes) == len(group)
    assert not unplaced or len(specs) > 1


@pytest.mark.slow
@given(specs=projects, cpus=st.lists(st.integers(0, 9), min_size=1, max_size=4))
def test_a_group_is_never_split_for_lack_of_capacity(
    specs: tuple[ServiceSpec, ...], cpus: list[int]
) -> None:
    """As long as one node could take a task of each service, no group is on two."""
    world = a_world(specs, cpus)
    world.settle()
    for group in together(specs):
        homes = nodes_of(world, group)
        if len({name for name, _ in group}) <= max(cpus):
            event(f"of {min(len(group), 4)} run {min(len(homes), 4)}")
            assert len(set(homes)) <= 1, (group, homes)
