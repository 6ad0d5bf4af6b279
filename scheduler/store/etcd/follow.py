"""Tells a scheduler's clients of etcd which servers there are, where dray runs etcd itself.

Managers come and go, and nobody edits the settings of the others. Where etcd is the operator's own,
its URLs are what the settings say.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from dray.addresses import HostPort, parse_service_url
from dray.clock import Clock
from dray.errors import DrayError
from dray.scheduler.store.etcd.members import EtcdMember, EtcdMembers
from dray.scheduler.store.etcd.store import EtcdStore
from dray.scheduler.store.interface import StoreStatus
from dray.tls import Tls

__all__ = ["addresses_of", "all_answer", "current_status", "follow_members"]

_EVERY_S: Final = 5.0
_LISTED_WITHIN_S: Final = 2.0  # a leader that has lost its majority learns it a moment later


def addresses_of(members: Iterable[EtcdMember], first: HostPort) -> tuple[HostPort, ...]:
    """Return where servers answer that have a vote, this machine's before the others.

    A learner answers nothing, and a server that has never started has no address yet.
    """
    found = sorted(
        (
            parse_service_url(each.client_urls[0]).address
            for each in members
            if each.client_urls and not each.is_learner
        ),
        key=lambda address: (address != first, str(address)),
    )
    return tuple(found)


async def all_answer(store: EtcdStore, tls: Tls | None) -> bool:
    """Return whether all servers answer, so that one of them may start again.

    Raises:
        DrayError: Those of the store.
    """
    members = EtcdMembers(store.addresses, tls)
    try:
        found = await members.list()
    finally:
        await members.close()
    known = store.addresses  # a client that has just started may know one only
    if len(found) != len(known) or {*addresses_of(found, known[0])} != {*known}:
        return False
    return all(each.healthy for each in (await store.status()).members)


async def current_status(store: EtcdStore, first: HostPort) -> StoreStatus:
    """Return the status of the servers that there are now, also of one that has just joined.

    While etcd has no leader nobody can list them: then it is that of the servers last known.

    Args:
        store: The client; it goes on with those servers.
        first: This machine's server.
    """
    status = await store.status()
    if not any(each.is_leader for each in status.members):
        return status
    try:
        async with asyncio.timeout(_LISTED_WITHIN_S):
            found = addresses_of(await store.members(), first)
    except (DrayError, TimeoutError):
        return status
    if not found or [*map(str, found)] == [each.address for each in status.members]:
        return status
    await asyncio.shield(store.know(found))  # or connections to removed servers may stay open
    return await store.status()


async def follow_members(
    first: HostPort,
    tls: Callable[[], Tls | None],
    stores: Callable[[], Iterable[EtcdStore]],
    clock: Clock,
) -> None:
    """Keep clients up to date until cancelled.

    Args:
        first: This machine's server, which is asked as long as it answers.
        tls: Returns the certificate for etcd.
        stores: Returns the clients.
        clock: The time.
    """
    known: tuple[HostPort, ...] = (first,)
    members: EtcdMembers | None = None
    made_for: object = None
    try:
        while True:
            shown = tls()
            if members is None or made_for != (known, shown):  # a new connection costs a handshake
                if members is not None:
                    await members.close()
                members, made_for = EtcdMembers(known, shown), (known, shown)
            try:
                found = addresses_of(await members.list(), first)
            except DrayError:  # the majority is away: it is asked again
                found = ()
            known = found or known
            for store in tuple(stores()):
                if found and store.addresses != found:
                    await asyncio.shield(store.know(found))
            await clock.sleep(_EVERY_S)
    finally:
        if members is not None:
            await members.close()
