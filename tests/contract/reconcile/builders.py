"""Builds and changes the services of the in-memory cluster."""

from __future__ import annotations

from dataclasses import replace

from dray.model import AttemptReport, AttemptState, Health, Mount, MountKind, ServiceSpec
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record, a_service
from tests.support.compose_configs import project_of


def report(world, task, state=AttemptState.RUNNING, health=Health.NONE):
    """Let a task be reported in a state."""
    world.attempts[task.task_id] = AttemptReport(task.task_id, 1, state, health)


def change_service(world, spec):
    """Store a service as the next revision."""
    last = world.services[a_key()]
    world.revisions[a_key(), last.revision] = last
    world.services[a_key()] = a_record(spec, revision=last.revision + 1)


def with_mount(kind: MountKind, source: str, **changes: object) -> ServiceSpec:
    """Return a service with one mount."""
    spec = a_service(**changes)  # type: ignore[arg-type]
    container = replace(spec.task.container, mounts=(Mount(kind, source, "/data"),))
    container = replace(container, placeholders="{{" in source)
    return replace(spec, task=replace(spec.task, container=container))


def compose_world(**services: dict[str, object]) -> World:
    """Return a world that is asked for the services of a Compose file."""
    config = {name: {"image": "app", **keys} for name, keys in services.items()}
    result = project_of({"name": "shop", "services": config})
    assert (result.deploy_errors, result.unsupported_keys) == ((), ())
    return World.of(*(a_record(spec) for spec in result.project.services))


def with_new_image(spec: ServiceSpec, replicas: int = 1) -> ServiceSpec:
    """Return a service with another image."""
    container = spec.task.container
    container = replace(container, image=replace(container.image, reference="app:2"))
    task = replace(spec.task, container=container)
    return replace(spec, task=task, mode=replace(spec.mode, replicas=replicas))
