"""Runs a restore from a client's file as an operation, so that it holds its volume.

Only the leader that has the client's stream can do the work. Any other ends the operation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from dray.errors import DrayError, ErrorCode
from dray.scheduler.features.volumes.attempt import Attempt, Report
from dray.scheduler.features.volumes.core.facts import key_of
from dray.scheduler.features.volumes.core.operations import Kind, raise_if_failed
from dray.scheduler.features.volumes.core.restore_plan import build_restored_pin
from dray.scheduler.features.volumes.runner import Runner
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.volume_records import VolumeOperation


async def restore_from_client(
    runner: Runner, pin: VolumePin, user: str, send: Callable[[], Awaitable[int]]
) -> int:
    """Call `send` while no task or other operation can use a volume; return its result.

    Raises:
        DrayError: The volume is busy, `send` has failed, or the operation was cancelled.
    """
    is_held = asyncio.Event()

    async def send_when_held() -> int:
        await is_held.wait()
        return await send()

    async def upload() -> None:
        is_held.set()
        await asyncio.wait({sending})
        if sending.cancelled():
            raise DrayError("the client has disconnected", code=ErrorCode.ABORTED, retryable=False)
        try:
            sending.result()
        except DrayError as error:  # the stream cannot be read again
            raise DrayError(
                error.message, code=error.code, retryable=False, hint=error.hint
            ) from error

    sending, report = (
        asyncio.create_task(send_when_held(), name="volume upload"),
        Report(upload=upload),
    )
    try:
        intent = VolumeOperation(kind=Kind.UPLOAD, node_id=pin.node_id, by=user)
        operation_id = await runner.start([key_of(pin)], intent, report)
        raise_if_failed(await runner.follow(key_of(pin), operation_id))
        return sending.result()
    finally:
        report.upload = None
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)


async def receive_file(attempt: Attempt) -> None:
    """Let the client send its file, then retire the replicas: a failover would undo the restore."""
    if attempt.report.upload is None:
        raise DrayError("the client has disconnected", code=ErrorCode.ABORTED, retryable=False)
    await attempt.report.upload()
    key, origin = key_of(attempt.pins[0]), f"restore-{attempt.operation.operation_id}"
    await attempt.finish(
        lambda view: ([build_restored_pin(view, key, attempt.node_id, origin)], ())
    )
