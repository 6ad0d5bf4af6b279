"""Converts `x-dray.backup` to backup policies, and locates the problems of replicated volumes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from itertools import chain
from typing import Final

from dray.compose.canonical.short_syntax import ShortSyntaxError, split_command
from dray.compose.project.containers.container import convert_environment
from dray.compose.project.extensions.schedule import (
    expand_shorthand,
    parse_schedule,
    parse_time_zone,
)
from dray.compose.project.extensions.xdray import validate_keys
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import MOUNT_KEYS, REPLICATION_KEYS, X_DRAY_KEY
from dray.data.backups import (
    find_policy_problems,
    find_service_problems,
    normalize_volume,
)
from dray.data.replication import (
    EVERY_WITHOUT_COPIES,
    find_replication_problems,
    find_value_problems,
)
from dray.data.retention import COUNT_KEYS
from dray.model import ONLY_BY_HAND, BackupPolicy, Hook, ProjectSpec, Retention
from dray.model.retention import DEFAULT_RETENTION, split_retention

_DEFAULTS: Final = BackupPolicy("", "")
_END_MARKER: Final = "\0"


def with_backups(
    root: ConfigCursor, project: ProjectSpec, disabled: Collection[str]
) -> ProjectSpec:
    """Return the project with its backup policies, and record their problems.

    Args:
        root: The whole config.
        project: Its converted services and volumes.
        disabled: The services that no active profile enables.
    """
    policies: dict[str, BackupPolicy] = {}
    cursors: dict[str, ConfigCursor] = {}
    for volume, cursor in chain(_find_in_volumes(root), _find_in_mounts(root)):
        policy = _convert_policy(volume, cursor)
        first = policies.setdefault(normalize_volume(volume), policy)
        cursors.setdefault(volume, cursor)
        if replace(policy, volume=first.volume) != first:
            other = cursors[first.volume].path[1]
            cursor.report_deploy_error(
                f"differs from the policy that {other} has for {volume}", "keep one of them"
            )
    backups = tuple(sorted(policies.values(), key=lambda policy: policy.volume))
    project = replace(project, backups=backups)
    for problem in chain(
        find_policy_problems(project),
        *(find_service_problems(policy, project.services, disabled) for policy in backups),
    ):
        cursor = cursors[problem.policy.volume]
        cursor = cursor.child(problem.key) if problem.key else cursor
        if cursor.path not in root.state.error_paths:
            cursor.report_deploy_error(problem.message, problem.hint)
    return project


def _find_in_volumes(root: ConfigCursor) -> Iterator[tuple[str, ConfigCursor]]:
    """Yield the key and the `backup` of each volume; `convert_volume` has validated its keys."""
    for key, volume in root.child("volumes").entries():
        cursor = volume.child(X_DRAY_KEY, "backup")
        if cursor.is_set and cursor.path not in root.state.error_paths_and_ancestors:
            yield key, cursor


def _find_in_mounts(root: ConfigCursor) -> Iterator[tuple[str, ConfigCursor]]:
    """Yield the source and the valid `backup` of each bind mount."""
    for _, service in root.child("services").entries():
        for mount in service.child("volumes").items():
            extensions = mount.child(X_DRAY_KEY)
            extensions.mark_as_read()
            cursor = extensions.child("backup")
            if report_replication_on_mount(mount):
                continue
            if not validate_keys(extensions, MOUNT_KEYS) or not cursor.is_set:
                continue
            source = mount.child("source").as_str()
            if problem := _find_mount_problem(mount.child("type").as_str(), source):
                cursor.report_deploy_error(*problem)
            else:
                yield source, cursor


def _find_mount_problem(kind: str, source: str) -> tuple[str, str] | None:
    if kind == "bind":
        is_absolute = source.startswith("/")
        return None if is_absolute else ("needs a source that is an absolute path", "")
    if kind == "volume" and source:
        return "is not for the mount of a named volume", f"put it under `volumes:`, in {source}"
    if kind == "volume":
        return (
            "cannot back up an anonymous volume",
            "name it, and set x-dray.backup under `volumes:`",
        )
    return f"cannot back up a mount of type {kind}", "use a named volume or a bind mount"


def _convert_policy(volume: str, cursor: ConfigCursor) -> BackupPolicy:
    if cursor.value in (False, "false"):
        return BackupPolicy(volume, "", ONLY_BY_HAND)
    schedule, verify, timezone = _convert_schedules(cursor)
    is_consistent = cursor.child("consistent").as_bool(default=True)
    if not is_consistent and cursor.child("pause").is_set:
        cursor.child("pause").report_ignored("`consistent: false` pauses nothing")
    keep, keep_tiers = split_retention(_convert_retention(cursor.child("keep")))
    return BackupPolicy(
        volume=volume,
        target=cursor.child("to").as_str(),
        schedule=schedule,
        timezone=timezone,
        keep=keep,
        keep_tiers=keep_tiers,
        verify=verify,
        pause_s=cursor.child("pause").as_duration_s(_DEFAULTS.pause_s),
        is_consistent=is_consistent,
        service=cursor.child("service").as_str(),
        before=_convert_hook(cursor.child("before")),
        after=_convert_hook(cursor.child("after")),
        hook_timeout_s=cursor.child("hook_timeout").as_duration_s(_DEFAULTS.hook_timeout_s),
    )


def _convert_retention(cursor: ConfigCursor) -> Retention:
    if not isinstance(cursor.value, Mapping):
        return Retention(cursor.as_int()) if cursor.is_set else DEFAULT_RETENTION
    counts = {key: cursor.child(key).as_int() for key in COUNT_KEYS}
    return Retention(within_s=cursor.child("within").as_duration_s(), **counts)


def _convert_schedules(cursor: ConfigCursor) -> tuple[str, str, str]:
    """Return `schedule` and `verify` in their normal form, and the time zone of both."""
    schedule, timezone = expand_shorthand(_DEFAULTS.schedule), ""
    if cursor.child("schedule").is_set:
        schedule, timezone = parse_schedule(cursor.child("schedule"))
    if (zone := cursor.child("timezone")).is_set:
        timezone = parse_time_zone(zone, zone.as_str())
    if not cursor.child("verify").is_set:
        return schedule, "", timezone
    verify, verify_zone = parse_schedule(cursor.child("verify"))
    if verify_zone not in ("", timezone):
        cursor.child("verify").report_load_error(
            "has another time zone than `schedule`", "set `timezone`, which applies to both"
        )
    return schedule, verify, timezone


def _convert_hook(cursor: ConfigCursor) -> Hook | None:
    if not cursor.is_set:
        return None
    if not isinstance(cursor.value, dict):
        return Hook(_convert_command(cursor))
    return Hook(
        command=_convert_command(cursor.child("command")),
        user=cursor.child("user").as_str(),
        privileged=cursor.child("privileged").as_bool(),
        working_dir=cursor.child("working_dir").as_str(),
        environment=convert_environment(cursor.child("environment")),
    )


def _convert_command(cursor: ConfigCursor) -> tuple[str, ...]:
    """Return the arguments of a list, or of a string that needs no shell.

    Compose drops everything after a shell operator. Here that would turn `pg_dump > dump.sql` into
    a hook that succeeds and writes no dump.
    """
    if not isinstance(cursor.value, str):
        return cursor.as_strings()
    try:
        words = split_command(f"{cursor.value} {_END_MARKER}")
    except ShortSyntaxError as error:
        cursor.report_load_error(str(error))
        return ()
    if words[-1:] != [_END_MARKER]:
        cursor.report_load_error(
            "has a shell operator, but does not run in a shell", 'write it as [sh, -c, "COMMAND"]'
        )
    return tuple(words[:-1])


def report_replication_problems(
    root: ConfigCursor, project: ProjectSpec, is_local_path: Callable[[str], bool]
) -> None:
    """Record the problems of `copies`, `every` and `volume_loss`.

    Bind mounts of local paths are left to the scheduler: `dray up` may replace them by copies.
    """
    state = root.state
    # After an invalid key the defaults were used, which would cause misleading conflicts.
    conflicts = (
        ()
        if state.load_errors
        else find_replication_problems(project.volumes, project.services, is_local_path)
    )
    for path, message, hint in chain(find_value_problems(project), conflicts):
        root.child(*path).report_deploy_error(message, hint)
    for volume in project.volumes:
        every = root.child("volumes", volume.key, X_DRAY_KEY, "every")
        is_valid = every.path[:-1] not in state.error_paths_and_ancestors
        if volume.copies == 1 and every.is_set and is_valid:  # the default value, spelled out
            every.report_deploy_error(*EVERY_WITHOUT_COPIES)


def report_replication_on_mount(mount: ConfigCursor) -> bool:
    """Record `copies` and `every` on a mount as errors; return whether it has either."""
    cursors = (mount.child(X_DRAY_KEY, key_spec.name) for key_spec in REPLICATION_KEYS)
    misplaced = [cursor for cursor in cursors if cursor.is_set]
    for cursor in misplaced:
        kind, source = mount.child("type").as_str(), mount.child("source").as_str()
        if kind == "volume" and source:
            cursor.report_load_error(
                "is not for the mount of a named volume", f"put it under `volumes:`, in {source}"
            )
        else:
            what = "an anonymous volume" if kind == "volume" else f"a {kind} mount"
            cursor.report_load_error(
                f"cannot replicate {what}", "use a named volume, and set it under `volumes:`"
            )
    return bool(misplaced)
