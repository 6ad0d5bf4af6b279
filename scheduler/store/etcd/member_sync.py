"""Keeps a scheduler's etcd clients in sync with the member list of managed etcd.

Managers join and leave without anyone editing the settings of the others. External etcd always uses
the URLs from the settings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from dray.addresses import HostPort, parse_service_url
from dray.clock import Clock
from dray.errors import DrayError
from dray.scheduler.store.etcd.members import EtcdMember, EtcdMembershipClient
from dray.scheduler.store.etcd.store import EtcdStore
from dray.scheduler.store.interface import StoreStatus
from dray.tls import Tls

_POLL_INTERVAL_S: Final = 5.0
_LIST_TIMEOUT_S: Final = 2.0  # a leader notices the loss of quorum only after a moment


def voting_member_addresses(members: Iterable[EtcdMember], first: HostPort) -> tuple[HostPort, ...]:
    """Return the client addresses of voting members, this host's first.

    A learner serves no requests, and a member that has never started has no address yet.
    """
    addresses = sorted(
        (
            parse_service_url(member.client_urls[0]).address
            for member in members
            if member.client_urls and not member.is_learner
        ),
        key=lambda address: (address != first, str(address)),
    )
    return tuple(addresses)


async def are_all_members_healthy(store: EtcdStore, tls: Tls | None) -> bool:
    """Return whether all members are healthy, so that one of them may restart.

    Raises:
        DrayError: A store call failed.
    """
    members = EtcdMembershipClient(store.addresses, tls)
    try:
        listed = await members.list()
    finally:
        await members.close()
    known = store.addresses  # a client that has just started may know one only
    if len(listed) != len(known) or {*voting_member_addresses(listed, known[0])} != {*known}:
        return False
    return all(member.healthy for member in (await store.status()).members)


async def fetch_current_members_status(store: EtcdStore, first: HostPort) -> StoreStatus:
    """Return the status of the current members, including one that has just joined.

    Members cannot be listed while etcd has no leader; the last known ones are used then.

    Args:
        store: The client; its address list is updated.
        first: This host's server.
    """
    status = await store.status()
    if not any(member.is_leader for member in status.members):
        return status
    try:
        async with asyncio.timeout(_LIST_TIMEOUT_S):
            addresses = voting_member_addresses(await store.members(), first)
    except DrayError, TimeoutError:  # the known members are still worth reporting
        return status
    if not addresses or [*map(str, addresses)] == [member.address for member in status.members]:
        return status
    await asyncio.shield(
        store.set_addresses(addresses)
    )  # or connections to removed servers may stay open
    return await store.status()


async def sync_member_addresses(
    first: HostPort,
    tls: Callable[[], Tls | None],
    stores: Callable[[], Iterable[EtcdStore]],
    clock: Clock,
) -> None:
    """Poll the member list and update the clients, until cancelled.

    Args:
        first: This host's server, which is preferred while it responds.
        tls: Returns the certificate for etcd.
        stores: Returns the clients.
    """
    known: tuple[HostPort, ...] = (first,)
    members: EtcdMembershipClient | None = None
    client_settings: object = None
    try:
        while True:
            current_tls = tls()
            if members is None or client_settings != (
                known,
                current_tls,
            ):  # a new connection costs a handshake
                if members is not None:
                    await members.close()
                members, client_settings = (
                    EtcdMembershipClient(known, current_tls),
                    (known, current_tls),
                )
            try:
                addresses = voting_member_addresses(await members.list(), first)
            except DrayError:  # no quorum: retried at the next poll
                addresses = ()
            known = addresses or known
            for store in tuple(stores()):
                if addresses and store.addresses != addresses:
                    await asyncio.shield(store.set_addresses(addresses))
            await clock.sleep(_POLL_INTERVAL_S)
    finally:
        if members is not None:
            await members.close()
