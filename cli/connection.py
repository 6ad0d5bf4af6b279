"""Runs a verb's calls: one client, one event loop, warnings on standard error."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from dray.cli.access import renewal
from dray.cli.access.contexts import Contexts, config_folder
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

__all__ = ["again", "ask", "connected", "tell_warnings"]

T = TypeVar("T")


@contextlib.asynccontextmanager
async def connected(context: Context, *, for_task: TaskId | None = None) -> AsyncIterator[Client]:
    """Give a client of the cluster that the settings name, and close it.

    Args:
        context: The settings.
        for_task: The task of this machine's for which it shows the machine's certificate.
    """
    settings = context.settings
    if settings.problem is not None:
        raise settings.problem
    saved, now_unix_s = settings.context, SystemClock().unix_s()
    if saved is not None and renewal.is_misdated(saved, now_unix_s):
        contexts = Contexts(config_folder(dict(settings.environment)))
        saved = await asyncio.to_thread(contexts.fall_back, saved, now_unix_s)
    if saved is not None and saved.ends_unix_s <= now_unix_s:
        raise _ended(saved)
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
            await _explain(saved, client.channels.host, tls)
            other = f"to use another manager: `dray --context {saved.name} --host ADDRESS status`"
            error.hint = "; ".join(filter(None, (error.hint, other)))
            raise
    addresses = client.scheduler_addresses
    if saved is not None and set(addresses) - set(map(str, saved.hosts)):
        contexts = Contexts(config_folder(dict(settings.environment)))
        await asyncio.to_thread(contexts.add_hosts, saved.name, addresses)
    if saved is not None and renewal.is_due(saved, now_unix_s):
        await asyncio.to_thread(renewal.begin, saved, dict(settings.environment), now_unix_s)


def again(context: Context, host: HostPort) -> Context:
    """Return what a command that runs for long connects with once more.

    Its certificate may have ended since it began, or its authority; others have renewed it.

    Args:
        context: What it connected with before.
        host: The scheduler that is tried first.

    Raises:
        UsageError: The access was removed meanwhile.
    """
    settings = context.settings
    saved, place = settings.context, settings.hosts.index(host)
    if saved is not None:
        saved = Contexts(config_folder(dict(settings.environment))).read(saved.name)
    hosts = settings.hosts[place:] + settings.hosts[:place]
    return replace(context, settings=replace(settings, hosts=hosts, context=saved))


def _ended(saved: SavedContext) -> DrayError:
    return FailedPrecondition(
        f"the login of {saved.user} at the cluster {saved.name} has expired",
        hint=f"log in again: `dray login {saved.hosts[0]} --name {saved.name}`, with a token "
        f"that an admin creates by `dray token --user {saved.user}`",
    )


async def _explain(saved: SavedContext, host: HostPort, tls: Tls) -> None:
    """Say why nobody answers, if a look at the connection tells.

    Raises:
        DrayError: What is wrong.
    """
    from dray.cli.access.contact import Met, meet

    hint = f"log in again, with a token from an admin: `dray login {host}`"
    try:
        met = await asyncio.to_thread(meet, host, tls)
    except Unavailable:
        return  # that is what was said already
    match met:
        case Met.OTHERS:
            raise FailedPrecondition(
                f"{host} belongs to another cluster than the context {saved.name}", hint=hint
            )
        case Met.REFUSES:
            raise FailedPrecondition(
                f"{host} does not accept the certificate of the context {saved.name}", hint=hint
            )
        case Met.OURS:
            return


def ask(context: Context, question: Callable[[Client], Awaitable[T]]) -> T:
    """Run one question to its end; what the reply warns of is told.

    Raises:
        DrayError: It was refused, or nobody answered.
    """
    answers: list[T] = []  # not the task's result: `asyncio.run` takes the `repr` of that

    async def run() -> None:
        async with connected(context) as client:
            answers.append(await question(client))

    asyncio.run(run())
    (answer,) = answers
    tell_warnings(context, getattr(answer, "header", None))
    return answer


def tell_warnings(context: Context, header: ResponseHeader | None) -> None:
    """Tell the person what a reply warns of, and whether what is observed is unknown."""
    if header is None:
        return
    for warning in header.warnings:
        context.warn(f"warning: {warning}")
