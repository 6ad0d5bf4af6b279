"""Connects a command to the cluster, runs its calls and prints the warnings in the responses."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from dray.cli.access import renewal
from dray.cli.access.contexts import ContextStore, config_directory
from dray.client import Client
from dray.clock import SystemClock
from dray.errors import DrayError, FailedPrecondition, Unavailable

if TYPE_CHECKING:
    from dray.addresses import HostPort
    from dray.cli.access.saved_context import SavedContext
    from dray.cli.context import Context
    from dray.names import TaskId
    from dray.tls import Tls
    from dray.views import ResponseHeader

__all__ = ["call_cluster", "open_client", "print_warnings", "reload_context"]

T = TypeVar("T")


@contextlib.asynccontextmanager
async def open_client(context: Context, *, for_task: TaskId | None = None) -> AsyncIterator[Client]:
    """Yield a client of the configured cluster, and close it afterwards.

    Args:
        context: The settings.
        for_task: The local task on whose behalf the node's certificate is presented.
    """
    settings = context.settings
    if settings.problem is not None:
        raise settings.problem
    saved, now_unix_s = settings.context, SystemClock().unix_s()
    if saved is not None and renewal.is_outside_validity_period(saved, now_unix_s):
        contexts = ContextStore(config_directory(dict(settings.environment)))
        saved = await asyncio.to_thread(contexts.restore_previous_certificate, saved, now_unix_s)
    if saved is not None and saved.cert_expires_unix_s <= now_unix_s:
        raise _expired_login_error(saved)
    files = settings.tls_files
    tls = None if files is None else await asyncio.to_thread(files.read)
    async with Client(
        settings.hosts, tls=tls, insecure=settings.insecure, for_task=for_task
    ) as client:
        try:
            yield client
        except Unavailable as error:
            if saved is None or tls is None or error.retryable:
                raise
            await _diagnose_connection(saved, client.channels.host, tls)
            other = f"to use another manager: `dray --context {saved.name} --host ADDRESS status`"
            error.hint = "; ".join(filter(None, (error.hint, other)))
            raise
    addresses = client.scheduler_addresses
    if saved is not None and set(addresses) - set(map(str, saved.hosts)):
        contexts = ContextStore(config_directory(dict(settings.environment)))
        await asyncio.to_thread(contexts.add_scheduler_addresses, saved.name, addresses)
    if saved is not None and renewal.is_renewal_due(saved, now_unix_s):
        await asyncio.to_thread(
            renewal.start_background_renewal, saved, dict(settings.environment), now_unix_s
        )


def reload_context(context: Context, host: HostPort) -> Context:
    """Return the context with which a long-running command reconnects.

    The saved context is read again: its certificate or CA may have expired and been renewed by
    another process.

    Args:
        context: The context of the previous connection.
        host: The scheduler to try first.

    Raises:
        UsageError: The saved context was removed meanwhile.
    """
    settings = context.settings
    saved, index = settings.context, settings.hosts.index(host)
    if saved is not None:
        saved = ContextStore(config_directory(dict(settings.environment))).read(saved.name)
    hosts = settings.hosts[index:] + settings.hosts[:index]
    return replace(context, settings=replace(settings, hosts=hosts, context=saved))


def _expired_login_error(saved: SavedContext) -> DrayError:
    return FailedPrecondition(
        f"the login of {saved.user} at the cluster {saved.name} has expired",
        hint=f"log in again: `dray login {saved.hosts[0]} --name {saved.name}`, with a token "
        f"that an admin creates by `dray token --user {saved.user}`",
    )


async def _diagnose_connection(saved: SavedContext, host: HostPort, tls: Tls) -> None:
    """Probe the scheduler and raise a more specific error, if the probe finds one.

    Raises:
        DrayError: What is wrong.
    """
    from dray.access.tls_probe import ProbeResult, probe_scheduler

    hint = f"log in again, with a token from an admin: `dray login {host}`"
    try:
        result = await asyncio.to_thread(probe_scheduler, host, tls)
    except Unavailable:
        return  # the original error already says so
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
            return


def call_cluster(context: Context, question: Callable[[Client], Awaitable[T]]) -> T:
    """Run one call with a new client and event loop, and print the response's warnings.

    Raises:
        DrayError: The call was refused, or no scheduler responded.
    """
    responses: list[T] = []  # not the task's result: `asyncio.run` takes the `repr` of that

    async def run() -> None:
        async with open_client(context) as client:
            responses.append(await question(client))

    asyncio.run(run())
    (response,) = responses
    print_warnings(context, getattr(response, "header", None))
    return response


def print_warnings(context: Context, header: ResponseHeader | None) -> None:
    """Print the warnings in a response header."""
    if header is None:
        return
    for warning in header.warnings:
        context.warn(f"warning: {warning}")
