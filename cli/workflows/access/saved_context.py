"""Saves a new client certificate as a context and makes that context current."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dray.access.certificate_info import valid_until_unix_s
from dray.addresses import ADDRESSES_MAX, HostPort
from dray.client import Client, ClientLimits
from dray.contexts.saved_context import SavedContext
from dray.contexts.store import ContextStore
from dray.errors import DrayError, UsageError
from dray.tls import Tls
from dray.views import User
from dray.views.text import enum_name

_HOST_CHARS_IN_NAME_MAX: Final = 60  # characters of a host in a context's name
_CLIENT_TIMEOUTS: Final = ClientLimits(call_s=5.0, attempt_s=5.0, unreachable_s=3.0)


def save_login_context(
    contexts: ContextStore,
    hosts: Sequence[HostPort],
    tls: Tls,
    *,
    user: str,
    known: User | None,
    cluster_id: str,
    name: str = "",
) -> SavedContext:
    """Save a context, make it current, and return it.

    Args:
        hosts: Scheduler addresses; the first is known to be reachable from here.
        known: The cluster's record of the user; None if it could not be fetched.
        name: The context to create or replace. If empty, that of this user's earlier login to this
            cluster, or an unused name.

    Raises:
        UsageError: The name is invalid.
    """
    saved = SavedContext(
        name or _choose_context_name(contexts, hosts[0].host, user, cluster_id),
        tuple(dict.fromkeys(hosts))[:ADDRESSES_MAX],
        cluster_id,
        user,
        enum_name(known.role) if known else "",
        known.projects if known else (),
        valid_until_unix_s(tls.cert),
    )
    saved = contexts.save(saved, certificate=tls.cert, private_key=tls.key, authorities=tls.ca)
    contexts.set_current(saved.name)
    return saved


async def fetch_user(hosts: Sequence[HostPort], tls: Tls, name: str) -> User | None:
    """Fetch the cluster's record of a user; None if that fails.

    Errors are ignored: a user who has just spent a token must still get a context.
    """
    try:
        async with Client(hosts[:1], tls=tls, limits=_CLIENT_TIMEOUTS) as client:
            users = (await client.list_users()).users
    except DrayError:  # the context is usable without the record
        return None
    return next((user for user in users if user.name == name), None)


def _choose_context_name(contexts: ContextStore, host: str, user: str, cluster_id: str) -> str:
    """Choose a context name that does not replace the context of another cluster or user."""
    taken = set()
    for name in contexts.list_names():
        try:
            existing = contexts.read(name)
        except UsageError:
            continue  # damaged: nothing is lost with it
        if (existing.cluster_id, existing.user) == (cluster_id, user):
            return name
        taken.add(name)
    short = host[:_HOST_CHARS_IN_NAME_MAX]
    names = (short, f"{user}@{short}", *(f"{user}@{short}-{number}" for number in range(2, 1_000)))
    return next((name for name in names if name not in taken), short)
