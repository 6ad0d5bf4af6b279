"""Says which stored operations of the cluster exclude each other.

The operations of a single volume have their own table, in `features/volumes/core/operations.py`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from dray.errors import FailedPrecondition
from dray.model import StoreRevision
from dray.scheduler.store.core.keys import REBOOT_KEY, UPGRADE_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField


class LongOperation(enum.Enum):
    """An operation that the leader carries out in steps."""

    REBOOT = enum.auto()
    UPGRADE = enum.auto()
    ROLLBACK = enum.auto()
    """Of an upgrade; while it runs, it counts as one."""
    IMPORT = enum.auto()
    """From `docker compose`, or the return to it."""


_REFUSED_DURING: Final[Mapping[LongOperation, tuple[LongOperation, ...]]] = {
    LongOperation.REBOOT: (LongOperation.REBOOT, LongOperation.UPGRADE, LongOperation.IMPORT),
    LongOperation.UPGRADE: (LongOperation.REBOOT, LongOperation.IMPORT),
    LongOperation.ROLLBACK: (LongOperation.REBOOT,),  # the new release may be why an import hangs
    LongOperation.IMPORT: (LongOperation.REBOOT, LongOperation.UPGRADE),
}
_KEYS: Final = {LongOperation.REBOOT: REBOOT_KEY, LongOperation.UPGRADE: UPGRADE_KEY}


class RunningOperation(NamedTuple):
    """An operation that has not ended, with the message and the hint of what it refuses."""

    kind: LongOperation
    message: str
    hint: str


def list_obstacles(snapshot: Snapshot, operation: LongOperation) -> list[RunningOperation]:
    """Return the running operations that exclude one."""
    return [other for other in _list_running(snapshot) if other.kind in _REFUSED_DURING[operation]]


def check_may_start(snapshot: Snapshot, operation: LongOperation) -> tuple[Compare, ...]:
    """Return the conditions that keep a concurrent reboot or upgrade from starting too.

    Raises:
        FailedPrecondition: Another operation excludes this one.
    """
    if obstacles := list_obstacles(snapshot, operation):
        raise FailedPrecondition(obstacles[0].message, hint=obstacles[0].hint)
    others = set(_REFUSED_DURING[operation]) - {operation}
    return tuple(
        Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions.get(key, StoreRevision(0)))
        for kind, key in _KEYS.items()
        if kind in others
    )


def _list_running(snapshot: Snapshot) -> Iterator[RunningOperation]:
    if snapshot.reboot and snapshot.reboot.is_running:
        hint = "`dray cluster reboot --resume` follows that, and `--stop` stops it"
        yield RunningOperation(LongOperation.REBOOT, "the hosts are being rebooted", hint)
    if snapshot.upgrade and snapshot.upgrade.is_running:
        hint = "see `dray cluster upgrade`"
        yield RunningOperation(LongOperation.UPGRADE, "dray is being upgraded", hint)
    for project, takeover in sorted(snapshot.takeovers.items()):
        # One that is stuck, on a dead node for example, must not keep all hosts from their updates.
        if takeover.is_running and not takeover.problem:
            text = f"project {project} is being imported from `docker compose`, or returned to it"
            hint = f"`dray import compose {project}` waits for that"
            yield RunningOperation(LongOperation.IMPORT, text, hint)
