"""Keeps a deployment from replacing a project, or leaving data behind, by mistake."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.deploy.source import (
    describe_source_change,
    drops_settings,
    inherit_files,
    inherit_remotes,
    is_from_elsewhere,
)
from dray.errors import DrayError, FailedPrecondition
from dray.model import MountKind, PlacementConstraint, ProjectSource, ProjectSpec, ServiceSpec
from dray.scheduler.access.core.permissions import may_see
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.core.notice_log import NoticeLog
from dray.scheduler.features.projects.pipeline.core.scope import Scope
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ClientStep, DeployNeed, EarlierFiles, InspectDataResponse, Submission

_NODE_IDENTITY_KEYS: Final = frozenset({"node.hostname", "node.name", "node.id"})


def refuse_second_project(snapshot: Snapshot, name: str, other: str, caller: str) -> None:
    """Refuse a new project that is named after a link, if one has the name of the link's target.

    Raises:
        FailedPrecondition: The new project would start with empty volumes beside that one.
    """
    user = snapshot.users.get(parse_user_name(caller))
    is_visible = other in snapshot.projects and (user is None or may_see(user, other))
    if is_visible and name not in snapshot.projects:
        raise FailedPrecondition(
            f"nothing was changed: the link {name} leads to the directory of project {other}",
            hint=f"add `name: {other}` to the file, or `-p {name}` for a second project",
        )


def check_source(
    snapshot: Snapshot,
    project: ProjectSpec,
    submission: Submission,
    scope: Scope,
    notices: NoticeLog,
) -> ProjectSource | DeployNeed | None:
    """Return the source to store, unless the client has to find out whether it is meant.

    Raises:
        FailedPrecondition: Nobody can be asked, and the directory may have that name by chance.
    """
    name, new, record = project.name, submission.source, snapshot.projects.get(project.name)
    old = record.source if record and not record.is_removing else None
    if new is None or old is None:
        return new
    if change := describe_source_change(name, old, new):
        earlier = submission.earlier
        if earlier is None or describe_source_change(name, old, earlier.source):
            if ClientStep.READ_EARLIER_FILES in submission.steps:
                return DeployNeed(ClientStep.READ_EARLIER_FILES, old)
            earlier = EarlierFiles(old)
        notices.warn(change)
        replaced = services_of(snapshot, name).keys() & {spec.name for spec in project.services}
        if not (is_from_elsewhere(earlier, new) or drops_settings(earlier, new, replaced)):
            new = inherit_files(earlier, new, {spec.name for spec in scope.others})
        elif submission.accepts_other_source or earlier.is_confirmed:
            pass
        elif ClientStep.CONFIRM in submission.steps:
            return DeployNeed(ClientStep.CONFIRM)
        elif submission.files.directory_name:
            raise FailedPrecondition(
                f"nothing was changed: only the directory says that these files are project {name}",
                hint=f"to replace it, add `-p {name}`, or `name: {name}` to the file",
            )
    return inherit_remotes(old, new)


async def check_compose_volumes(
    calls: SchedulerCalls, snapshot: Snapshot, project: ProjectSpec, submission: Submission
) -> DeployNeed | None:
    """Refuse a new project whose services might start without data on the client's computer.

    The cluster adopts the volumes that `docker compose` has left on its nodes. This covers a host
    that is no node. Single-node clusters, a node's login and services that are pinned to a node
    are exempt.

    Raises:
        FailedPrecondition: The message names the volumes, the services and the fix.
    """
    user = snapshot.users.get(parse_user_name(calls.header.caller))
    if project.name in snapshot.projects or len(snapshot.nodes) < 2 or (user and user.node_id):
        return None
    is_unlisted, left = ClientStep.LIST_VOLUMES in submission.steps, set(submission.compose_volumes)
    names = {v.key: v.name for v in project.volumes if is_unlisted or v.name in left}
    unpinned = [spec.name for spec in project.services if _may_start_without_volume(spec, names)]
    if not unpinned:
        return None
    if is_unlisted:
        return DeployNeed(ClientStep.LIST_VOLUMES)
    request = cluster_pb2.InspectDataRequest(nodes=[node.name for node in snapshot.nodes.values()])
    request.query.names.extend(names.values())
    with contextlib.suppress(DrayError):  # unconfirmed data counts as absent
        inventories = (await calls.call(request, InspectDataResponse)).inventories
        if {entry.name for found in inventories for entry in found.entries} >= {*names.values()}:
            return None
    raise FailedPrecondition(
        f"Docker on this host has {', '.join(sorted(names.values()))} from `docker compose`, and "
        f"dray may run {', '.join(unpinned)} on another node, with an empty volume; nothing was "
        "changed",
        hint="to keep using the data, run the service on this node with "
        "`deploy.placement.constraints: [node.hostname == NAME]`; `dray node ls` shows the NAME",
    )


def _may_start_without_volume(service: ServiceSpec, volumes: Collection[str]) -> bool:
    """Return whether a service has one of the volumes, and no node that it must run on."""
    mounts = service.task.container.mounts
    has_any = any(mount.kind is MountKind.VOLUME and mount.source in volumes for mount in mounts)
    return has_any and not any(map(_is_single_node_constraint, service.placement.constraints))


def _is_single_node_constraint(constraint: PlacementConstraint) -> bool:
    """Return whether a constraint is about one node."""
    is_address = constraint.key == "node.ip" and "/" not in constraint.value
    return is_address or constraint.key in _NODE_IDENTITY_KEYS
