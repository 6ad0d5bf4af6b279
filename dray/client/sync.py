"""Implements `SyncClient`, a blocking client for programs without an event loop.

    with SyncClient([HostPort("10.0.0.1", 7400)]) as client:
        for task in client.list_tasks("shop").tasks: …

A background thread runs an asyncio `Client`; each method blocks on the method of the same name. It
is thread-safe.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from types import TracebackType
from typing import Any, Self

from dray import views
from dray.addresses import HostPort
from dray.client.blocking import LoopThread
from dray.client.blocking_calls import BlockingCalls
from dray.client.channels import DEFAULT_LIMITS, ClientLimits
from dray.client.client import Client
from dray.client.streams import ExecSession
from dray.errors import DrayError
from dray.tls import Tls


class SyncExecSession:
    """A command that runs in a container; see `ExecSession`."""

    def __init__(self, session: ExecSession, owner: SyncClient) -> None:
        self._session = session
        self._sync_client = owner

    def send(self, message: views.ExecInput) -> None:
        """Send input, EOF, a terminal size or a signal; blocks under backpressure."""
        self._sync_client.thread.wait(self._session.send(message))

    def output(self) -> Iterator[views.ExecOutput]:
        """Yield the command's output; the last item carries its exit code."""
        return self._sync_client.iterate(self._session.output())


class SyncClient(BlockingCalls):
    """A blocking client of one cluster. Close it, or use it as a context manager.

    Attributes:
        client: The asyncio client behind it.
        thread: The thread whose event loop runs `client`.
    """

    _client_type: type[Client] = Client

    def __init__(
        self,
        hosts: Sequence[HostPort],
        *,
        tls: Tls | None = None,
        insecure: bool = False,
        limits: ClientLimits = DEFAULT_LIMITS,
    ) -> None:
        """Make a client; it connects on first use. The arguments are those of `Client`."""

        @asynccontextmanager
        async def open_client() -> AsyncIterator[Client]:
            async with self._client_type(
                hosts, tls=tls, insecure=insecure, limits=limits
            ) as client:
                yield client

        self._open(open_client())

    @classmethod
    def from_connection(cls, connection: AbstractAsyncContextManager[Client]) -> Self:
        """Wrap the client that a context manager yields; closing leaves that context."""
        instance = cls.__new__(cls)
        instance._open(connection)
        return instance

    def _open(self, connection: AbstractAsyncContextManager[Client]) -> None:
        self.thread = LoopThread()
        self._connection = connection
        self._close_lock = threading.RLock()
        try:
            self.client = self.thread.wait(_enter_context(connection))
        except BaseException:
            self.thread.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        # The connection may know why a call has failed, and raise a more specific error.
        self._close(error if isinstance(error, DrayError) else None)

    def close(self) -> None:
        """Close all connections and stop the thread. Idempotent."""
        self._close(None)

    def _close(self, error: DrayError | None) -> None:
        with self._close_lock:
            try:
                if self.thread.is_running:
                    self.thread.wait(_exit_context(self._connection, error))
            finally:
                self.thread.close()

    def copy_to_task(
        self, options: views.CopyOptions, archive: Iterator[bytes]
    ) -> views.CopyToTaskResponse:
        """Unpack a tar archive in a container; see `Client.copy_to_task`."""
        return self.thread.wait(self.client.copy_to_task(options, _as_async_iterator(archive)))

    def load_image(
        self,
        node: str,
        image: views.ImageIdentity,
        archive: Iterator[bytes],
        *,
        project: str = "",
        source_node: str = "",
        held_layers: int = 0,
    ) -> views.LoadImageResponse:
        """Upload an image to a node, without a registry; see `Client.load_image`."""
        return self.thread.wait(
            self.client.load_image(
                node,
                image,
                _as_async_iterator(archive),
                project=project,
                source_node=source_node,
                held_layers=held_layers,
            )
        )

    def upload_bundle(
        self, bundle: views.UpgradeBundle, archive: Iterator[bytes]
    ) -> views.UploadBundleResponse:
        """Store a bundle on one manager; see `Client.upload_bundle`."""
        return self.thread.wait(self.client.upload_bundle(bundle, _as_async_iterator(archive)))

    def forward_port(self, target: views.PortTarget, data: Iterator[bytes]) -> Iterator[bytes]:
        """Connect to a port of a running container; see `Client.forward_port`."""
        return self.iterate(self.client.forward_port(target, _as_async_iterator(data)))

    @contextmanager
    def exec(self, start: views.ExecStart) -> Iterator[SyncExecSession]:
        """Run a command in a running container; leaving the context cancels the call."""
        context: AbstractAsyncContextManager[ExecSession] = self.client.exec(start)
        session = self.thread.wait(_enter_context(context))
        try:
            yield SyncExecSession(session, self)
        finally:
            self.thread.wait(_exit_context(context))


async def _enter_context[V](context: AbstractAsyncContextManager[V]) -> V:
    return await context.__aenter__()


async def _exit_context(
    context: AbstractAsyncContextManager[Any], error: DrayError | None = None
) -> None:
    if error is None:
        await context.__aexit__(None, None, None)
    else:
        await context.__aexit__(type(error), error, error.__traceback__)


async def _as_async_iterator(archive: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Wrap a blocking iterator in an async one."""
    while (piece := await asyncio.to_thread(next, archive, None)) is not None:
        yield piece
