"""Implements `dray.connect` and `dray.connect_async`, whose clients may stay open for months."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Final

from dray.client import Client
from dray.contexts import renewal
from dray.contexts.connection import open_connection
from dray.contexts.settings import ConnectionSettings
from dray.contexts.store import ContextStore, config_directory
from dray.deploy.client import ComposeClient, SyncComposeClient
from dray.errors import DrayError
from dray.utils.timeouts import cancel_and_wait

REFRESH_INTERVAL_S: Final = 600.0


def connect(
    context: str | None = None, *, host: str | None = None, with_values: bool = False
) -> SyncComposeClient:
    """Return a blocking client of the cluster that the `dray` command would use.

    Close it, or use it as a context manager. See `connect_async` for the arguments.
    """
    return SyncComposeClient.from_connection(
        connect_async(context, host=host, with_values=with_values)
    )


@contextlib.asynccontextmanager
async def connect_async(
    context: str | None = None, *, host: str | None = None, with_values: bool = False
) -> AsyncIterator[ComposeClient]:
    """Yield a client of the cluster that the `dray` command would use, and close it afterwards.

    The context's certificate is renewed about once a day, for as long as the client is open.

    Args:
        context: The name of a saved context, like `--context`; None: the current one.
        host: Scheduler addresses with commas between them, like `--host`.
        with_values: Ask for the values of variables, commands and labels, like `--show-values`.
            Without them, a spec that was read cannot be applied again.

    Raises:
        DrayError: There is no such context, a setting is wrong, or the login has expired.
    """
    settings = await asyncio.to_thread(ConnectionSettings.load, {"context": context, "host": host})
    async with open_connection(settings, client_type=ComposeClient) as client:
        assert isinstance(client, ComposeClient)
        client.with_values = with_values
        await _refresh_certificate(client, settings)  # a short script would not wait for a task
        refreshing = asyncio.create_task(_refresh_periodically(client, settings))
        try:
            yield client
        finally:
            await cancel_and_wait(refreshing)


async def _refresh_periodically(client: Client, settings: ConnectionSettings) -> None:
    while True:
        await client.clock.sleep(REFRESH_INTERVAL_S)
        await _refresh_certificate(client, settings)


async def _refresh_certificate(client: Client, settings: ConnectionSettings) -> None:
    """Renew the certificate if that is due, and use the newest one: others may renew it too."""
    first, files = settings.context, settings.tls_files
    try:
        if first is not None:
            contexts = ContextStore(config_directory(dict(settings.environment)))
            saved = await asyncio.to_thread(contexts.read, first.name)
            if (saved.cluster_id, saved.user) != (first.cluster_id, first.user):
                return  # another login has taken the name; this client keeps its identity
            now_unix_s = client.clock.unix_s()
            if renewal.is_renewal_due(saved, now_unix_s) and await asyncio.to_thread(
                renewal.claim_attempt, saved, now_unix_s
            ):
                await renewal.renew_context_certificate(client, saved, contexts)
        if settings.key_login is not None:
            _, tls = await settings.key_login.log_in(settings.hosts)
            await client.channels.replace_tls(tls)
        elif files is not None:
            await client.channels.replace_tls(await asyncio.to_thread(files.read))
    except (DrayError, OSError) as error:  # the certificate in use is still valid
        logging.getLogger("dray").warning("cannot renew the client certificate: %s", error)
