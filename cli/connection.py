"""Connects a command to the cluster, runs its calls and prints the warnings in the responses."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from dray.addresses import HostPort
from dray.client import Client
from dray.clock import SystemClock
from dray.contexts import renewal
from dray.contexts.connection import open_connection
from dray.contexts.store import ContextStore, config_directory
from dray.names import TaskId

if TYPE_CHECKING:
    from dray.cli.context import Context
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
    async with open_connection(settings, for_task=for_task) as client:
        yield client
    saved, now_unix_s = settings.context, SystemClock().unix_s()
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
