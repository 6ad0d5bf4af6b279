"""Previews and starts backups and restores, and reports their progress to the browser.

The cluster stores such an operation and finishes it by itself. The browser only follows it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

from dray.cli.views.backups import describe_restore, format_backup, format_progress, format_saved
from dray.client import Client, Write
from dray.errors import DrayError, ErrorCode, Unavailable
from dray.views import BackupSelection, BackUpVolumeResponse, RestoreVolumeResponse

# They end the stream, for example when the user is removed, but not the operation.
_STREAM_ERROR_CODES: Final = (
    ErrorCode.UNAUTHENTICATED,
    ErrorCode.PERMISSION_DENIED,
)


@dataclass(frozen=True, slots=True)
class BackUpVolume:
    """Back up a volume now, to the target of its policy."""

    project: str
    volume: str


@dataclass(frozen=True, slots=True)
class RestoreVolume:
    """Replace a volume's data by a backup; without `node`, the cluster chooses where."""

    project: str
    volume: str
    backup_id: str
    node: str = ""


VolumeAction: TypeAlias = BackUpVolume | RestoreVolume
_Reply: TypeAlias = BackUpVolumeResponse | RestoreVolumeResponse
_Replies: TypeAlias = AsyncGenerator[_Reply]


class Preview(NamedTuple):
    """What an action would do; `pinned` are the parameters that hold it to that."""

    title: str
    lines: tuple[str, ...]
    pinned: Mapping[str, str]


async def preview_volume_action(action: VolumeAction, client: Client) -> Preview:
    """Return the effect of an action.

    Raises:
        DrayError: It would be refused.
    """
    name = f"{action.project}/{action.volume}"
    if isinstance(action, BackUpVolume):
        # A backup has no dry run. This call needs the same right, volume and target.
        backups = (await client.list_backups(action.project, action.volume)).backups
        last = f"The newest is {format_backup(backups[-1])}." if backups else "It is the first."
        effect = "Its services keep running, but may be paused for a moment."
        return Preview(f"Back up {name}", (effect, last), {})
    [plan] = [reply async for reply in _restore(action, client, Write(dry_run=True))]
    lines = [*describe_restore(name, name, plan)]
    if plan.previous_node == plan.node:
        lines.append("The present data is backed up first, so this can be undone.")
    return Preview(f"Restore {name}", tuple(lines), {"node": plan.node})


async def start_volume_action(
    action: VolumeAction, client: Client
) -> AsyncGenerator[tuple[str, str]]:
    """Have the cluster store an operation; return the reports about it.

    Each is a state and a text. The last one's state is "done", "failed" or "unknown".

    Raises:
        DrayError: It was refused.
    """
    replies: _Replies
    if isinstance(action, BackUpVolume):
        replies = client.back_up_volume(action.project, action.volume)
    else:
        replies = _restore(action, client, Write())
    async for first in replies:
        return _report(action, first, replies)
    raise Unavailable("the cluster has reported nothing about the operation")


def _restore(
    action: RestoreVolume, client: Client, write: Write
) -> AsyncGenerator[RestoreVolumeResponse]:
    selection = BackupSelection(action.backup_id)
    return client.restore_volume(action.project, action.volume, selection, write, node=action.node)


async def _report(
    action: VolumeAction, first: _Reply, replies: _Replies
) -> AsyncGenerator[tuple[str, str]]:
    results: list[str] = []
    reply: _Reply | None = first
    try:
        async with aclosing(replies):
            while reply is not None:
                if (saved := reply.saved) is not None and isinstance(action, RestoreVolume):
                    results.append(f"the replaced data is in {format_backup(saved.backup)}")
                elif saved is not None:
                    results.append(format_saved(saved))
                yield "running", format_progress(reply.progress) if reply.progress else ""
                reply = await anext(replies, None)
    except DrayError as error:
        is_broken = error.retryable or error.code in _STREAM_ERROR_CODES
        yield "unknown" if is_broken else "failed", str(error)
    else:
        yield "done", "; ".join(results)
