"""Connects a command to the cluster, and runs its calls."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from dray.client import Client
from dray.clock import SystemClock
from dray.contexts import renewal
from dray.contexts.connection import open_connection
from dray.contexts.store import ContextStore, config_directory
from dray.errors import Unavailable
from dray.names import TaskId

if TYPE_CHECKING:
    from dray.cli.base.settings import CliSettings

NODE_SETTINGS_PATH: Final = "/etc/dray/node.toml"


class Caller(Protocol):
    """The part of a command's `Context` that a connection needs."""

    @property
    def settings(self) -> CliSettings:
        """The addresses and the credentials."""

    def warn(self, text: str) -> None:
        """Print a message to standard error."""


@contextlib.asynccontextmanager
async def open_client(context: Caller, *, for_task: TaskId | None = None) -> AsyncIterator[Client]:
    """Yield a client of the configured cluster, and close it afterwards.

    Args:
        for_task: The local task on whose behalf the node's certificate is presented.
    """
    loop = asyncio.get_running_loop()
    if not loop.get_debug() and loop.get_exception_handler() is None:
        loop.set_exception_handler(_report_loop_error)
    settings = context.settings
    if settings.tls_cert is None:
        await asyncio.to_thread(_require_cluster, settings)
    is_new_login = settings.key_login is not None and settings.key_login.session is None
    async with open_connection(settings, for_task=for_task) as client:
        yield client
    if is_new_login:
        _warn_of_outdated_key(context, set(client.public_addresses))
    saved, now_unix_s = settings.context, SystemClock().unix_s()
    if saved is not None and renewal.is_renewal_due(saved, now_unix_s):
        await asyncio.to_thread(
            renewal.start_background_renewal, saved, dict(settings.environment), now_unix_s
        )


def _report_loop_error(_loop: asyncio.AbstractEventLoop, details: dict[str, Any]) -> None:
    """Report in one line an error that no caller received, unless it is harmless."""
    error = details.get("exception")
    # gRPC's poller wakes closed loops too, and a lost connection fails the call that uses it.
    if "PollerCompletionQueue" in details["message"] or isinstance(error, ConnectionError | None):
        return
    logging.getLogger("asyncio").error(
        "dray: warning: a background task failed: %s: %s (PYTHONASYNCIODEBUG=1 shows where)",
        type(error).__name__,
        str(error).partition("\n")[0],
    )


def _warn_of_outdated_key(context: Caller, public: set[str]) -> None:
    """Warn while a deploy key still works; unlike a context, it cannot learn addresses."""
    key_login, hosts = context.settings.key_login, context.settings.hosts
    missing = public - set(map(str, hosts))
    # A key with none of them uses a DNS name, a load balancer or the private network.
    if key_login is not None and key_login.credential.hosts == hosts and set() < missing < public:
        context.warn(
            f"warning: this deploy key cannot fail over to {', '.join(sorted(missing))}; "
            "one from `dray deploy-key add` has all managers"
        )


def _require_cluster(settings: CliSettings) -> None:
    """Check that there is a cluster to connect to. Blocks.

    Raises:
        Unavailable: None is configured, and none runs on this host.
    """
    if settings.has_cluster():
        return
    hint = "create one with `dray init USER@HOST`, or use an existing one with `dray login ADDRESS`"
    if os.path.exists(NODE_SETTINGS_PATH):
        hint = "this host is a node of one already; use `dray login ADDRESS` with a manager"
    if names := ContextStore(config_directory(dict(settings.environment))).list_names():
        hint = f"choose a saved one, such as with `dray context use {names[0]}`"
    raise Unavailable(
        f"no cluster is configured, and no scheduler responds at {settings.hosts[0]}",
        retryable=False,
        hint=hint,
    )


def call_cluster[T](context: Caller, question: Callable[[Client], Awaitable[T]]) -> T:
    """Run one call with a new client and event loop.

    Raises:
        DrayError: The call was refused, or no scheduler responded.
    """
    responses: list[T] = []  # not the task's result: `asyncio.run` takes the `repr` of that

    async def run() -> None:
        async with open_client(context) as client:
            responses.append(await question(client))

    asyncio.run(run())
    (response,) = responses
    return response
