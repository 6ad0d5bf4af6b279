"""Starts canary updates and advances them step by step."""

from __future__ import annotations

from dray.model import Canary, IngressRoute, ServiceExtensions, ServiceRevision, UpdatePolicy
from dray.scheduler.store.core.records import Promotion, RolloutVerdict
from tests.contract.reconcile.world import World
from tests.support.builders import PROJECT, a_key, a_record, a_service

OLD, NEW = ServiceRevision(1), ServiceRevision(2)
STEPS = Canary((5, 25, 50), 300.0)
BLUE_GREEN = Canary()


def an_update(canary: Canary, replicas: int = 4, nodes: int = 3) -> World:
    """Return a settled service that was just changed to revision 2."""
    dray = ServiceExtensions(canary=canary, ingress=(IngressRoute("a.example.com", 80),))
    update = UpdatePolicy(monitor_s=0.0)
    spec = a_service(replicas=replicas, image="web:1", dray=dray, update=update)
    world = World.of(a_record(spec), nodes=nodes)
    world.settle()
    world.revisions[a_key(), OLD] = a_record(spec)
    changed = a_service(replicas=replicas, image="web:2", dray=dray, update=update)
    world.services[a_key()] = a_record(changed, revision=2)
    return world


def running(world: World) -> dict[int, list[int]]:
    """Return the revisions of the live tasks of each slot."""
    found: dict[int, list[int]] = {}
    for task in world.all_tasks():
        if not task.stop:
            found.setdefault(task.slot.slot, []).append(task.service_revision)
    return {slot: sorted(each) for slot, each in sorted(found.items())}


def verdict(world: World) -> RolloutVerdict:
    """Return the state of the update."""
    (found,) = [each for each in world.stored.values() if isinstance(each, RolloutVerdict)]
    return found


def step(world: World) -> tuple[int, int]:
    """Return the step and the share."""
    canary = verdict(world).canary
    assert canary is not None
    return canary.step, canary.percent


def promote(world: World, at: int) -> None:
    """Say that the update is to leave a step."""
    world.promotions[PROJECT] = (Promotion("web", NEW, at),)
