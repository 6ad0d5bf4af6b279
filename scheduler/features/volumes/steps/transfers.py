"""Moves a plain volume: copies it, compares both copies, and removes the old one.

Nodes read their manifests from their file systems, not from the archive that carries the files.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from typing import Final

from dray.cluster.relay_messages import OpenRelay
from dray.errors import DeadlineExceeded, FailedPrecondition, NotFound, PeerMisbehaved
from dray.names import NodeId
from dray.scheduler.features.volumes.attempt import Attempt, list_running_pins
from dray.scheduler.features.volumes.core.facts import key_of
from dray.scheduler.features.volumes.core.moves import check_move
from dray.scheduler.features.volumes.layer_checks import require_no_layer_database
from dray.scheduler.features.volumes.start_checks import prepare_target
from dray.scheduler.features.volumes.term import PinChange, Term
from dray.scheduler.planning.reconcile.data.copies import pin_after_copy_removed, pin_volume_to_node
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.views import (
    CopyOptions,
    StorageAnswer,
    StorageQuery,
    StorageRemoval,
    StorageRemoved,
    StoredVolume,
    TaskTarget,
    VolumeTarget,
)
from dray.volume_archive.entries import (
    MANIFEST_HEADER,
    FileEntry,
    describe_manifest_difference,
    display_path,
)

CONTENT_PATH: Final = "/."  # of the volume, without a directory around it
_LISTING_TIMEOUT_S: Final = 60.0
_REMOVAL_TIMEOUT_S: Final = 1_800.0
_MANIFEST_LINE_BYTES_MAX: Final = 16 * 1_048_576  # a path, with all its extended attributes
_UNDELETABLE_FILE_FLAGS: Final = frozenset({"schg", "sappnd"})  # immutable, append only


# ---- the steps


async def check_target(attempt: Attempt) -> None:
    """Check that the node lacks the volume: whatever it has from now on is this move's copy."""
    term, name = attempt.term, attempt.pins[0].volume
    if name in await list_stored_volumes(term, attempt.node_id):
        raise FailedPrecondition(
            f"{term.view().name_of(attempt.node_id)} has a volume of this name already",
            hint="see `dray volume ls`; `dray volume failover VOLUME --from NODE` switches to it",
        )
    view = term.view()
    running = {
        task.slot.service_key for _, task in list_tasks(view.snapshot, key_of(attempt.pins[0]))
    }
    if obstacle := await prepare_target(attempt, sorted(running)):
        raise FailedPrecondition(
            obstacle, hint="nothing was stopped; correct that, or choose another node"
        )
    await require_no_layer_database(attempt)
    await attempt.finish()


async def copy(attempt: Attempt) -> None:
    """Copy the volume; the node replaces an earlier attempt's copy only by a complete one."""
    term, pin = attempt.term, attempt.pins[0]
    await _confirm_unused(attempt)
    snapshot = term.view().snapshot
    spec = check_move(snapshot, term.view().observed.nodes, key_of(pin), attempt.node_id)
    old = _locate(attempt, pin.node_id)
    new = replace(
        _locate(attempt, attempt.node_id), is_emptied=True, made=spec, is_adopted=pin.is_adopted
    )
    reading = CopyOptions(TaskTarget(), CONTENT_PATH, volume=old, is_exact=True)
    writing = CopyOptions(TaskTarget(), CONTENT_PATH, keep_owner=True, volume=new)
    await term.environment.transfers.copy(
        (pin.node_id, OpenRelay(copy_from=reading)),
        (attempt.node_id, OpenRelay(copy_to=writing)),
        f"volume {pin.volume}",
        attempt.count,
    )
    await attempt.finish()


async def compare_and_switch(attempt: Attempt) -> None:
    """Make the copy the current one if it equals the original, which nothing uses."""
    pin, node_id = attempt.pins[0], attempt.node_id
    await compare_copies(
        attempt.term.environment.relays,
        (pin.node_id, _locate(attempt, pin.node_id)),
        (node_id, _locate(attempt, node_id)),
    )
    await _confirm_unused(attempt)

    def build(view: ReplicationView) -> PinChange:
        snapshot, key = view.snapshot, key_of(pin)
        check_move(snapshot, view.observed.nodes, key, node_id)
        return [pin_volume_to_node(snapshot, key, node_id, view.now_unix_s, is_made=True)], ()

    await attempt.finish(build)


async def remove_source(attempt: Attempt) -> None:
    """Remove the original, which the switch has recorded as the newest stale copy."""
    pin = attempt.pins[0]
    replaced = [c.node_id for c in pin.stale_copies if c.generation == pin.generation - 1]
    for node_id in replaced:
        await _remove_duplicate(attempt, node_id)

    def build(view: ReplicationView) -> PinChange:
        snapshot, nodes = view.snapshot, view.observed.nodes
        now = snapshot.volume_pins[key_of(pin)]
        return list(
            filter(None, (pin_after_copy_removed(snapshot, nodes, now, n) for n in replaced))
        ), ()

    await attempt.finish(build)


async def remove_copy(attempt: Attempt) -> None:
    """Remove what a failed move has left on its target."""
    await _remove_duplicate(attempt, attempt.node_id)
    await attempt.finish()


async def _remove_duplicate(attempt: Attempt, node_id: NodeId) -> None:
    """Remove a node's copy, but only while the current copy's node confirms that it has one."""
    term, pin = attempt.term, attempt.pins[0]
    assert node_id != pin.node_id, pin
    name = term.view().name_of(node_id)
    if pin.volume not in await list_stored_volumes(term, node_id):
        return
    if pin.volume not in await list_stored_volumes(term, pin.node_id):
        raise FailedPrecondition(f"{name} has the only copy")
    await term.confirm_pin(key_of(pin))  # a deposed leader must not act on its old view
    if not list_running_pins(term.view().snapshot, [key_of(pin)], attempt.operation.operation_id):
        raise FailedPrecondition("the volume was changed meanwhile")
    request = OpenRelay(remove_storage=StorageRemoval(volumes=(pin.volume,), has_moved=True))
    for result in await _query(term, node_id, request, _REMOVAL_TIMEOUT_S):
        if isinstance(result, StorageRemoved) and result.problem:
            raise FailedPrecondition(f"it stays on {name}: {result.problem}")


async def _confirm_unused(attempt: Attempt) -> None:
    pin = attempt.pins[0]
    stored = (await list_stored_volumes(attempt.term, pin.node_id)).get(pin.volume)
    if stored is None:
        raise NotFound(f"{attempt.term.view().name_of(pin.node_id)} no longer has {pin.volume}")
    require_no_kept_container(stored)
    if stored.users:
        raise FailedPrecondition(
            f"{', '.join(stored.users)} uses the volume",
            retryable=all("/" in user for user in stored.users),  # a task's is being removed
            hint="remove that container first, even if it has stopped",
        )


def require_no_kept_container(volume: StoredVolume) -> None:
    """Raise a retryable error until the node has removed a container that `docker start` finds."""
    if volume.has_kept_container:
        raise FailedPrecondition(f"a stopped container still has {volume.name}", retryable=True)


def _locate(attempt: Attempt, node_id: NodeId) -> VolumeTarget:
    pin = attempt.pins[0]
    return VolumeTarget(attempt.term.view().name_of(node_id), pin.volume, pin.project)


# ---- nodes


async def list_stored_volumes(term: Term, node_id: NodeId) -> dict[str, StoredVolume]:
    """Return the volumes that a node's engine has now, with the containers that mount them."""
    answers = await _query(term, node_id, OpenRelay(storage=StorageQuery()), _LISTING_TIMEOUT_S)
    return {v.name: v for item in answers if isinstance(item, StorageAnswer) for v in item.volumes}


async def _query(term: Term, node_id: NodeId, request: OpenRelay, timeout_s: float) -> list[object]:
    relays, name = term.environment.relays, term.view().name_of(node_id)
    try:
        async with asyncio.timeout(timeout_s), relays.open(node_id, request) as relay:
            responses: list[object] = [message async for message in relay.output()]
    except TimeoutError:
        raise DeadlineExceeded(f"node {name} has not responded for {timeout_s:g} s") from None
    if not responses:
        raise PeerMisbehaved(f"node {name} sent no response")
    return responses


async def compare_copies(
    relays: RelayBroker, source: tuple[NodeId, VolumeTarget], target: tuple[NodeId, VolumeTarget]
) -> None:
    """Compare two manifests as they arrive.

    Raises:
        FailedPrecondition: They differ, or the source could not be removed whole.
    """
    async with (
        contextlib.aclosing(_read_manifest(relays, *source)) as originals,
        contextlib.aclosing(_read_manifest(relays, *target)) as copies,
    ):
        while True:
            original, copied = await anext(originals, None), await anext(copies, None)
            if original is None and copied is None:
                return
            if original is not None and _UNDELETABLE_FILE_FLAGS.intersection(original.flags):
                raise FailedPrecondition(
                    f"{display_path(original.path)} is immutable or append-only, so the volume is "
                    "not moved",
                    hint="clear the attribute on its node with `chattr -i -a`",
                )
            left, right = filter(None, (original,)), filter(None, (copied,))
            if difference := describe_manifest_difference(left, right):
                raise FailedPrecondition(
                    f"the copy on {target[1].node} is not exact, so the volume stays on "
                    f"{source[1].node}: {difference}",
                    hint="stop what writes to the volume, then retry",
                )


async def _read_manifest(
    relays: RelayBroker, node_id: NodeId, volume: VolumeTarget
) -> AsyncGenerator[FileEntry]:
    options = CopyOptions(TaskTarget(), CONTENT_PATH, volume=volume, is_manifest=True)
    async with relays.open(node_id, OpenRelay(copy_from=options)) as relay:
        lines = _split_lines(relay.output())
        async with contextlib.aclosing(lines):
            if await anext(lines, b"") + b"\n" != MANIFEST_HEADER:
                raise PeerMisbehaved("the node sent no manifest")
            async for line in lines:
                yield FileEntry.decode(line)


async def _split_lines(pieces: AsyncIterator[object]) -> AsyncGenerator[bytes]:
    rest = b""
    async for piece in pieces:
        if not isinstance(piece, bytes) or len(rest) > _MANIFEST_LINE_BYTES_MAX:
            raise PeerMisbehaved("the node sent no manifest")
        *lines, rest = (rest + piece).split(b"\n")
        for line in lines:
            yield line
    if rest:
        raise PeerMisbehaved("the node's manifest is incomplete")
