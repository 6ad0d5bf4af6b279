"""Drains and removes this host's node for `dray leave`, with whichever credentials permit it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import replace
from typing import Final, Protocol

from dray.access.identity import REMOVED_NODE_ERROR_KEY
from dray.addresses import HostPort
from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.wait.drained import describe_staying_tasks
from dray.client import Client, Write
from dray.errors import DrayError, FailedPrecondition, NotFound, PermissionDenied, Unavailable
from dray.model import Availability
from dray.tls import TlsFiles
from dray.views import SlotState

_STATES_WITH_CONTAINER: Final = frozenset(
    {SlotState.STARTING, SlotState.RUNNING, SlotState.UNHEALTHY, SlotState.STOPPING}
)


class LocalNodeIdentity(Protocol):
    """The node daemon's stored identity and connection settings; see `NodeInstallation`."""

    @property
    def node_id(self) -> str:
        """Its id."""

    @property
    def cluster_id(self) -> str:
        """Its cluster."""

    @property
    def schedulers(self) -> tuple[HostPort, ...]:
        """The cluster's schedulers."""

    @property
    def tls(self) -> TlsFiles | None:
        """The daemon's TLS files."""

    @property
    def is_insecure(self) -> bool:
        """Whether the daemon connects without TLS."""


class RegisteredNode:
    """A node of a cluster; a `Registry` of `dray.host.leaving`."""

    def __init__(self, client: Client, node_id: str) -> None:
        """Refer to a node by its id."""
        self._client = client
        self._node_id = node_id

    async def describe_unmovable_tasks(self) -> str:
        """Return which tasks could not move away, as a sentence; empty: all can."""
        with _SuppressIfRemoved():
            return await describe_staying_tasks(self._client, self._node_id)
        return ""

    async def check_data(self) -> None:
        """Have the scheduler refuse if data would stay behind."""
        with _SuppressIfRemoved():
            await self._client.remove_node(
                self._node_id, Write(dry_run=True), force=True, keep_data=True, assume_drain=True
            )

    async def drain(self) -> None:
        """Let the cluster move the tasks away."""
        with _SuppressIfRemoved():
            await self._client.update_node(self._node_id, availability=Availability.DRAIN)

    async def describe_withdrawal(self) -> str:
        """Return why visitors may still be sent to the node; empty: they are not."""
        with _SuppressIfRemoved():
            return (await self._client.get_node(self._node_id)).withdrawal_wait
        return ""

    async def list_task_service_names(self) -> Sequence[str]:
        """Return the services that still have tasks here, one for each task."""
        with _SuppressIfRemoved():
            tasks = (await self._client.list_tasks(node=self._node_id)).tasks
            return [
                f"{task.slot.project}/{task.slot.service}"
                for task in tasks
                if task.state in _STATES_WITH_CONTAINER
            ]
        return ()

    async def list_replicated_volumes(self) -> Sequence[str]:
        """Return the replicated volumes that have yet to move away."""
        with _SuppressIfRemoved():
            return (await self._client.get_node(self._node_id)).replicated_volumes
        return ()

    async def remove(self, *, keep_data: bool = True) -> None:
        """Remove the node for good, although its daemon may still run."""
        with _SuppressIfRemoved():
            await self._client.remove_node(self._node_id, force=True, keep_data=keep_data)


@contextlib.asynccontextmanager
async def open_registered_node(
    context: Context, node: LocalNodeIdentity
) -> AsyncIterator[RegisteredNode | None]:
    """Yield a handle for changing the node; None if the cluster is unreachable or refuses.

    The daemon's credentials are tried first, then the user's.
    """
    for settings in _connection_settings_to_try(context.settings, node) if node.node_id else ():
        async with contextlib.AsyncExitStack() as stack:
            try:
                client = await stack.enter_async_context(
                    open_client(replace(context, settings=settings))
                )
                is_ours = await _is_permitted_to_drain(client, node)
            except DrayError, OSError:  # try the next connection
                continue
            if is_ours:
                yield RegisteredNode(client, node.node_id)
                return
    yield None


async def remove_node_by_force(context: Context, node: LocalNodeIdentity) -> None:
    """Remove the node with the first credentials that permit it.

    Raises:
        DrayError: None do; it is the failure with the daemon's credentials.
    """
    errors: list[DrayError] = []
    for settings in _connection_settings_to_try(context.settings, node):
        try:
            async with open_client(replace(context, settings=settings)) as client:
                if await _is_own_cluster(client, node):
                    await RegisteredNode(client, node.node_id).remove(keep_data=False)
                    return
            errors.append(FailedPrecondition("its managers now belong to another cluster"))
        except DrayError as error:
            errors.append(error)
        except OSError as error:
            errors.append(Unavailable(str(error)))
    raise errors[0]


def _connection_settings_to_try(
    user_settings: CliSettings, node: LocalNodeIdentity
) -> Iterator[CliSettings]:
    tls = node.tls
    yield replace(
        user_settings,
        hosts=node.schedulers,
        insecure=node.is_insecure,
        tls_cert=None if tls is None else tls.cert,
        tls_key=None if tls is None else tls.key,
        tls_ca=None if tls is None else tls.ca,
        context=None,
        problem=None,
    )
    yield user_settings


async def _is_permitted_to_drain(client: Client, node: LocalNodeIdentity) -> bool:
    """Return whether this is the node's cluster, and it would let us drain the node.

    Raises:
        DrayError: It does not respond, or does not let us.
    """
    if not await _is_own_cluster(client, node):
        return False
    with _SuppressIfRemoved():
        await client.update_node(
            node.node_id, Write(dry_run=True), availability=Availability.DRAIN, force=True
        )
    return True


async def _is_own_cluster(client: Client, node: LocalNodeIdentity) -> bool:
    with _SuppressIfRemoved():  # only its own cluster knows that the node was removed
        cluster = (await client.get_cluster_info()).cluster
        return cluster is not None and cluster.cluster_id == node.cluster_id
    return True


class _SuppressIfRemoved:
    """Ignores that the node is gone: a user does not find it, and its daemon is refused."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, PermissionDenied):
            return REMOVED_NODE_ERROR_KEY in error.context
        return isinstance(error, NotFound)
