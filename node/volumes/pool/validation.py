"""Checks the names and ids of a replica command, which become paths."""

from __future__ import annotations

import re
from typing import Final

from dray.cluster.replication import ReplicaAction, ReplicaCommand
from dray.errors import InvalidRequest

__all__ = ["check_command", "check_volume_name"]

# Docker's characters. The lengths leave space for suffixes in a file name of 255 bytes.
_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,238}")
_SUFFIX: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,63}")
_SNAPSHOT_ID: Final = re.compile(r"[a-z0-9-]{1,64}")
_STREAMING: Final = (ReplicaAction.SEND, ReplicaAction.RECEIVE)


def check_volume_name(name: str) -> None:
    """Raise `InvalidRequest` unless a volume of that name can be in the pool."""
    _check(_NAME, name, "name of a replicated volume")


def check_command(command: ReplicaCommand) -> None:
    """Raise `InvalidRequest` if a command is malformed."""
    action, names = command.action, [volume.spec.name for volume in command.volumes]
    for name in (*names, *filter(None, [command.source])):
        check_volume_name(name)
    for snapshot_id in (
        *filter(None, (command.snapshot_id, command.parent_id)),
        *command.remove_ids,
    ):
        _check(_SNAPSHOT_ID, snapshot_id, "snapshot id")
    if action in (*_STREAMING, ReplicaAction.SNAPSHOT, ReplicaAction.CLONE):
        _check(_SNAPSHOT_ID, command.snapshot_id, "snapshot id")
    if command.suffix:
        _check(_SUFFIX, command.suffix, "suffix of a volume")
    if len(set(names)) != len(names):
        raise InvalidRequest(f"{action.name} names a volume twice")
    if (action in _STREAMING or command.source) and len(names) != 1:
        raise InvalidRequest(f"{action.name} needs exactly one volume")
    if action is ReplicaAction.SNAPSHOT and not names:
        raise InvalidRequest("SNAPSHOT needs a volume")
    if action is ReplicaAction.CLONE and not all(volume.lineage for volume in command.volumes):
        raise InvalidRequest("CLONE needs the lineage of each volume")


def _check(pattern: re.Pattern[str], text: str, kind: str) -> None:
    if not pattern.fullmatch(text):
        raise InvalidRequest(f"{text[:80]!r} is not a valid {kind}")
