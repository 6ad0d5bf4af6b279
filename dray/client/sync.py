"""Implements `SyncClient`, a blocking client for programs without an event loop.

    with SyncClient([HostPort("10.0.0.1", 7400)]) as client:
        for task in client.list_tasks("shop").tasks: …

A background thread runs an asyncio `Client`; each method blocks on the method of the same name. It
is thread-safe.
"""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from dray import views
from dray.addresses import HostPort
from dray.client.channels import DEFAULT_LIMITS, ClientLimits
from dray.client.client import Client
from dray.client.streams import ExecSession
from dray.errors import DrayError
from dray.tls import Tls

__all__ = ["SyncClient", "SyncExecSession"]

_P = ParamSpec("_P")
_V = TypeVar("_V")


class _LoopThread:
    """A thread that runs an event loop until it is closed."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="dray-client", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        self._loop.close()

    def wait(self, work: Coroutine[Any, Any, _V]) -> _V:
        """Run a coroutine there and return its result; a KeyboardInterrupt here cancels it."""
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    @property
    def is_running(self) -> bool:
        """Whether it was not closed yet."""
        return self._thread.is_alive()

    def close(self) -> None:
        """Stop the loop and join the thread. Idempotent."""
        if self.is_running:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()


def _blocking_call(
    method: Callable[Concatenate[Client, _P], Coroutine[Any, Any, _V]],
) -> Callable[Concatenate[SyncClient, _P], _V]:
    """Return the synchronous form of a call."""

    def wait(self: SyncClient, /, *args: _P.args, **kwargs: _P.kwargs) -> _V:
        return self.thread.wait(method(self.client, *args, **kwargs))

    functools.update_wrapper(wait, method)
    return wait


def _blocking_stream(
    method: Callable[Concatenate[Client, _P], AsyncIterator[_V]],
) -> Callable[Concatenate[SyncClient, _P], Iterator[_V]]:
    """Return the synchronous form of a stream: an iterator; closing it ends the stream."""

    def iterate(self: SyncClient, /, *args: _P.args, **kwargs: _P.kwargs) -> Iterator[_V]:
        return self.iterate(method(self.client, *args, **kwargs))

    functools.update_wrapper(iterate, method)
    return iterate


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


class SyncClient:
    """A blocking client of one cluster. Close it, or use it as a context manager.

    Attributes:
        client: The asyncio client behind it.
        thread: Where that one runs.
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
        self.thread = _LoopThread()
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

    get_cluster_info = _blocking_call(Client.get_cluster_info)
    get_status = _blocking_call(Client.get_status)
    rotate_gossip_key = _blocking_call(Client.rotate_gossip_key)
    set_network_encryption = _blocking_call(Client.set_network_encryption)
    join = _blocking_call(Client.join)
    renew_certificate = _blocking_call(Client.renew_certificate)
    create_token = _blocking_call(Client.create_token)
    list_tokens = _blocking_call(Client.list_tokens)
    remove_token = _blocking_call(Client.remove_token)
    create_deploy_key = _blocking_call(Client.create_deploy_key)
    list_deploy_keys = _blocking_call(Client.list_deploy_keys)
    remove_deploy_key = _blocking_call(Client.remove_deploy_key)
    exchange_deploy_key = _blocking_call(Client.exchange_deploy_key)
    set_user = _blocking_call(Client.set_user)
    list_users = _blocking_call(Client.list_users)
    remove_user = _blocking_call(Client.remove_user)
    get_authority = _blocking_call(Client.get_authority)
    replace_authority = _blocking_call(Client.replace_authority)
    retire_authorities = _blocking_call(Client.retire_authorities)
    get_secrets_keys = _blocking_call(Client.get_secrets_keys)
    get_ingress = _blocking_call(Client.get_ingress)
    renew_ingress_certificates = _blocking_call(Client.renew_ingress_certificates)
    rotate_secrets_key = _blocking_call(Client.rotate_secrets_key)
    retire_secrets_keys = _blocking_call(Client.retire_secrets_keys)
    apply_project = _blocking_call(Client.apply_project)
    apply_compose = _blocking_call(Client.apply_compose)
    get_config = _blocking_call(Client.get_config)
    get_project = _blocking_call(Client.get_project)
    list_projects = _blocking_call(Client.list_projects)
    remove_project = _blocking_call(Client.remove_project)
    get_service = _blocking_call(Client.get_service)
    list_services = _blocking_call(Client.list_services)
    scale_services = _blocking_call(Client.scale_services)
    restart_services = _blocking_call(Client.restart_services)
    run_service = _blocking_call(Client.run_service)
    stop_run = _blocking_call(Client.stop_run)
    list_jobs = _blocking_call(Client.list_jobs)
    set_sync = _blocking_call(Client.set_sync)
    list_syncs = _blocking_call(Client.list_syncs)
    pause_sync = _blocking_call(Client.pause_sync)
    run_sync = _blocking_call(Client.run_sync)
    remove_sync = _blocking_call(Client.remove_sync)
    set_backup_target = _blocking_stream(Client.set_backup_target)
    list_backup_targets = _blocking_call(Client.list_backup_targets)
    remove_backup_target = _blocking_call(Client.remove_backup_target)
    back_up_cluster = _blocking_stream(Client.back_up_cluster)
    list_protected_volumes = _blocking_call(Client.list_protected_volumes)
    list_backups = _blocking_call(Client.list_backups)
    back_up_volume = _blocking_stream(Client.back_up_volume)
    restore_volume = _blocking_stream(Client.restore_volume)
    verify_backup = _blocking_stream(Client.verify_backup)
    copy_volume = _blocking_stream(Client.copy_volume)
    list_replicated_volumes = _blocking_call(Client.list_replicated_volumes)
    transfer_volume = _blocking_stream(Client.transfer_volume)
    cancel_volume_operation = _blocking_call(Client.cancel_volume_operation)
    promote_replica = _blocking_stream(Client.promote_replica)
    fork_volume = _blocking_stream(Client.fork_volume)
    snapshot_project = _blocking_call(Client.snapshot_project)
    revert_project_data = _blocking_stream(Client.revert_project_data)
    list_problems = _blocking_call(Client.list_problems)
    set_alert_target = _blocking_call(Client.set_alert_target)
    list_alert_targets = _blocking_call(Client.list_alert_targets)
    remove_alert_target = _blocking_call(Client.remove_alert_target)
    test_alert_target = _blocking_call(Client.test_alert_target)
    set_silence = _blocking_call(Client.set_silence)
    start_upgrade = _blocking_call(Client.start_upgrade)
    get_upgrade = _blocking_call(Client.get_upgrade)
    download_bundle = _blocking_stream(Client.download_bundle)
    list_revisions = _blocking_call(Client.list_revisions)
    diff_revisions = _blocking_call(Client.diff_revisions)
    revert_service = _blocking_call(Client.revert_service)
    revert_project = _blocking_call(Client.revert_project)
    promote_service = _blocking_call(Client.promote_service)
    explain_service = _blocking_call(Client.explain_service)
    get_task = _blocking_call(Client.get_task)
    list_tasks = _blocking_call(Client.list_tasks)
    get_node = _blocking_call(Client.get_node)
    list_nodes = _blocking_call(Client.list_nodes)
    update_node = _blocking_call(Client.update_node)
    move_volume = _blocking_call(Client.move_volume)
    recover_volume = _blocking_call(Client.recover_volume)
    remove_node = _blocking_call(Client.remove_node)
    remove_orphans = _blocking_call(Client.remove_orphans)
    list_members = _blocking_call(Client.list_members)
    plan_rebalance = _blocking_call(Client.plan_rebalance)
    get_rebalancing = _blocking_call(Client.get_rebalancing)
    update_cluster = _blocking_call(Client.update_cluster)
    update_rebalancing = _blocking_call(Client.update_rebalancing)
    list_events = _blocking_call(Client.list_events)
    get_usage_history = _blocking_call(Client.get_usage_history)
    explain_dns = _blocking_call(Client.explain_dns)
    stream_logs = _blocking_stream(Client.stream_logs)
    watch = _blocking_stream(Client.watch)
    fetch_image = _blocking_stream(Client.fetch_image)
    inspect_images = _blocking_stream(Client.inspect_images)
    list_storage = _blocking_call(Client.list_storage)
    remove_storage = _blocking_stream(Client.remove_storage)
    copy_from_task = _blocking_stream(Client.copy_from_task)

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

    def iterate(self, source: AsyncIterator[_V]) -> Iterator[_V]:
        """Wrap an async iterator in a blocking one; closing the wrapper closes the source."""
        try:
            while True:
                try:
                    yield self.thread.wait(_await_next_item(source))
                except StopAsyncIteration:
                    return
        finally:
            close = getattr(source, "aclose", None)
            if close is not None and self.thread.is_running:
                self.thread.wait(close())


async def _await_next_item(source: AsyncIterator[_V]) -> _V:
    return await anext(source)


async def _enter_context(context: AbstractAsyncContextManager[_V]) -> _V:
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
