"""Decides which files a new revision names, and how many revisions keep theirs.

Revisions whose tasks are interchangeable (`keeps_tasks_of`) name the same files: one with other
files gets another `force` counter. So the planner needs no knowledge of contents.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Final

from dray.cluster.revisions import list_changed_files, list_file_keys
from dray.errors import FailedPrecondition
from dray.model import (
    ConfigSpec,
    ContentKind,
    ContentRef,
    ProjectSpec,
    SecretSpec,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
)
from dray.scheduler.planning.rollout import target_revision
from dray.scheduler.state.core.lookup import revisions_of
from dray.scheduler.state.core.revision_files import list_mounted_files, with_named_files
from dray.scheduler.store.core.revisions import format_content_path, index_contents
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

KEPT_FILES_BYTES_MAX: Final = 67_108_864  # of all kept revisions of a project, or of two each
ABANDONED_ROLLOUT_STATES: Final = frozenset(
    {RolloutState.PAUSED, RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK}
)
_RESTORE_HINT: Final = "restore the file, and run `dray up`"


def choose_files(
    snapshot: Snapshot, project: str, spec: ServiceSpec, sent: Iterable[ContentRef]
) -> tuple[ContentRef, ...]:
    """Return the files of an applied service.

    It gets the contents that the apply has sent. Otherwise it keeps those that it runs with, which
    after a rollback or a revert are not the project's last ones.
    """
    key, record = ServiceKey(project, spec.name), snapshot.projects.get(project)
    running: tuple[ContentRef, ...] = ()
    if newest := snapshot.services.get(key):
        number = target_revision(newest, snapshot.rollouts.get(key))
        running = list_mounted_files(snapshot, snapshot.service_revision(key, number) or newest)
    if not (keys := list_file_keys(spec, running)):
        return ()
    known = index_contents((*(record.contents if record else ()), *running, *sent))
    return tuple(known[file_key] for file_key in keys if file_key in known)


def with_distinct_counter(
    spec: ServiceSpec, files: Collection[ContentRef], history: Collection[ServiceRecord]
) -> ServiceSpec:
    """Return a new revision's spec, so that it keeps no task that has other files."""
    for other in history:
        known = (ref for ref in other.files if ref.digest)
        if list_changed_files(known, files) and spec.keeps_tasks_of(other.spec):
            return with_force_counter(spec, 1 + max(record.spec.task.force for record in history))
    return spec


def with_counter_of_serving_tasks(
    snapshot: Snapshot,
    newest: ServiceRecord,
    spec: ServiceSpec,
    files: Collection[ContentRef],
    changed_contents: Iterable[str],
) -> ServiceSpec:
    """Return a spec that keeps the tasks from before a failed update, if it has their files.

    Args:
        changed_contents: The paths of the contents in which it differs from `newest`.
    """
    key = ServiceKey(newest.project, newest.spec.name)
    rollout = snapshot.rollouts.get(key)
    if rollout is None or rollout.state not in ABANDONED_ROLLOUT_STATES:
        return spec
    serving = snapshot.service_revision(key, rollout.from_revision)
    if serving is None or rollout.to_revision != newest.revision:
        return spec
    failed = [
        other for other in revisions_of(snapshot, newest) if other.revision > serving.revision
    ]
    changed = {*changed_contents, *(path for other in failed for path in other.changed_contents)}
    lacks_a_secret = not changed.issubset(map(format_content_path, files))
    if lacks_a_secret or list_changed_files(with_named_files(snapshot, serving).files, files):
        return spec
    restored = with_force_counter(spec, serving.spec.task.force)
    return restored if restored.keeps_tasks_of(serving.spec) else spec


def with_force_counter(service: ServiceSpec, force: int) -> ServiceSpec:
    """Return a service with a `force` counter; changing it replaces all tasks."""
    if service.task.force == force:
        return service
    return replace(service, task=replace(service.task, force=force))


def declare_missing_files(
    snapshot: Snapshot, spec: ProjectSpec, files: Iterable[ContentRef]
) -> tuple[ProjectSpec, tuple[ContentRef, ...]]:
    """Return `spec` with the files that the stored project has lost, and their contents."""
    projects = (spec, snapshot.projects[spec.name].spec)
    declared = {(ContentKind.CONFIG, config.key) for one in projects for config in one.configs}
    declared |= {(ContentKind.SECRET, secret.key) for one in projects for secret in one.secrets}
    missing = tuple(ref for key, ref in index_contents(files).items() if key not in declared)
    if not missing:
        return spec, ()
    of_others = {
        config.name
        for name, other in snapshot.projects.items()
        for config in other.spec.configs
        if name != spec.name and not config.external
    }
    configs, secrets = list(spec.configs), list(spec.secrets)
    for ref in missing:
        if ref.kind is ContentKind.CONFIG:
            is_external, driver = ref.name in of_others, ref.template_driver
            configs.append(ConfigSpec(ref.key, ref.name, is_external, template_driver=driver))
        else:
            secrets.append(SecretSpec(ref.key, ref.name))
    configs.sort(key=lambda config: config.key)
    secrets.sort(key=lambda secret: secret.key)
    return replace(spec, configs=tuple(configs), secrets=tuple(secrets)), missing


def list_gone_file_warnings(snapshot: Snapshot, reverted: ServiceRecord) -> list[str]:
    """Warn if a revert gets the project's last content of a file, since its own is gone."""
    key = ServiceKey(reverted.project, reverted.spec.name)
    older = snapshot.service_revision(key, ServiceRevision(reverted.reverted_from))
    text = _describe_gone_files(snapshot, older) if older else ""
    return [f"{text}; {_RESTORE_HINT}"] if text else []


def check_files_are_kept(snapshot: Snapshot, older: ServiceRecord) -> None:
    """Raise `FailedPrecondition` if an earlier release of dray has not kept a revision's files."""
    if text := _describe_gone_files(snapshot, older):
        raise FailedPrecondition(text, hint=_RESTORE_HINT)


def _describe_gone_files(snapshot: Snapshot, older: ServiceRecord) -> str:
    if not (keys := [ref.key for ref in with_named_files(snapshot, older).files if not ref.digest]):
        return ""
    return (
        f"an earlier release of dray has not kept the content of {', '.join(keys[:5])} "
        f"in revision {older.revision} of {older.project}/{older.spec.name}"
    )


def count_revisions_within_limit(histories: Iterable[Sequence[ServiceRecord]]) -> int | None:
    """Return how many revisions of each service may keep their files; None: all.

    Args:
        histories: The revisions of each of a project's services, newest first.
    """
    counted: set[tuple[ContentKind, str, bytes]] = set()
    size_bytes = 0
    for count, records in enumerate(zip_longest(*histories)):
        for ref in (ref for record in filter(None, records) for ref in record.files):
            if (ref.kind, ref.key, ref.digest) not in counted:
                counted.add((ref.kind, ref.key, ref.digest))
                size_bytes += ref.size_bytes
        if size_bytes > KEPT_FILES_BYTES_MAX:
            return max(2, count)
    return None
