"""Drafts the writes that promote a release, or undo a project's last apply.

An undo is one partial apply of what the last one replaced. Services, configs, networks and volume
definitions go back; services that it created are removed.
Secrets keep their values, because the old ones may be revoked, and volumes keep their data.
Backup policies go back too, but one that it added stays, and `keep` is never lowered.
Volumes keep their `copies` and `every`.
"""

from __future__ import annotations

import dataclasses
from dataclasses import replace

from dray.cluster.revisions import build_rollback_spec, may_have_served_traffic
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import (
    GLOBAL_KINDS,
    ContentKind,
    ProjectSource,
    RevisionOutcome,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    VolumeLoss,
)
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.commands.core.projects import ApplyRequest, apply_project
from dray.scheduler.commands.core.rules.replication import with_current_replication
from dray.scheduler.commands.core.rules.revision_files import declare_missing_files
from dray.scheduler.commands.core.transaction import ServiceEdit, project_draft
from dray.scheduler.state.core.closed_routes import check_revert_keeps_routes
from dray.scheduler.state.core.lookup import (
    find_project,
    find_service,
    refuse_if_unreadable,
    revisions_of,
)
from dray.scheduler.state.core.revision_files import list_mounted_files
from dray.scheduler.store.core.records import Promotion, ServiceUndo
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    ChangeKind,
    PromoteServiceResponse,
    RevertProjectResponse,
    RolloutState,
    ServiceChange,
)


def revert_project(snapshot: Snapshot, project: str, call: WriteContext) -> Draft:
    """Undo the last apply of a project, completely or not at all.

    Raises:
        DrayError: There is nothing to undo, or the earlier release can no longer run.
    """
    record = find_project(snapshot, check_project_name(project))
    undo = record.undo
    if undo is None or _created_all_services(snapshot, project, undo.services):
        raise FailedPrecondition(
            f"project {project} has no earlier release on record",
            hint=f"`dray revert {project}/SERVICE` reverts one service",
        )
    entries = [entry for entry in undo.services if entry.service_revision]
    targets = {entry.service: _revert_target(snapshot, project, entry) for entry in entries}
    specs = tuple(_reverted_spec(snapshot, entry, targets[entry.service]) for entry in entries)
    created = (entry.service for entry in undo.services if not entry.service_revision)
    volumes = with_current_replication(undo.parts.volumes, record.spec.volumes)
    files = [ref for target in targets.values() for ref in list_mounted_files(snapshot, target)]
    parts = replace(undo.parts, services=specs, volumes=volumes)
    parts, restored = declare_missing_files(snapshot, parts, files)
    wanted = ApplyRequest(
        parts,
        (*undo.contents, *restored),
        is_partial=True,
        removed_paths=frozenset(f"services.{name}" for name in created),
        reverted_from={name: target.revision for name, target in targets.items()},
        # An empty source says "unknown": that of the undone apply must not stay.
        source=undo.source or (ProjectSource() if record.source else None),
    )

    private_files = {ref.key for ref in files if ref.kind is ContentKind.SECRET}

    def reply(revision: int, changes: tuple[ServiceChange, ...]) -> RevertProjectResponse:
        if all(change.kind in (ChangeKind.UNCHANGED, ChangeKind.KEPT) for change in changes):
            raise FailedPrecondition(
                f"undoing the last `dray up` of {project} would change nothing",
                hint=f"secrets are never reverted; `dray revert {project}/SERVICE` goes back "
                "further",
            )
        return RevertProjectResponse(
            revision=revision,
            services=tuple(change for change in changes if change.kind is not ChangeKind.KEPT),
            kept_secrets=tuple(s.key for s in record.spec.secrets if s.key not in private_files),
        )

    try:
        draft = apply_project(snapshot, wanted, call, reply)
    except InvalidRequest as error:
        raise FailedPrecondition(
            f"the earlier release of {project} can no longer run: {error.message}",
            hint="nothing was changed; deploy its file with `dray up`",
        ) from error
    check_revert_keeps_routes(snapshot, draft.snapshot_after, project)
    return draft


def _created_all_services(
    snapshot: Snapshot, project: str, entries: tuple[ServiceUndo, ...]
) -> bool:
    """Return whether undoing would leave the project without services."""
    names = {key.service for key in snapshot.services if key.project == project}
    is_all_new = not any(entry.service_revision for entry in entries)
    return is_all_new and names <= {entry.service for entry in entries}


def _revert_target(snapshot: Snapshot, project: str, entry: ServiceUndo) -> ServiceRecord:
    """Return a service's revision from before the apply, or the last earlier one that served."""
    name = f"{project}/{entry.service}"
    key = ServiceKey(project, entry.service)
    before = snapshot.service_revision(key, ServiceRevision(entry.service_revision))
    if before is None:
        raise FailedPrecondition(
            f"revision {entry.service_revision} of {name} is no longer kept",
            hint="nothing was changed; deploy the earlier file with `dray up`",
        )
    if may_have_served_traffic(before, ()):
        return before
    kept = revisions_of(snapshot, before)
    served = (
        record
        for record in kept
        if may_have_served_traffic(record, kept) and not record.spec.is_stopped
    )
    target = next(served, before)
    if target.outcome is RevisionOutcome.FAILED:
        raise FailedPrecondition(
            f"no earlier revision of {name} has served",
            hint=f"nothing was changed; see `dray history {name}`",
        )
    return target


def _reverted_spec(snapshot: Snapshot, entry: ServiceUndo, target: ServiceRecord) -> ServiceSpec:
    """Return what a service goes back to; scaling since the apply is not undone."""
    newest = snapshot.services.get(ServiceKey(target.project, entry.service))
    if newest is None:
        waiting = replace(target.spec.dray, volume_loss=VolumeLoss.WAIT, volume_loss_max_s=0.0)
        return replace(target.spec, dray=waiting)
    spec, mode = build_rollback_spec(target.spec, newest.spec), newest.spec.mode
    keeps_scale = mode.replicas != entry.replicas or spec.is_stopped or mode.kind in GLOBAL_KINDS
    return spec.scaled(newest.spec.scale) if keeps_scale and spec.mode.kind is mode.kind else spec


def promote_service(snapshot: Snapshot, project: str, service: str, call: WriteContext) -> Draft:
    """Ask the leader to promote an update past its current step.

    Raises:
        DrayError: The service does not exist, has another revision than `call.if_revision`, or no
            canary update of it is in progress.
    """
    refuse_if_unreadable(snapshot, project=project)
    record, newest = find_project(snapshot, project), find_service(snapshot, project, service)
    check_revision(f"service {project}/{service}", call.if_revision, newest.revision)
    rollout = snapshot.rollouts.get(ServiceKey(project, service))
    if (
        rollout is None
        or rollout.state is not RolloutState.RUNNING
        or rollout.canary is None
        or not rollout.canary.step
        or rollout.to_revision != newest.revision
    ):
        raise FailedPrecondition(
            f"{project}/{service} has no canary or blue-green update in progress",
            hint=f"`dray history {project}/{service}` shows which revision runs",
        )
    promotion = Promotion(service, rollout.to_revision, rollout.canary.step)
    others = (entry for entry in record.promotions if entry.service != service)
    promotions = tuple(sorted((*others, promotion), key=lambda entry: entry.service))
    return project_draft(
        snapshot,
        dataclasses.replace(call, if_revision=None),
        dataclasses.replace(record, promotions=promotions),
        {service: ServiceEdit(ChangeKind.UPDATED)},
        lambda _, changes: PromoteServiceResponse(service=changes[0]),
    )
