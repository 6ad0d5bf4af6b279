"""Asks the leader for a task's image from another node, and hands the archive to the task."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

import grpc

from dray.api.v1 import node_pb2
from dray.errors import DrayError, FailedPrecondition, NotFound, Unavailable
from dray.names import TaskId, id_bytes
from dray.node.agent.tasks.images import ArchiveLoader
from dray.node.session.stream import Session
from dray.utils.grpc_text import describe_grpc_failure

COPY_TIMEOUT_S: Final = 3_600.0


class PeerImages:
    """The tasks that wait for an image from another node."""

    def __init__(self, get_session: Callable[[], Session]) -> None:
        self._get_session = get_session
        self._loaders: dict[TaskId, ArchiveLoader] = {}

    async def fetch(self, task_id: TaskId, held_chains: Sequence[str], load: ArchiveLoader) -> None:
        """Have `load` called for each source until it succeeds; see `PeerImageFetcher`.

        Raises:
            NotFound: No node has it.
            Unavailable: There is no leader, or the copy was interrupted.
            DrayError: As `load`.
        """
        refusals: dict[str, DrayError] = {}  # by message, which is all that the leader returns

        async def load_transfer(archive: AsyncIterator[bytes]) -> None:
            try:
                await load(archive)
            except DrayError as error:
                refusals[error.message] = error
                raise

        self._loaders[task_id] = load_transfer
        try:
            await self._call_leader(task_id, held_chains)
        except Unavailable as error:
            raise refusals.get(error.message, error) from None
        finally:
            del self._loaders[task_id]

    async def receive(self, task_id: TaskId, archive: AsyncIterator[bytes]) -> None:
        """Load the archive of one source for a task that has asked for it."""
        if (load := self._loaders.get(task_id)) is None:
            raise FailedPrecondition("the task no longer waits for its image")
        await load(archive)

    async def _call_leader(self, task_id: TaskId, held_chains: Sequence[str]) -> None:
        """Ask for a copy and wait until it ends, on a connection that delays no assignment."""
        session = self._get_session()
        address, identity = session.get_connection().address, session.identity
        request = node_pb2.CopyImageRequest(
            node_id=id_bytes(identity.node_id),
            life=identity.life,
            task_id=id_bytes(task_id),
            held_chains=held_chains,
            accepts_relay=True,
        )
        try:
            async with session.settings.open_stub(address) as stub:
                call: Any = stub.CopyImage(request, timeout=COPY_TIMEOUT_S)
                await call.read()  # the archive comes through `receive`, so only the status is left
        except grpc.aio.AioRpcError as error:
            kind = NotFound if error.code() is grpc.StatusCode.NOT_FOUND else Unavailable
            raise kind(describe_grpc_failure(error.details())) from error
