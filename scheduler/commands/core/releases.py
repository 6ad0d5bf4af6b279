"""Drafts the writes that promote an update, or return a project to an earlier release.

A revert is one partial apply of that release. Services, images, configs, networks and volume
definitions go back; services that it lacks are removed. Replica counts stay.
Secrets keep their values, because the old ones may be revoked, and volumes keep their data.
Backup policies go back too, but one that was added stays, and `keep` is never lowered.
Volumes keep their `copies` and `every`.
"""

from __future__ import annotations

import dataclasses
from dataclasses import replace

from dray.cluster.revisions import build_rollback_spec
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import (
    ContentKind,
    ContentRef,
    ProjectSource,
    ProjectSpec,
    ServiceKey,
    ServiceRecord,
    ServiceSpec,
    VolumeLoss,
)
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.commands.core.projects import ApplyRequest, apply_project, list_used_entries
from dray.scheduler.commands.core.rules.replication import with_current_replication
from dray.scheduler.commands.core.rules.revision_files import declare_missing_files
from dray.scheduler.commands.core.rules.writable_projects import find_writable_project
from dray.scheduler.commands.core.transaction import ServiceEdit, project_draft
from dray.scheduler.state.core.closed_routes import check_revert_keeps_routes
from dray.scheduler.state.core.lookup import (
    find_project,
    find_service,
    refuse_if_unreadable,
    services_of,
)
from dray.scheduler.state.core.outcomes import RevisionOutcomes
from dray.scheduler.state.core.revision_files import list_mounted_files
from dray.scheduler.store.core.records import ProjectRecord, Promotion
from dray.scheduler.store.core.release_records import ReleaseRecord
from dray.scheduler.store.core.releases import (
    choose_revert_release,
    find_last_deployment,
    find_released_revision,
)
from dray.scheduler.store.core.revisions import build_store_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    ChangeKind,
    PromoteServiceResponse,
    ReleaseState,
    RevertProjectResponse,
    RolloutState,
    ServiceChange,
)


def revert_project(
    snapshot: Snapshot, project: str, call: WriteContext, to_release: int | None = None
) -> Draft:
    """Return a project to an earlier release, completely or not at all.

    Args:
        to_release: The release; None: the last one that served and was not reverted.

    Raises:
        DrayError: There is no such release, or it can no longer run.
    """
    record = find_writable_project(snapshot, project, call)
    releases = RevisionOutcomes(snapshot, call.observed_outcome).judge_releases(project)
    target = _find_target(project, releases, to_release)
    wanted = _build_apply(snapshot, record, target, releases[0])
    files = (ref for service in services_of(snapshot, project).values() for ref in service.files)
    private = {ref.key for ref in (*wanted.contents, *files) if ref.kind is ContentKind.SECRET}

    def reply(revision: int, changes: tuple[ServiceChange, ...]) -> RevertProjectResponse:
        return RevertProjectResponse(
            revision=revision,
            services=changes,
            kept_secrets=tuple(s.key for s in record.spec.secrets if s.key not in private),
            to_release=target.number,
            commit=target.source.commit if target.source else None,
        )

    try:
        draft = apply_project(snapshot, wanted, call, reply)
    except InvalidRequest as error:
        raise FailedPrecondition(
            f"release {target.number} of {project} can no longer run: {error.message}",
            hint="nothing was changed; deploy its file with `dray up`",
        ) from error
    check_revert_keeps_routes(snapshot, draft.snapshot_after, project)
    changed = tuple(one for one in draft.reply.services if one.kind is not ChangeKind.UNCHANGED)
    is_unchanged = not changed and draft.reply.release == releases[0].number
    # A repeated revert names the services of the first one, so that its caller waits for them.
    awaited = {
        name
        for name, service in services_of(snapshot, project).items()
        if is_unchanged and service.release == releases[0].number
    }
    services = changed or tuple(one for one in draft.reply.services if one.service in awaited)
    return replace(draft, reply=replace(draft.reply, services=services, is_unchanged=is_unchanged))


def _find_target(project: str, releases: list[ReleaseRecord], number: int | None) -> ReleaseRecord:
    if number is not None:
        kept = {release.number: release for release in releases if release.services}
        if number not in kept:
            numbers = ", ".join(map(str, sorted(kept))) or "none"
            raise NotFound(f"project {project} has no release {number}", hint=f"it has: {numbers}")
        return kept[number]
    if not any(release.services for release in releases[1:]):
        raise FailedPrecondition(
            f"project {project} has no earlier release on record",
            hint=f"`dray revert {project}/SERVICE` reverts one service",
        )
    target, undone = choose_revert_release(releases), find_last_deployment(releases)
    is_good = releases[0].state is ReleaseState.SERVED and not undone.reverted_from
    if target is None or (is_good and target.state is ReleaseState.REPLACED):
        since = "" if undone is releases[0] else f" before its last deployment, {undone.number}"
        raise FailedPrecondition(
            f"no earlier release of {project} has served{since}",
            hint=f"see `dray history -p {project}`; `dray revert -p {project} --release NUMBER` "
            "deploys one anyway",
        )
    return target


def _build_apply(
    snapshot: Snapshot, record: ProjectRecord, target: ReleaseRecord, newest: ReleaseRecord
) -> ApplyRequest:
    """Return the partial apply that gives a project the content of a release."""
    project, running = record.spec.name, services_of(snapshot, record.spec.name)
    revisions, unchanged = {}, {*newest.services}
    for entry in target.services:
        older = find_released_revision(snapshot, project, entry)
        older = running.get(entry.service) if entry in unchanged else older
        if older is None:
            raise FailedPrecondition(
                f"revision {entry.service_revision} of {project}/{entry.service} is no longer kept",
                hint="nothing was changed; deploy the earlier file with `dray up`",
            )
        revisions[entry.service] = older
    specs = tuple(_restore_spec(older, running.get(name)) for name, older in revisions.items())
    parts, contents = _restore_parts(snapshot, record, target, specs)
    files = [ref for older in revisions.values() for ref in list_mounted_files(snapshot, older)]
    parts, restored = declare_missing_files(snapshot, parts, files)
    return ApplyRequest(
        parts,
        (*contents, *restored),
        is_partial=True,
        removed_paths=frozenset(f"services.{name}" for name in running.keys() - revisions.keys()),
        reverted_from={entry.service: entry.service_revision for entry in target.services},
        # An empty source says "unknown": that of the reverted release must not stay.
        source=target.source or (ProjectSource() if record.source else None),
        restored_release=target,
    )


def _restore_spec(older: ServiceRecord, newest: ServiceRecord | None) -> ServiceSpec:
    if newest is not None:
        return build_rollback_spec(older.spec, newest.spec)
    waiting = replace(older.spec.dray, volume_loss=VolumeLoss.WAIT, volume_loss_max_s=0.0)
    return replace(older.spec, dray=waiting)


def _restore_parts(
    snapshot: Snapshot, record: ProjectRecord, target: ReleaseRecord, specs: tuple[ServiceSpec, ...]
) -> tuple[ProjectSpec, list[ContentRef]]:
    """Return the services with the parts that differ from the project's, and their contents."""
    now, old, used = record.spec, target.parts, list_used_entries(specs)
    # A release also has the networks and configs that only the tasks before it have used.
    networks = {*used["networks"], *(network.key for network in now.networks)}
    configs = {*used["configs"], *(config.key for config in now.configs)}
    contents = [
        ref
        for ref in target.contents
        if ref.key in configs and build_store_key(now.name, ref) in snapshot.contents
    ]
    restorable = {ref.key for ref in contents}
    volumes = [volume for volume in old.volumes if volume not in now.volumes]
    parts = ProjectSpec(
        now.name,
        specs,
        networks=tuple(n for n in old.networks if n.key in networks and n not in now.networks),
        volumes=with_current_replication(volumes, now.volumes),
        configs=tuple(config for config in old.configs if config.key in restorable),
        backups=tuple(policy for policy in old.backups if policy not in now.backups),
    )
    return parts, contents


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
