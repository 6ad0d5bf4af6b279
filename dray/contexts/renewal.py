"""Renews a context's client certificate in the background, about once a day.

The CLI renews in a separate process: a command that takes 0.2 s must neither wait for it nor kill
it on exit.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.addresses import ADDRESSES_MAX
from dray.contexts.managers import list_managers
from dray.contexts.saved_context import NODE_CONTEXT, SavedContext
from dray.contexts.store import ContextStore

if TYPE_CHECKING:
    from dray.client import Client


# Certificates last 90 days. Renewing daily distributes a rotated CA to every user.
RENEW_BEFORE_EXPIRY_S: Final = 89 * 86_400.0
_VALIDITY_MAX_S: Final = 91 * 86_400.0  # certificates are backdated by one day
RETRY_INTERVAL_S: Final = 3_600.0  # after any attempt; shorter when expiry is near
RETRY_FRACTION_OF_VALIDITY: Final = 0.1  # of the remaining validity
_LAST_ATTEMPT_FILE: Final = "renewing"  # its mtime is the time of the last attempt


def is_renewal_due(saved: SavedContext, now_unix_s: float) -> bool:
    """Return whether a context should be renewed; a node renews its own."""
    is_old = saved.cert_expires_unix_s - now_unix_s <= RENEW_BEFORE_EXPIRY_S
    return is_old and saved.name != NODE_CONTEXT


def is_outside_validity_period(saved: SavedContext, now_unix_s: float) -> bool:
    """Return whether a context's certificate has expired or may not be valid yet; reads no file."""
    return not 0 < saved.cert_expires_unix_s - now_unix_s <= _VALIDITY_MAX_S


def claim_attempt(saved: SavedContext, now_unix_s: float) -> bool:
    """Record an attempt to renew; return False if any process has made one recently."""
    marker = saved.directory / _LAST_ATTEMPT_FILE
    retry_interval_s = min(
        RETRY_INTERVAL_S, RETRY_FRACTION_OF_VALIDITY * (saved.cert_expires_unix_s - now_unix_s)
    )
    try:
        if marker.exists() and 0 <= now_unix_s - marker.stat().st_mtime < retry_interval_s:
            return False
        marker.touch()
    except OSError:
        return False  # then nothing could be written either
    return True


def start_background_renewal(
    saved: SavedContext, environment: Mapping[str, str], now_unix_s: float
) -> None:
    """Spawn the renewal process, unless one was tried recently. Blocks only on the disk.

    The caller does not wait for the result.
    """
    if not claim_attempt(saved, now_unix_s):
        return
    # -P: do not import a `dray` directory from the user's working directory.
    command = [sys.executable, "-P", "-m", "dray.cli", "context", "renew", saved.name]
    redirections = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDWR, 0),
        (os.POSIX_SPAWN_DUP2, 0, 1),  # or a pipeline would wait for the renewal to exit
        (os.POSIX_SPAWN_DUP2, 0, 2),
    ]
    with contextlib.suppress(OSError):
        # A separate process group, so that Ctrl-C does not reach it.
        os.posix_spawn(  # noqa: TID251 - `Popen` warns of a child that outlives it
            sys.executable, command, environment, file_actions=redirections, setpgroup=0
        )


async def renew_context_certificate(
    client: Client, saved: SavedContext, contexts: ContextStore
) -> SavedContext:
    """Get and save a new certificate, and refresh the scheduler addresses and the user's role.

    Args:
        client: A client that authenticates with the context's certificate.

    Raises:
        DrayError: The cluster refuses or does not respond.
    """
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    from dray.access.authority import PrivateKey, create_csr
    from dray.access.certificate_info import valid_until_unix_s

    key = load_pem_private_key(await asyncio.to_thread(saved.key_path.read_bytes), None)
    assert isinstance(key, PrivateKey), "a key that `dray login` did not make"
    reply = await client.renew_certificate(create_csr(key))
    status = await client.get_status()
    reached = client.channels.host
    running = (scheduler.address for scheduler in status.schedulers if scheduler.address)
    addresses = (*list_managers(status.header, reached), *running) or saved.hosts
    users = (await client.list_users()).users
    account = next((user for user in users if user.name == saved.user), None)
    changed = replace(
        saved,
        # Keep the address that the user typed first: it may be the only one reachable from here.
        hosts=tuple(dict.fromkeys((saved.hosts[0], reached, *addresses)))[:ADDRESSES_MAX],
        role=account.role.name.lower() if account else saved.role,
        projects=account.projects if account else saved.projects,
        cert_expires_unix_s=valid_until_unix_s(reply.certificate),
    )
    await asyncio.to_thread(
        contexts.save_renewed_certificate,
        changed,
        certificate=reply.certificate,
        authorities=reply.authorities,
    )
    return changed
