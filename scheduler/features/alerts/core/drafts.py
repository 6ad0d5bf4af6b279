"""Validates and drafts the writes of alert targets and silences."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from dray.errors import AlreadyExists, InvalidRequest, NotFound, ResourceExhausted
from dray.model import StoreRevision
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.alerts.core.routing import list_silences
from dray.scheduler.state.core.lookup import find_node, find_project, find_service
from dray.scheduler.store.core.alert_records import AlertTargetRecord
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import alert_target_key, silence_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Operation, Put
from dray.views import (
    AlertTarget,
    RemoveAlertTargetResponse,
    SetAlertTargetResponse,
    SetSilenceResponse,
    Silence,
)

TARGETS_MAX: Final = 100
TARGETS_PER_PROBLEM_MAX: Final = 10  # of the cluster, and as many of each project
PROJECTS_MAX: Final = 100
URL_CHARS_MAX: Final = 4_096
SILENCES_MAX: Final = 100
SILENCE_MAX_S: Final = 365 * 86_400.0
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")


def check_url(url: str) -> None:
    """Refuse what cannot be one URL. No message repeats it, since it is a secret."""
    if len(url) > URL_CHARS_MAX:
        raise InvalidRequest(f"the URL is longer than {URL_CHARS_MAX:,} characters")
    if "://" not in url or not url.isprintable() or " " in url:
        raise InvalidRequest(
            "this is not one URL", hint="write it as SCHEME://…, and a space in it as %20"
        )


def find_target(snapshot: Snapshot, name: str) -> AlertTargetRecord:
    """Return an alert target, or raise `NotFound`."""
    if name not in snapshot.alert_targets:
        raise NotFound(f"there is no alert target {name[:100]}", hint="see `dray alert ls`")
    return snapshot.alert_targets[name]


def set_target(
    snapshot: Snapshot,
    target: AlertTarget,
    seal: Callable[[AlertTarget], AlertTargetRecord],
    call: WriteContext,
    *,
    may_replace: bool,
) -> Draft:
    """Add a target; `seal` returns its record with the encrypted URL.

    Raises:
        DrayError: It is refused.
    """
    target = replace(target, name=target.name or _choose_name(snapshot, target.service_name))
    if not _NAME.fullmatch(target.name):
        raise InvalidRequest(
            f"{target.name[:100]!r} is not a valid name", hint="use a-z, 0-9, - and _, at most 32"
        )
    if target.is_heartbeat and target.projects:
        raise InvalidRequest("a heartbeat is for the whole cluster, and takes no projects")
    if len(target.projects) > PROJECTS_MAX:
        raise InvalidRequest(f"an alert target has at most {PROJECTS_MAX} projects")
    if target.name in snapshot.alert_targets and not may_replace:
        raise AlreadyExists(
            f"alert target {target.name} exists already", hint="pass --replace to change it"
        )
    others = [item.target for name, item in snapshot.alert_targets.items() if name != target.name]
    for project in map(check_project_name, target.projects) if target.projects else [""]:
        count = sum(project in (other.projects or [""]) for other in others)
        if count >= TARGETS_PER_PROBLEM_MAX or len(others) >= TARGETS_MAX:
            raise ResourceExhausted(
                f"the cluster and each project have at most {TARGETS_PER_PROBLEM_MAX} alert "
                f"targets, and {TARGETS_MAX} in all"
            )
    key = alert_target_key(target.name)
    unchanged = _compare_unchanged(snapshot, key, f"alert target {target.name}", call)
    put = Put(key, encode(seal(target)))
    return Draft((unchanged,), (put,), snapshot, SetAlertTargetResponse(target=target))


def _choose_name(snapshot: Snapshot, service_name: str) -> str:
    base = re.sub(r"[^a-z0-9]", "", service_name.lower())[:24] or "alerts"
    names = itertools.chain([base], (f"{base}-{number}" for number in itertools.count(2)))
    return next(name for name in names if name not in snapshot.alert_targets)


def remove_target(snapshot: Snapshot, name: str, call: WriteContext) -> Draft:
    """Remove a target, also a damaged one.

    Raises:
        NotFound: There is none.
    """
    if not name or alert_target_key(name) not in snapshot.damaged:
        find_target(snapshot, name)
    key = alert_target_key(name)
    unchanged = _compare_unchanged(snapshot, key, f"alert target {name}", call)
    return Draft((unchanged,), (Delete(key),), snapshot, RemoveAlertTargetResponse())


def set_silence(snapshot: Snapshot, scope: Silence, duration_s: float, call: WriteContext) -> Draft:
    """Start, extend or end the silence of a scope, and remove some expired ones.

    Raises:
        DrayError: It is refused.
    """
    if not 0 <= duration_s <= SILENCE_MAX_S:
        raise InvalidRequest("a silence lasts at most a year")
    if (scope.node and scope.project) or (scope.service and not scope.project):
        raise InvalidRequest("a silence is for a project, a service of a project, or a node")
    active = {_key_of(item) for item in list_silences(snapshot, call.now_unix_s)}
    if _key_of(scope) not in active:  # else its project or node may be gone
        scope = _resolve_scope(snapshot, scope)
    key = _key_of(scope)
    if not duration_s and key not in active:
        raise NotFound("there is no such silence", hint="see `dray alert ls`")
    if len(active | {key}) > SILENCES_MAX:
        raise ResourceExhausted(f"a cluster has at most {SILENCES_MAX} silences")
    silence = replace(scope, until_unix_s=call.now_unix_s + duration_s, by=call.user)
    expired = sorted(set(map(_key_of, snapshot.silences.values())) - active - {key})[:10]
    writes: list[Operation] = [Put(key, encode(silence)) if duration_s else Delete(key)]
    writes += map(Delete, expired)
    compares = [_compare_unchanged(snapshot, key, "the silence", call)]
    compares += (Compare(k, CompareField.MOD_REVISION, snapshot.mod_revisions[k]) for k in expired)
    reply = SetSilenceResponse(silence=silence if duration_s else None)
    return Draft(tuple(compares), tuple(writes), snapshot, reply)


def _resolve_scope(snapshot: Snapshot, scope: Silence) -> Silence:
    """Refuse a misspelt name, which would silence nothing."""
    if scope.service:
        find_service(snapshot, scope.project, scope.service)
    elif scope.project:
        find_project(snapshot, scope.project)
    return replace(scope, node=find_node(snapshot, scope.node).name) if scope.node else scope


def _key_of(silence: Silence) -> str:
    return silence_key(silence.project, silence.service, silence.node)


def _compare_unchanged(snapshot: Snapshot, key: str, what: str, call: WriteContext) -> Compare:
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    check_revision(what, call.if_revision, revision)
    return Compare(key, CompareField.MOD_REVISION, revision)
