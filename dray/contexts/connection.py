"""Opens a client of the cluster that the settings name, and keeps its context up to date."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from dray.access.identity import LOGIN_HINT, RECOVER_ADMIN_HINT
from dray.client import Client
from dray.clock import SystemClock
from dray.contexts import renewal
from dray.contexts.managers import list_managers
from dray.contexts.saved_context import NODE_CONTEXT
from dray.contexts.store import ContextStore, config_directory
from dray.errors import DrayError, FailedPrecondition, Unavailable

if TYPE_CHECKING:
    from dray.addresses import HostPort
    from dray.contexts.saved_context import SavedContext
    from dray.contexts.settings import ConnectionSettings
    from dray.names import TaskId
    from dray.tls import Tls


@contextlib.asynccontextmanager
async def open_connection(
    settings: ConnectionSettings,
    *,
    for_task: TaskId | None = None,
    client_type: type[Client] = Client,
) -> AsyncIterator[Client]:
    """Yield a client of the configured cluster, and close it afterwards.

    Args:
        for_task: The local task on whose behalf the node's certificate is presented.
    """
    if settings.problem is not None:
        raise settings.problem
    saved, now_unix_s = settings.context, SystemClock().unix_s()
    if saved is not None and renewal.is_outside_validity_period(saved, now_unix_s):
        contexts = ContextStore(config_directory(dict(settings.environment)))
        saved = await asyncio.to_thread(contexts.restore_previous_certificate, saved, now_unix_s)
    if saved is not None and saved.cert_expires_unix_s <= now_unix_s:
        raise _expired_login_error(saved)
    hosts, tls = settings.hosts, None
    if settings.key_login is not None:
        hosts, tls = await settings.key_login.log_in(hosts)
    elif files := settings.tls_files:
        tls = await asyncio.to_thread(files.read)
    async with client_type(hosts, tls=tls, insecure=settings.insecure, for_task=for_task) as client:
        try:
            yield client
        except Unavailable as error:
            if tls is None and not settings.insecure and not error.retryable:
                login = f"you have no login, which a scheduler needs; to log in: {LOGIN_HINT}"
                error.hint = "; ".join(filter(None, (login, error.hint)))
            if saved is None or tls is None or error.retryable:
                raise
            error.hint = await _diagnose_connection(saved, client.channels.host, tls) or error.hint
            other = f"to use another manager: `dray --context {saved.name} --host ADDRESS status`"
            error.hint = "; ".join(filter(None, (error.hint, other)))
            raise
        finally:  # a `dray node add` that fails may still have added a manager
            if saved is not None:
                await _save_new_managers(client, saved, settings)


async def _save_new_managers(
    client: Client, saved: SavedContext, settings: ConnectionSettings
) -> None:
    with contextlib.suppress(DrayError):  # a malformed address must not fail the command
        managers = list_managers(client, client.channels.host)
        if set(managers) - set(saved.hosts):
            contexts = ContextStore(config_directory(dict(settings.environment)))
            addresses = list(map(str, managers))
            await asyncio.to_thread(contexts.add_scheduler_addresses, saved.name, addresses)


def _expired_login_error(saved: SavedContext) -> DrayError:
    if saved.name == NODE_CONTEXT:
        hint = "the node's daemon renews it while it reaches a manager; see `dray doctor`"
        return FailedPrecondition(f"the login {saved.user} has expired", hint=hint)
    return FailedPrecondition(
        f"the login of {saved.user} at the cluster {saved.name} has expired",
        hint=f"log in again: `dray login {saved.hosts[0]} --name {saved.name}`, with a token "
        f"that an admin creates by `dray token --user {saved.user}`; {RECOVER_ADMIN_HINT}",
    )


async def _diagnose_connection(saved: SavedContext, host: HostPort, tls: Tls) -> str:
    """Probe the scheduler; raise a more specific error, or return a better hint if there is one.

    Raises:
        DrayError: What is wrong.
    """
    from dray.access.tls_probe import HandshakeStalled, ProbeResult, probe_scheduler

    hint = f"log in again, with a token from an admin: `dray login {host}`; {RECOVER_ADMIN_HINT}"
    try:
        result = await asyncio.to_thread(probe_scheduler, host, tls)
    except HandshakeStalled as stalled:
        return f"{stalled.message}: {stalled.hint}"
    except Unavailable:
        return ""  # the original error already says so
    match result:
        case ProbeResult.OTHER_CLUSTER:
            raise FailedPrecondition(
                f"{host} belongs to another cluster than the context {saved.name}", hint=hint
            )
        case ProbeResult.CERTIFICATE_REJECTED:
            raise FailedPrecondition(
                f"{host} does not accept the certificate of the context {saved.name}", hint=hint
            )
        case ProbeResult.ACCEPTED:
            return ""
