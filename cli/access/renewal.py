"""Renews the certificate of a context once a day, beside a command that uses it.

A process of its own does it: a command that takes 0.2 s must neither wait for it nor end it.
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
from dray.cli.access.contexts import Contexts
from dray.cli.access.saved_context import SavedContext

if TYPE_CHECKING:
    from dray.client import Client

__all__ = ["begin", "is_due", "is_misdated", "renew"]

# Of the 90 days that a certificate lasts: once a day, so that another authority reaches everybody.
BEFORE_S: Final = 89 * 86_400.0
_LEFT_MAX_S: Final = 91 * 86_400.0  # a certificate begins one day before it is made
AGAIN_S: Final = 3_600.0  # after a try, successful or not; sooner if the end is near
AGAIN_SHARE: Final = 0.1  # of the time that is left
_MARK: Final = "renewing"  # its time is that of the last try


def is_due(saved: SavedContext, now_unix_s: float) -> bool:
    """Return whether a context should be renewed."""
    return saved.ends_unix_s - now_unix_s <= BEFORE_S


def is_misdated(saved: SavedContext, now_unix_s: float) -> bool:
    """Return whether a context's certificate has expired or may not be valid yet; reads no file."""
    return not 0 < saved.ends_unix_s - now_unix_s <= _LEFT_MAX_S


def begin(saved: SavedContext, environment: Mapping[str, str], now_unix_s: float) -> None:
    """Start the renewal of a context, unless that was tried lately. Blocks on the disk only.

    Whether it succeeds, nobody waits for.
    """
    mark = saved.folder / _MARK
    again_s = min(AGAIN_S, AGAIN_SHARE * (saved.ends_unix_s - now_unix_s))
    try:
        if mark.exists() and 0 <= now_unix_s - mark.stat().st_mtime < again_s:
            return
        mark.touch()
    except OSError:
        return  # then nothing could be written either
    # -P: a folder called `dray` where the user stands is not ours.
    command = [sys.executable, "-P", "-m", "dray.cli", "context", "renew", saved.name]
    quiet = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDWR, 0),
        (os.POSIX_SPAWN_DUP2, 0, 1),  # else a pipe behind the command would wait for its end
        (os.POSIX_SPAWN_DUP2, 0, 2),
    ]
    with contextlib.suppress(OSError):
        # A group of its own: Ctrl-C is not for it.
        os.posix_spawn(sys.executable, command, environment, file_actions=quiet, setpgroup=0)


async def renew(client: Client, saved: SavedContext, contexts: Contexts) -> SavedContext:
    """Get a new certificate and write it, with what has changed about the cluster and the person.

    Args:
        client: A client that shows the context's certificate.
        saved: The context.
        contexts: Where it is kept.

    Raises:
        DrayError: The cluster refuses, or does not answer.
    """
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    from dray.access.authority import PrivateKey, certificate_request, valid_until_unix_s
    from dray.cli.views.text import word

    key = load_pem_private_key(await asyncio.to_thread(saved.key.read_bytes), None)
    assert isinstance(key, PrivateKey), "a key that `dray login` did not make"
    reply = await client.renew_certificate(certificate_request(key))
    status = await client.get_status()
    now = [each.address for each in status.schedulers if each.address is not None]
    users = (await client.list_users()).users
    own = next((user for user in users if user.name == saved.user), None)
    changed = replace(
        saved,
        # The first is the one that was typed: it may be the only one that is reached from here.
        hosts=tuple(dict.fromkeys((saved.hosts[0], *(now or saved.hosts))))[:ADDRESSES_MAX],
        role=word(own.role) if own else saved.role,
        projects=own.projects if own else saved.projects,
        ends_unix_s=valid_until_unix_s(reply.certificate),
    )
    await asyncio.to_thread(
        contexts.renewed,
        changed,
        certificate=reply.certificate,
        authorities=reply.authorities,
    )
    return changed
