"""Drafts the removal of a project with the volumes of its selected services."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.volume_selection import list_unselected_volumes
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.projects import remove_project
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.state.core.lookup import find_project, services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ServiceSelection, TearDownProjectResponse


def tear_down_project(
    snapshot: Snapshot,
    nodes: NodeObservations,
    project: str,
    selection: ServiceSelection,
    call: WriteContext,
    *,
    tasks: int,
) -> Draft:
    """Return the removal; `tasks` is the project's number of tasks, for the response.

    Raises:
        DrayError: The project does not exist, or has another revision.
    """
    services = tuple(record.spec for record in services_of(snapshot, project).values())
    spec = replace(find_project(snapshot, check_project_name(project)).spec, services=services)
    labels = (label for node in nodes.values() for label in node.volume_keys.values())
    stored = {key for owner, key in labels if owner == project}
    # A report may lack a new volume, so reports only shorten the list that the user is shown.
    kept = list_unselected_volumes(spec, selection, stored, is_complete=False)
    is_complete = all(n in nodes and nodes[n].has_reported_all_volumes for n in snapshot.nodes)
    shown = list_unselected_volumes(spec, selection, stored, is_complete=is_complete)
    draft = remove_project(
        snapshot, project, call, remove_volumes=True, keep_volumes=frozenset(kept)
    )
    reply = TearDownProjectResponse(
        tasks=tasks, volumes=draft.reply.volumes, unselected_volumes=shown
    )
    return replace(draft, reply=reply)
