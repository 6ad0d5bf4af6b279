"""Drafts the writes that apply, remove, scale, restart and revert a project's services.

A draft that conflicts with another write is made again from a newer snapshot.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dray.cluster.revisions import build_rollback_spec
from dray.compose.changes.diff import CONTENT_PATH_PATTERN
from dray.errors import AlreadyExists, DrayError, FailedPrecondition, InvalidRequest
from dray.model import (
    JOB_KINDS,
    ConfigSpec,
    ContentKind,
    ContentRef,
    MountKind,
    NetworkSpec,
    ProjectSource,
    ProjectSpec,
    SecretSpec,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    VolumeSpec,
)
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.commands.core.history import UNKNOWN_ORIGIN, ReleaseOrigin
from dray.scheduler.commands.core.ownership.project_check import check_ownership
from dray.scheduler.commands.core.rules.autoscaled_replicas import (
    check_autoscale_bounds,
    services_with_current_replicas,
    with_current_replicas,
)
from dray.scheduler.commands.core.rules.backups import with_merged_backups
from dray.scheduler.commands.core.rules.checks import (
    check_encrypted_networks,
    check_project,
    check_replica_capacity,
    check_scalable,
)
from dray.scheduler.commands.core.rules.compose_names import choose_source
from dray.scheduler.commands.core.rules.contents import without_services_and_contents
from dray.scheduler.commands.core.rules.image_pins import with_image_pins
from dray.scheduler.commands.core.rules.one_shots import list_reruns, refuse_during_migration
from dray.scheduler.commands.core.rules.project_merge import (
    merge_by_key,
    merge_contents,
    merge_project_spec,
)
from dray.scheduler.commands.core.rules.published_ports import assign_published_ports
from dray.scheduler.commands.core.rules.replication import check_replication_conflicts
from dray.scheduler.commands.core.rules.revert_targets import (
    choose_revert_target,
    list_earlier_steps,
)
from dray.scheduler.commands.core.rules.revision_files import (
    ABANDONED_ROLLOUT_STATES,
    check_files_are_kept,
    choose_files,
    declare_missing_files,
    with_counter_of_serving_tasks,
    with_force_counter,
)
from dray.scheduler.commands.core.rules.volumes import allow_conversions, resolve_volume_names
from dray.scheduler.commands.core.rules.writable_projects import (
    find_writable_project,
    load_project_for_write,
    refuse_if_busy,
)
from dray.scheduler.commands.core.rules.writers import check_orphan_takeover
from dray.scheduler.commands.core.transaction import ReplyMaker, ServiceEdit, project_draft
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.state.core.changes import (
    Effect,
    add_file_changes,
    describe_changed_files,
    service_changes,
)
from dray.scheduler.state.core.lookup import (
    find_project,
    find_revision,
    find_service,
    services_of,
)
from dray.scheduler.state.core.revision_files import list_mounted_files
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.release_records import ReleaseRecord
from dray.scheduler.store.core.revisions import index_contents
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    ApplyProjectResponse,
    ChangeKind,
    RemoveProjectResponse,
    RestartServicesResponse,
    RevertServiceResponse,
    RolloutState,
    ScaleServicesResponse,
    ServiceChange,
    SpecChange,
)
from dray.views.text import RESTART_PATH

_PROJECT_SECTIONS: Final = frozenset({"services", "networks", "volumes", "configs", "secrets"})


@dataclass(frozen=True, slots=True)
class ApplyRequest:
    """The arguments of an apply.

    Attributes:
        contents: Its configs, secrets and credentials, already stored.
        remove_absent_services: Remove services that the project no longer has.
        force_replace: Replace unchanged tasks too.
        is_partial: Everything that `spec` does not mention stays as it is.
        removed_paths: What to remove: "services.web", or in a partial apply also "secrets.pw".
        reverted_from: If it is a revert, the restored revisions by service; else None.
        source: The files that `spec` was loaded from; None: the stored source stays.
        orphans: The deployed services that those files do not have; empty if unknown.
        warnings: About requested values that `spec` no longer has; a sync stores them.
        skip_comparison: Its updates are not compared with the old revisions' requests.
        rotates_secrets: No revision may bring back an earlier value of its secrets.
        keeps_containers: It changes only contents, which containers get in a restart.
        reruns_exited: Its services that have exited run again, even if they are unchanged.
        spares_migrations: It is refused if it would replace a running migration.
        restored_release: The release that a revert returns to.
        is_for_run: It writes what a one-off run needs.
    """

    spec: ProjectSpec
    contents: tuple[ContentRef, ...] = ()
    remove_absent_services: bool = False
    force_replace: bool = False
    is_partial: bool = False
    removed_paths: frozenset[str] = frozenset()
    reverted_from: Mapping[str, int] | None = None
    source: ProjectSource | None = None
    orphans: frozenset[str] = frozenset()
    warnings: tuple[str, ...] = ()
    skip_comparison: bool = False
    rotates_secrets: bool = False
    keeps_containers: bool = False
    reruns_exited: bool = False
    spares_migrations: bool = False
    restored_release: ReleaseRecord | None = None
    is_for_run: bool = False


# --- apply ---


def apply_project(
    snapshot: Snapshot, wanted: ApplyRequest, call: WriteContext, reply_of: ReplyMaker | None = None
) -> Draft:
    """Draft the apply of a project; `reply_of` builds a response other than an apply's.

    Raises:
        DrayError: It is refused; the message says why.
    """
    project = wanted.spec.name
    record = load_project_for_write(snapshot, project, call)
    before = services_of(snapshot, project)
    others = _specs_in_use(snapshot, project, call)
    requested_networks = {network.key for network in wanted.spec.networks}
    sent = wanted.contents
    wanted = _complete_partial_apply(record, wanted, before, others)
    if record is not None and not wanted.force_replace and wanted.reverted_from is None:
        with_litter = legacy.keep_deployed_litter(record, before, wanted.spec, wanted.contents)
        contents = merge_contents(record, with_litter, wanted.contents)
        wanted = dataclasses.replace(wanted, spec=with_litter, contents=contents)
    checked = _without_stored_network_options(wanted.spec, requested_networks)
    check_project(checked, before)
    check_encrypted_networks(snapshot.cluster, checked.networks)
    check_replica_capacity(snapshot, project, wanted.spec.services, wanted.spec.networks)
    refuse_if_busy(snapshot, project)
    services = tuple(services_with_current_replicas(with_image_pins(snapshot, wanted.spec), before))
    spec = resolve_volume_names(snapshot, dataclasses.replace(wanted.spec, services=services))
    absent = before.keys() - {service.name for service in spec.services}
    removed = (
        absent
        if wanted.remove_absent_services
        else absent & _removed_in_section(wanted, "services")
    )
    prepared = _prepare_beside_orphans(snapshot, spec, before, removed, wanted.orphans & absent)
    files = {name: _choose_files(snapshot, wanted, one, sent) for name, one in prepared.items()}
    effects = _diff_services(snapshot, spec, prepared, wanted.contents, files)
    edits = _edit_applied_services(snapshot, wanted, call, prepared, effects, files)
    for name in absent:
        edits[name] = ServiceEdit(ChangeKind.REMOVED if name in removed else ChangeKind.KEPT)
    kept = [before[name].spec for name in sorted(absent - removed)]
    merged = _merge_record_spec(record, spec, wanted, others, kept)
    if wanted.reverted_from is None:
        check_replication_conflicts(record, before, merged.volumes, spec.services, kept)
    after = dataclasses.replace(
        record or ProjectRecord(spec),
        spec=merged,
        contents=merge_contents(record, merged, wanted.contents),
        source=choose_source(snapshot, project, wanted.source),
    )
    for name, number in (wanted.reverted_from or {}).items():
        edits[name] = dataclasses.replace(edits[name], reverted_from=number)
    reply_of = reply_of or _services_reply_maker(ApplyProjectResponse)
    whole = None if wanted.is_partial else spec
    rotated = [ref for ref in sent if wanted.rotates_secrets and ref.kind is ContentKind.SECRET]
    commit = wanted.source.commit if wanted.source else None
    origin = ReleaseOrigin(commit, wanted.restored_release, wanted.is_for_run)
    draft = _draft_checked_write(
        snapshot, call, after, edits, reply_of, whole, rotated=rotated, origin=origin
    )
    check_orphan_takeover(snapshot, draft.snapshot_after, project, wanted.orphans & absent)
    return draft if wanted.reverted_from is not None else allow_conversions(snapshot, draft)


def _draft_checked_write(
    snapshot: Snapshot,
    call: WriteContext,
    record: ProjectRecord,
    edits: Mapping[str, ServiceEdit],
    reply_of: ReplyMaker,
    whole: ProjectSpec | None = None,
    *,
    rotated: Collection[ContentRef] = (),
    origin: ReleaseOrigin = UNKNOWN_ORIGIN,
) -> Draft:
    """Draft a write that can add names or ports; `whole` is the project of a whole apply."""
    services = {name: old.spec for name, old in services_of(snapshot, record.spec.name).items()}
    for name, edit in edits.items():
        if edit.spec is not None:
            services[name] = edit.spec
        elif edit.kind is ChangeKind.REMOVED:
            del services[name]
    record, has_new_claims = check_ownership(snapshot, call.user, record, services.values(), whole)
    return project_draft(
        snapshot,
        call,
        record,
        edits,
        reply_of,
        has_new_claims=has_new_claims,
        rotated=rotated,
        origin=origin,
    )


def _without_stored_network_options(
    spec: ProjectSpec, requested_networks: Collection[str] = ()
) -> ProjectSpec:
    """Return a project for validation; existing networks may have options that are now refused."""
    networks = tuple(
        network
        if network.key in requested_networks
        else dataclasses.replace(network, driver_opts=())
        for network in spec.networks
    )
    return dataclasses.replace(spec, networks=networks)


def _complete_partial_apply(
    record: ProjectRecord | None,
    wanted: ApplyRequest,
    before: Mapping[str, ServiceRecord],
    others: Iterable[ServiceSpec],
) -> ApplyRequest:
    """Return a partial apply merged with the rest of the stored project and its contents.

    Args:
        others: Those, and what its tasks still run.

    Raises:
        InvalidRequest: What is to be removed is in no section of a project.
        FailedPrecondition: Something is removed that is in use. If only tasks use it that are being
            replaced, the call can be repeated until they have ended.
    """
    if not wanted.is_partial:
        return wanted
    for path in sorted(wanted.removed_paths):
        if path.partition(".")[0] not in _PROJECT_SECTIONS:
            raise InvalidRequest(
                f"{path!r} is not a part of a project",
                hint="write it as services.web or secrets.password",
                context={"field": "removed"},
            )
    if record is None:
        return wanted
    _refuse_removal_in_use(wanted, [service.spec for service in before.values()], is_for_long=True)
    _refuse_removal_in_use(wanted, others, is_for_long=False)
    old, new = record.spec, wanted.spec
    spec = dataclasses.replace(
        old,
        services=new.services,
        backups=new.backups,  # merged later, when the remaining services are known
        networks=merge_by_key(
            _without_keys(old.networks, _removed_in_section(wanted, "networks")), new.networks
        ),
        volumes=merge_by_key(
            _without_keys(old.volumes, _removed_in_section(wanted, "volumes")), new.volumes
        ),
        configs=merge_by_key(
            _without_keys(old.configs, _removed_in_section(wanted, "configs")), new.configs
        ),
        secrets=merge_by_key(
            _without_keys(old.secrets, _removed_in_section(wanted, "secrets")), new.secrets
        ),
    )
    contents = merge_contents(record, spec, wanted.contents)
    return dataclasses.replace(wanted, spec=spec, contents=contents)


def _refuse_removal_in_use(
    wanted: ApplyRequest, services: Iterable[ServiceSpec], *, is_for_long: bool
) -> None:
    for section, used in list_used_entries(services).items():
        if in_use := sorted(_removed_in_section(wanted, section) & used.keys()):
            by = "service" if is_for_long else "stopping tasks of service"
            raise FailedPrecondition(
                f"{section}.{in_use[0]} is in use by {by} {used[in_use[0]]}",
                retryable=not is_for_long,
                hint="remove it there first" if is_for_long else "try again",
                context={"field": f"{section}.{in_use[0]}"},
            )


def _removed_in_section(wanted: ApplyRequest, section: str) -> frozenset[str]:
    """Return the names that the apply removes from a section."""
    parts = (path.partition(".") for path in wanted.removed_paths)
    return frozenset(name for path_section, _, name in parts if path_section == section)


def _without_keys[Entry: (NetworkSpec, VolumeSpec, ConfigSpec, SecretSpec)](
    entries: tuple[Entry, ...], removed: Collection[str]
) -> tuple[Entry, ...]:
    return tuple(entry for entry in entries if entry.key not in removed)


def list_used_entries(services: Iterable[ServiceSpec]) -> dict[str, dict[str, str]]:
    """Return the entries that services use, by section and key, with one user's name each."""
    used: dict[str, dict[str, str]] = {
        "networks": {}, "volumes": {}, "configs": {}, "secrets": {}
    }  # fmt: skip
    for service in services:
        container = service.task.container
        volumes = [mount for mount in container.mounts if mount.kind is MountKind.VOLUME]
        used["volumes"] |= {mount.source: service.name for mount in volumes}
        used["networks"] |= {
            attachment.network: service.name for attachment in service.task.networks
        }
        used["configs"] |= {mount.source: service.name for mount in container.configs}
        used["secrets"] |= {mount.source: service.name for mount in container.secrets}
        certificates = (route.certificate for route in service.dray.ingress if route.certificate)
        used["secrets"] |= dict.fromkeys(certificates, service.name)
    return used


def _prepare_beside_orphans(
    snapshot: Snapshot,
    spec: ProjectSpec,
    before: Mapping[str, ServiceRecord],
    removed: set[str],
    orphans: frozenset[str],
) -> dict[str, ServiceSpec]:
    """Like `_prepare_services`, but a refusal says if only orphans have the port or the route."""
    try:
        return _prepare_services(snapshot, spec, before, removed)
    except AlreadyExists as error:
        with contextlib.suppress(DrayError):  # then their removal would not help
            _prepare_services(snapshot, spec, before, removed | orphans)
            other = f"; otherwise {error.hint}" if error.hint else ""
            error.hint = f"after a rename, deploy with --remove-orphans{other}"
        raise


def _prepare_services(
    snapshot: Snapshot,
    spec: ProjectSpec,
    before: Mapping[str, ServiceRecord],
    removed: Collection[str],
) -> dict[str, ServiceSpec]:
    """Return the services as they will be stored: ports chosen, the counter of restarts kept."""
    if removed:  # their ports may go to the others
        remaining = {
            key: record
            for key, record in snapshot.services.items()
            if key.project != spec.name or key.service not in removed
        }
        snapshot = dataclasses.replace(snapshot, services=remaining)
    return {
        service.name: with_force_counter(
            service, max(service.task.force, before[service.name].spec.task.force)
        )
        if service.name in before
        else service
        for service in assign_published_ports(snapshot, spec.name, spec.services)
    }


def _choose_files(
    snapshot: Snapshot, wanted: ApplyRequest, spec: ServiceSpec, sent: Iterable[ContentRef]
) -> tuple[ContentRef, ...]:
    """Return the files of an applied service; a restored revision brings its own."""
    key, number = (
        ServiceKey(wanted.spec.name, spec.name),
        (wanted.reverted_from or {}).get(spec.name),
    )
    restored = snapshot.service_revision(key, ServiceRevision(number)) if number else None
    if restored is not None:
        return list_mounted_files(snapshot, restored)
    return choose_files(snapshot, key.project, spec, sent)


def _diff_services(
    snapshot: Snapshot,
    spec: ProjectSpec,
    requested: Mapping[str, ServiceSpec],
    contents: Sequence[ContentRef],
    files: Mapping[str, tuple[ContentRef, ...]],
) -> dict[str, Effect]:
    """Return what happens to each service that changes, and why.

    Files are compared with those of each service's revision, and secrets with the project's.
    """
    record, before = snapshot.projects.get(spec.name), services_of(snapshot, spec.name)
    named = index_contents(ref for refs in files.values() for ref in refs)
    new = _spec_for_diff(without_services_and_contents(spec), requested.values(), contents, named)
    if record is None:
        return service_changes(None, new)
    stored = (service.spec for service in before.values())
    effects = service_changes(_spec_for_diff(record.spec, stored, record.contents, named), new)
    for name in requested.keys() & before.keys():
        if files[name]:  # an earlier release has not told private files from secrets
            old = (*record.contents, *list_mounted_files(snapshot, before[name]))
            changes = describe_changed_files(old, files[name])
            if effect := add_file_changes(effects.get(name), changes):
                effects[name] = effect
    return effects


def _spec_for_diff(
    spec: ProjectSpec,
    services: Iterable[ServiceSpec],
    contents: Sequence[ContentRef],
    files: Collection[tuple[ContentKind, str]],
) -> ProjectSpec:
    """Return a whole project in which a digest stands for each secret that is not in `files`."""
    digests = {key: ref.digest for key, ref in index_contents(contents).items() if key not in files}
    return dataclasses.replace(
        spec,
        services=tuple(sorted(services, key=lambda service: service.name)),
        secrets=tuple(
            dataclasses.replace(secret, content=digests.get((ContentKind.SECRET, secret.key), b""))
            for secret in spec.secrets
        ),
    )


def _dependents_to_restart(services: Iterable[ServiceSpec], replaced: Iterable[str]) -> set[str]:
    """Return the services to restart because one that they depend on (`restart: true`) is replaced.

    Args:
        services: All of the project's.
        replaced: Names of those that are replaced for their own sake.
    """
    dependents: dict[str, set[str]] = {}
    for service in services:
        for dependency in service.depends_on:
            if dependency.restart:
                dependents.setdefault(dependency.service, set()).add(service.name)
    to_restart: set[str] = set()
    queue = list(replaced)
    while queue:
        fresh = dependents.get(queue.pop(), set()) - to_restart
        to_restart |= fresh
        queue += fresh
    return to_restart


def _edit_applied_services(
    snapshot: Snapshot,
    wanted: ApplyRequest,
    call: WriteContext,
    prepared: Mapping[str, ServiceSpec],
    effects: Mapping[str, Effect],
    files: Mapping[str, tuple[ContentRef, ...]],
) -> dict[str, ServiceEdit]:
    """Return what an apply does to each of its services."""
    before = services_of(snapshot, wanted.spec.name)
    replaced = {name for name, (kind, _) in effects.items() if kind is ChangeKind.REPLACED}
    forced = (
        set(prepared)
        if wanted.force_replace
        else _dependents_to_restart(prepared.values(), replaced)
    )
    # An apply retries what has failed. A revert retries only itself: rolled-back tasks serve.
    retried = {
        name
        for name in prepared.keys() & before.keys()
        if (
            _needs_retry(snapshot, before[name], call, is_replaced=name in replaced)
            if wanted.reverted_from is None
            else name not in effects and _is_failed_revert(snapshot, before[name])
        )
    }
    if wanted.reruns_exited:
        retried |= list_reruns(before, prepared.values(), call) - replaced
    in_place = {
        name for name in retried - forced - replaced if _can_retry_in_place(snapshot, before[name])
    }
    accepted = {
        name
        for name in retried - forced - replaced
        if wanted.skip_comparison and _has_failed_only_comparison(snapshot, before[name], call)
    }
    forced |= retried - in_place - accepted
    edits = {
        name: _service_edit(before.get(name), service, effects.get(name), is_forced=name in forced)
        for name, service in prepared.items()
    }
    for name in in_place | accepted:
        edit = ServiceEdit(ChangeKind.UPDATED, prepared[name], is_restart=True)
        edits[name] = dataclasses.replace(
            edits[name] if name in effects else edit, is_in_place=name in in_place
        )
    for name in prepared:
        if wanted.reruns_exited and edits[name].kind is ChangeKind.UNCHANGED:
            edits[name] = _resume_edit(before[name], call)
        edits[name] = dataclasses.replace(
            edits[name], files=files[name], skips_comparison=wanted.skip_comparison
        )
    for name in (replaced - forced) & before.keys():
        edits[name] = _keep_serving_tasks(snapshot, before[name], edits[name])
    for name in (replaced | forced) & before.keys() if wanted.keeps_containers else ():
        if _can_retry_in_place(snapshot, before[name]):
            edits[name] = dataclasses.replace(
                edits[name], kind=ChangeKind.UPDATED, spec=prepared[name], is_in_place=True
            )
    if wanted.spares_migrations:
        refuse_during_migration(before, prepared.values(), replaced | forced, call)
    return edits


def _resume_edit(record: ServiceRecord, call: WriteContext) -> ServiceEdit:
    """Return an unchanged service's edit: a new revision starts the replicas that have ended."""
    key = ServiceKey(record.project, record.spec.name)
    if record.spec.is_stopped or not call.has_ended_replica(key):
        return ServiceEdit(ChangeKind.UNCHANGED)
    return ServiceEdit(ChangeKind.UPDATED, record.spec, is_restart=True)


def _keep_serving_tasks(
    snapshot: Snapshot, newest: ServiceRecord, edit: ServiceEdit
) -> ServiceEdit:
    """Return an edit that replaces no task if it only restores the files of a failed update."""
    paths = {change.path for change in edit.changes}
    if edit.spec is None or not edit.files or RESTART_PATH in paths:
        return edit
    contents = list(filter(CONTENT_PATH_PATTERN.fullmatch, paths))
    if not contents:
        return edit
    spec = with_counter_of_serving_tasks(snapshot, newest, edit.spec, edit.files, contents)
    return dataclasses.replace(edit, spec=spec)


def _has_failed_only_comparison(
    snapshot: Snapshot, record: ServiceRecord, call: WriteContext
) -> bool:
    """Return whether an update is paused for its requests, and can go on with its tasks."""
    key = ServiceKey(record.project, record.spec.name)
    rollout = snapshot.rollouts.get(key)
    has_exited = call.has_service_failed is not None and call.has_service_failed(key)
    return rollout is not None and rollout.has_failed_requests and not has_exited


def _needs_retry(
    snapshot: Snapshot, record: ServiceRecord, call: WriteContext, *, is_replaced: bool
) -> bool:
    """Return whether an apply must force new tasks because the service's last attempt failed."""
    key = ServiceKey(record.project, record.spec.name)
    if call.has_service_failed is not None and call.has_service_failed(key):
        return True
    # A changed file replaces the failed revision anyway, and may match tasks that were rolled back.
    if is_replaced and record.spec.mode.kind not in JOB_KINDS:
        return False
    return has_failed_rollout_or_job(snapshot, key)


def _is_failed_revert(snapshot: Snapshot, newest: ServiceRecord) -> bool:
    key = ServiceKey(newest.project, newest.spec.name)
    return bool(newest.reverted_from) and has_failed_rollout_or_job(snapshot, key)


def _can_retry_in_place(snapshot: Snapshot, record: ServiceRecord) -> bool:
    """Return whether an exited service starts its containers again; a failed update does not."""
    key = ServiceKey(record.project, record.spec.name)
    return record.spec.keeps_containers and not has_failed_rollout_or_job(snapshot, key)


def has_failed_rollout_or_job(snapshot: Snapshot, key: ServiceKey) -> bool:
    """Return whether a service's newest rollout was abandoned, or a slot of the job has failed.

    A user who then applies the same file has fixed the cause (a missing image, a database that was
    down) and wants a retry: the service is replaced although nothing in it has changed.
    """
    record = snapshot.services.get(key)
    if record is None:
        return False
    rollout = snapshot.rollouts.get(key)
    if (
        rollout is not None
        and rollout.to_revision == record.revision
        and rollout.state in ABANDONED_ROLLOUT_STATES
    ):
        return True
    return record.spec.mode.kind in JOB_KINDS and any(
        slot.service_key == key
        and verdict.exit_code != 0
        and verdict.service_revision == record.revision
        for slot, verdict in snapshot.job_verdicts.items()
    )


def _service_edit(
    old: ServiceRecord | None,
    service: ServiceSpec,
    effect: Effect | None,
    *,
    is_forced: bool,
) -> ServiceEdit:
    """Return what applying a service does to it."""
    if old is None:
        return ServiceEdit(ChangeKind.CREATED, service)
    if effect is None and not is_forced:
        return ServiceEdit(ChangeKind.UNCHANGED)
    kind, changes = effect or (ChangeKind.REPLACED, ())
    # An older revision that still runs, or may be restored, could have an identical task spec.
    has_other_content = any(CONTENT_PATH_PATTERN.fullmatch(change.path) for change in changes)
    needs_force = has_other_content or _has_same_task_spec(service, old.spec)
    if is_forced or (kind is ChangeKind.REPLACED and needs_force):
        kind = ChangeKind.REPLACED
        # Swarm API clients choose the number, and expect to read it back.
        service = with_force_counter(service, max(service.task.force, old.spec.task.force + 1))
    is_restart = effect is None or [change.path for change in changes] == [RESTART_PATH]
    return ServiceEdit(kind, service, changes, is_restart=is_restart)


def _has_same_task_spec(service: ServiceSpec, old: ServiceSpec) -> bool:
    """Return whether the task spec is unchanged, so that only `force` can trigger a replacement.

    A changed config, secret, volume or service mode is not part of the task spec.
    """
    return dataclasses.replace(service.task, restart=old.task.restart) == old.task


def _specs_in_use(snapshot: Snapshot, project: str, call: WriteContext) -> list[ServiceSpec]:
    """Return the specs that the project's tasks run now, or may be rolled back to."""
    services = services_of(snapshot, project, with_runs=True)
    specs = [record.spec for record in services.values()]
    for (key, number), record in snapshot.revisions.items():
        if key.project != project:
            continue
        rollout = snapshot.rollouts.get(key)
        is_open = rollout is not None and rollout.state is not RolloutState.COMPLETED
        is_rollback_target = is_open and rollout is not None and rollout.from_revision == number
        if is_rollback_target or (
            call.revisions_in_use is not None and number in call.revisions_in_use(key)
        ):
            specs.append(record.spec)
    return specs


def _merge_record_spec(
    record: ProjectRecord | None,
    spec: ProjectSpec,
    wanted: ApplyRequest,
    others: Iterable[ServiceSpec],
    kept: Sequence[ServiceSpec],
) -> ProjectSpec:
    """Return the record's spec after an apply; `kept` are the services that it leaves alone."""
    has_kept = bool(kept) and not wanted.is_partial  # a partial apply is merged already
    return with_merged_backups(
        merge_project_spec(record, spec, others, has_kept=has_kept, is_partial=wanted.is_partial),
        record.spec.backups if record else (),
        spec,
        kept,
        is_partial=wanted.is_partial,
        is_revert=wanted.reverted_from is not None,
    )


# --- the other writes ---


def remove_project(
    snapshot: Snapshot,
    project: str,
    call: WriteContext,
    *,
    remove_volumes: bool,
    keep_volumes: frozenset[str] = frozenset(),
    tasks: int = 0,
) -> Draft:
    """Remove all services of a project; its record is deleted when its last task has stopped.

    Args:
        keep_volumes: The keys of volumes that stay despite `remove_volumes`; `db@` stands for
            the anonymous ones of db.
        tasks: How many tasks it has, for the reply.

    Raises:
        DrayError: It does not exist, or has another revision.
    """
    load_project_for_write(snapshot, check_project_name(project), call)
    record = find_project(snapshot, project)
    if keep_volumes:  # only declared volumes are removed
        declared = tuple(volume for volume in record.spec.volumes if volume.key not in keep_volumes)
        spec = dataclasses.replace(record.spec, volumes=declared)
        owners = {key.removesuffix("@") for key in keep_volumes if key.endswith("@")}
        record = dataclasses.replace(record, spec=spec, kept_volume_owners=tuple(sorted(owners)))
    elif remove_volumes:
        record = dataclasses.replace(record, kept_volume_owners=())
    if remove_volumes:  # as in Compose, local directories stay
        named = tuple(volume for volume in record.spec.volumes if volume.local is None)
        record = dataclasses.replace(record, spec=dataclasses.replace(record.spec, volumes=named))
    after = dataclasses.replace(
        record, is_removing=True, remove_volumes=remove_volumes or record.remove_volumes
    )
    volumes = record.spec.volumes if remove_volumes else ()
    shared = {  # the leader keeps these
        volume.name
        for name, other in snapshot.projects.items()
        if name != project
        for volume in other.spec.volumes
    }
    names = tuple(sorted({volume.name for volume in volumes if not volume.external} - shared))
    reply = RemoveProjectResponse(tasks=tasks, volumes=names)
    services = services_of(snapshot, project, with_runs=True)
    edits = dict.fromkeys(services, ServiceEdit(ChangeKind.REMOVED))
    return project_draft(snapshot, call, after, edits, lambda *_: reply)


def scale_services(
    snapshot: Snapshot,
    project: str,
    replicas: Mapping[str, int],
    call: WriteContext,
    *,
    is_stop: bool = False,
    stays_stopped: bool = False,
) -> Draft:
    """Change the numbers of replicas; with `is_stop`, remember those that become 0.

    Raises:
        DrayError: A service does not exist or cannot be scaled, or a number is out of range.
    """
    record = find_writable_project(snapshot, project, call)
    if not replicas:
        raise InvalidRequest("no service is named", hint="write it as SERVICE=REPLICAS")
    edits = _scale_edits(
        snapshot, project, replicas, call, is_stop=is_stop, stays_stopped=stays_stopped
    )
    reply_of = _services_reply_maker(ScaleServicesResponse)
    return project_draft(snapshot, call, record, edits, reply_of)


def start_services(
    snapshot: Snapshot,
    project: str,
    replicas: Mapping[str, int],
    exited: Iterable[str],
    call: WriteContext,
) -> Draft:
    """Give stopped services their replicas, and restart those that have exited."""
    record = find_writable_project(snapshot, project, call)
    edits = _scale_edits(snapshot, project, replicas, call, is_stop=False, stays_stopped=False)
    for name in exited:
        edits[name] = _restart_edit(snapshot, record, find_service(snapshot, project, name))
    return _draft_restart(snapshot, call, record, edits)


def _scale_edits(
    snapshot: Snapshot,
    project: str,
    replicas: Mapping[str, int],
    call: WriteContext,
    *,
    is_stop: bool,
    stays_stopped: bool,
) -> dict[str, ServiceEdit]:
    edits = {}
    for name, wanted in sorted(replicas.items()):
        old = find_service(snapshot, project, name).spec
        check_scalable(old, wanted, is_stop=is_stop)
        check_autoscale_bounds(old, wanted)
        spec = old.scaled(wanted)
        check_replica_capacity(snapshot, project, [spec], snapshot.projects[project].spec.networks)
        if spec == old:
            edits[name] = _resume_edit(find_service(snapshot, project, name), call)
        else:
            change = SpecChange("deploy.replicas", str(old.scale), str(spec.scale))
            stopped = old.scale if is_stop and not wanted else 0
            edits[name] = ServiceEdit(
                ChangeKind.UPDATED,
                spec,
                (change,),
                stopped_replicas=stopped,
                stays_stopped=stays_stopped,
            )
    return edits


def restart_services(
    snapshot: Snapshot,
    project: str,
    services: Sequence[str],
    call: WriteContext,
    *,
    skip_dependents: bool = False,
) -> Draft:
    """Restart the tasks of services in their containers; no service named: of all.

    Stopped services start. Jobs, and services that keep no containers, get new tasks instead.
    Services that say so (`depends_on: … restart: true`) go with those that they depend on.

    Raises:
        DrayError: A service does not exist, or is the run of a job.
    """
    record = find_writable_project(snapshot, project, call)
    specs = {
        name: service_record.spec for name, service_record in services_of(snapshot, project).items()
    }
    for name in services:
        run = find_service(snapshot, project, name).spec.dray.run
        if run is not None:
            raise InvalidRequest(f"{name} is a run of a job", hint=f"start {run.job} again instead")
    named = set(services) or set(specs)
    if not skip_dependents:
        named |= _dependents_to_restart(specs.values(), named)
    edits = {
        name: _restart_edit(snapshot, record, find_service(snapshot, project, name))
        for name in named
    }
    return _draft_restart(snapshot, call, record, edits)


def _draft_restart(
    snapshot: Snapshot, call: WriteContext, record: ProjectRecord, edits: Mapping[str, ServiceEdit]
) -> Draft:
    reply_of = _services_reply_maker(RestartServicesResponse)
    if any(edit.reverted_from for edit in edits.values()):
        return _draft_checked_write(snapshot, call, record, edits, reply_of)
    return project_draft(snapshot, call, record, edits, reply_of)


def _restart_edit(snapshot: Snapshot, record: ProjectRecord, newest: ServiceRecord) -> ServiceEdit:
    """Return the edit that restarts a service; after a rollback, not with the failed revision."""
    running, spec = find_running_spec(snapshot, record, newest)
    if newest.stopped_replicas:
        spec = spec.scaled(newest.stopped_replicas)
        check_replica_capacity(snapshot, newest.project, [spec], record.spec.networks)
    if spec.keeps_containers:
        force = find_revision(snapshot, newest, running).spec.task.force
        edit = ServiceEdit(ChangeKind.UPDATED, with_force_counter(spec, force), is_in_place=True)
    else:
        force = newest.spec.task.force + 1
        edit = ServiceEdit(ChangeKind.REPLACED, with_force_counter(spec, force))
    if running == newest.revision:
        return dataclasses.replace(edit, is_restart=True)
    return dataclasses.replace(edit, reverted_from=running)


def find_running_spec(
    snapshot: Snapshot, record: ProjectRecord, newest: ServiceRecord
) -> tuple[int, ServiceSpec]:
    """Return the revision that a service runs, and its spec; after a rollback an older one."""
    rollout = snapshot.rollouts.get(ServiceKey(newest.project, newest.spec.name))
    running = target_revision(newest, rollout)
    if running == newest.revision:
        return running, newest.spec
    older = find_revision(snapshot, newest, running).spec
    return running, _prepare_older_spec(snapshot, record, older, newest.spec)


def revert_service(
    snapshot: Snapshot, project: str, service: str, to_revision: int | None, call: WriteContext
) -> Draft:
    """Give a service and its `pre_start` steps an older content; its replica count stays.

    Args:
        to_revision: The revision; None: the last one that served and was not reverted.
        call: `if_revision` is the service's revision number.

    Raises:
        DrayError: The service or the revision does not exist, or the service has another one.
    """
    record = find_writable_project(snapshot, project, dataclasses.replace(call, if_revision=None))
    newest = find_service(snapshot, project, service)
    check_revision(f"service {project}/{service}", call.if_revision, newest.revision)
    older = choose_revert_target(snapshot, newest, to_revision, call)
    edits = {}
    for target in (*list_earlier_steps(snapshot, older), older):
        record, prepared, edits[target.spec.name] = _revert_edit(snapshot, record, target)
    kept = [old.spec for name, old in services_of(snapshot, project).items() if name != service]
    request = ProjectSpec(project, (prepared,))
    merged = with_merged_backups(
        record.spec, record.spec.backups, request, kept, is_partial=True, is_revert=True
    )

    def reply(_: int, changes: tuple[ServiceChange, ...]) -> RevertServiceResponse:
        change = next(change for change in changes if change.service == service)
        return RevertServiceResponse(service=change, to_revision=older.revision)

    record = dataclasses.replace(record, spec=merged)
    return _draft_checked_write(snapshot, call, record, edits, reply)


def _revert_edit(
    snapshot: Snapshot, record: ProjectRecord, older: ServiceRecord
) -> tuple[ProjectRecord, ServiceSpec, ServiceEdit]:
    """Return the project with a revision's files, and the spec and the edit that restore it."""
    service = older.spec.name
    newest = find_service(snapshot, older.project, service)
    files = list_mounted_files(snapshot, older)
    declared, restored = declare_missing_files(snapshot, record.spec, files)
    record = dataclasses.replace(record, spec=declared, contents=(*record.contents, *restored))
    prepared = _prepare_older_spec(snapshot, record, older.spec, newest.spec)
    changed = service_changes(
        dataclasses.replace(record.spec, services=(newest.spec,)),
        dataclasses.replace(record.spec, services=(prepared,)),
    )
    new_files = describe_changed_files(list_mounted_files(snapshot, newest), files)
    edit = ServiceEdit(ChangeKind.UNCHANGED)
    if effect := add_file_changes(changed.get(service), new_files):
        kind, changes = effect
        if kind is ChangeKind.REPLACED and _has_same_task_spec(prepared, newest.spec):
            prepared = with_force_counter(prepared, newest.spec.task.force + 1)
        edit = ServiceEdit(kind, prepared, changes, older.revision, files=files)
        edit = _keep_serving_tasks(snapshot, newest, edit)
    elif _is_failed_revert(snapshot, newest):
        prepared = with_force_counter(prepared, newest.spec.task.force + 1)  # retries that revert
        edit = ServiceEdit(ChangeKind.REPLACED, prepared, (), older.revision)
    else:  # it must not report success if only a file that is gone differs
        check_files_are_kept(snapshot, older)
    return record, prepared, edit


def _prepare_older_spec(
    snapshot: Snapshot, record: ProjectRecord, older: ServiceSpec, newest: ServiceSpec
) -> ServiceSpec:
    """Return an older revision's spec as it is stored again.

    Raises:
        DrayError: Its ports are taken, or something that it needs is gone.
    """
    spec = with_current_replicas(build_rollback_spec(older, newest), newest)
    (prepared,) = assign_published_ports(snapshot, record.spec.name, [spec])
    _check_references(record.spec, prepared)
    return prepared


def _check_references(project: ProjectSpec, service: ServiceSpec) -> None:
    """Refuse a revision that needs a network, volume, config or secret that is gone."""
    try:
        check_project(
            _without_stored_network_options(dataclasses.replace(project, services=(service,)))
        )
    except InvalidRequest as error:
        raise FailedPrecondition(
            f"the older revision can no longer run: {error.message}",
            hint="deploy a file that has it",
        ) from error


def _services_reply_maker(reply: type[Any]) -> ReplyMaker:
    """Return a function that builds a response with the revision and one entry per service."""
    return lambda revision, changes: reply(revision=revision, services=changes)
