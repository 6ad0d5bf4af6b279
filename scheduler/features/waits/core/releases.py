"""Says which release each service runs after a deployment has failed."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Final

from dray.model import JOB_KINDS
from dray.views import ChangeKind, RolloutState, Service, ServiceChange, SlotState
from dray.views.text import join_truncated

_NAMES_SHOWN_MAX: Final = 100
_ROLLBACK_STATES: Final = frozenset({RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK})


class _Release(enum.Enum):
    NEW = "new release"
    NEW_NOT_READY = "new release, not ready"
    MIXED = "update unfinished"
    PREVIOUS = "previous release"
    JOB_DONE = "ran with the new release"
    REMOVED = "removed"


def describe_releases(
    project: str, changes: Sequence[ServiceChange], services: Mapping[str, Service]
) -> list[str]:
    """Return lines that group the changed services by release, and say how to bring all back."""
    if all(change.kind is ChangeKind.CREATED for change in changes):  # there is no other release
        return []
    names: dict[_Release, list[str]] = {}
    to_revert = []
    for change in changes:
        if change.kind not in (ChangeKind.UNCHANGED, ChangeKind.KEPT):
            service = services.get(change.service)
            release = _find_release(change, service)
            names.setdefault(release, []).append(change.service)
            is_undone = _get_rollout_state(change, service) in _ROLLBACK_STATES
            if not is_undone and release is not _Release.JOB_DONE:  # no revert undoes a job's work
                to_revert.append(change.service)
    lines = [
        f"{kind.value}: {join_truncated(sorted(names[kind]), _NAMES_SHOWN_MAX)}"
        for kind in _Release
        if kind in names
    ]
    if listed := join_truncated(sorted(to_revert), _NAMES_SHOWN_MAX):
        lines.append(f"`dray revert -p {project}` returns {listed} to the previous release")
    return lines


def _get_rollout_state(change: ServiceChange, service: Service | None) -> RolloutState | None:
    rollout = service.rollout if service else None
    return rollout.state if rollout and rollout.to_revision >= change.revision else None


def _find_release(change: ServiceChange, service: Service | None) -> _Release:
    if change.kind is ChangeKind.REMOVED:
        return _Release.REMOVED
    state = _get_rollout_state(change, service)
    if service is None or state is RolloutState.ROLLING_BACK:
        return _Release.MIXED
    if state is RolloutState.ROLLED_BACK:
        return _Release.PREVIOUS
    if service.is_converged:
        return _Release.JOB_DONE if service.record.spec.mode.kind in JOB_KINDS else _Release.NEW
    if service.rollout is None or state not in (RolloutState.RUNNING, RolloutState.PAUSED):
        return _Release.NEW_NOT_READY
    is_untouched = state is RolloutState.RUNNING and not service.rollout.updated
    is_running = all(count.state is SlotState.RUNNING for count in service.slots)
    if service.awaits_ports:  # such a container runs, but serves no release
        return _Release.MIXED
    return _Release.PREVIOUS if is_untouched and is_running else _Release.MIXED
