"""Refuses an update that would stop a task on a node whose disk is too full for the new image."""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import TYPE_CHECKING

from dray.errors import NotFound, ResourceExhausted
from dray.model import GLOBAL_KINDS, UpdateOrder
from dray.views import SlotState

if TYPE_CHECKING:
    from dray.deploy.images.calls import ImageCalls
    from dray.model import ProjectSpec, ServiceSpec

__all__ = ["refuse_stops_on_full_nodes"]


async def refuse_stops_on_full_nodes(
    client: ImageCalls, project: ProjectSpec, full_nodes: Mapping[str, Set[str]]
) -> None:
    """Check that no stop-first update has a healthy task on a node that cannot store its image.

    Args:
        client: The cluster.
        project: What is about to be applied.
        full_nodes: Names of the nodes that have refused an image as too large, by its reference.

    Raises:
        ResourceExhausted: One has: that task would stop, and its successor could not start.
    """
    if not any(full_nodes.values()):
        return
    try:
        deployed = (await client.get_project(project.name, with_environment=False)).spec
    except NotFound:
        return
    before = {spec.name: spec for spec in deployed.services} if deployed else {}
    for spec in project.services:
        nodes = full_nodes.get(spec.pinned_image.reference)
        if not nodes or spec.name not in before or not _stops_in_place(before[spec.name], spec):
            continue
        is_new = spec.pinned_image.reference != before[spec.name].pinned_image.reference
        for task in (await client.list_tasks(project.name, [spec.name])).tasks:
            # After a rollback the stored spec has the new image, and the tasks do not.
            is_outdated = is_new or task.image != spec.task.container.image.reference
            if is_outdated and task.state is SlotState.RUNNING and task.node_name in nodes:
                raise ResourceExhausted(
                    f"the disk of {task.node_name} is too full for the new image of {spec.name}, "
                    "whose container there would stop first; nothing was changed",
                    hint=f"free space there, or run `dray node drain {task.node_name}`",
                    context={"field": f"services.{spec.name}.image"},
                )


def _stops_in_place(before: ServiceSpec, after: ServiceSpec) -> bool:
    """Return whether an update stops tasks first, and starts their successors on the same nodes."""
    return (
        after.update.order is UpdateOrder.STOP_FIRST
        and (after.mode.replicas > 0 or after.mode.kind in GLOBAL_KINDS)
        and after.placement == before.placement
    )
