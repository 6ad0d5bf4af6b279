"""Fetches the spec that a project runs, for `dray config --deployed`."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.cluster.confidential import hide_confidential
from dray.model import ProjectSpec
from dray.views import RolloutState

if TYPE_CHECKING:
    from dray.client import Client


_ROLLBACK_STATES: Final = (RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK)


async def fetch_deployed_spec(
    client: Client, project: str, *, with_values: bool = False
) -> tuple[ProjectSpec, list[str]]:
    """Return a project's spec, and a note for each service whose last update did not complete.

    After an automatic rollback the stored spec is the failed revision, so the revision that the
    tasks returned to takes its place.
    """
    client.with_values = with_values
    spec = (await client.get_project(project)).spec
    assert spec is not None
    services = {service.name: service for service in spec.services}
    notes = []
    for service in (await client.list_services(project)).services:
        name, rollout = service.record.spec.name, service.rollout
        if name not in services or rollout is None or rollout.state is RolloutState.COMPLETED:
            continue
        old, new = rollout.from_revision, rollout.to_revision
        if new != service.record.revision:
            continue
        if rollout.state in _ROLLBACK_STATES:
            previous = (await client.get_service(project, name, old)).service
            assert previous is not None
            replicas = services[name].scale
            is_same_mode = previous.record.spec.mode.kind is services[name].mode.kind
            restored = previous.record.spec
            services[name] = restored.scaled(replicas) if is_same_mode else restored
            state = f"is shown at revision {old}: the update to revision {new} failed"
        else:
            progress = "paused" if rollout.state is RolloutState.PAUSED else "in progress"
            state = (
                f"is shown at revision {new}, but that update is {progress}: "
                f"{rollout.updated} of {rollout.total} tasks are updated"
            )
        notes.append(f"{name} {state} (see `dray diff {project}/{name} {old} {new}`)")
    spec = replace(spec, services=tuple(services.values()))
    # A scheduler of the previous release hides nothing.
    return spec if with_values else await asyncio.to_thread(hide_confidential, spec), notes
