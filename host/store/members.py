"""Adds, promotes, moves and removes members of the managed etcd cluster.

These are blocking wrappers around `dray.scheduler.store.etcd.members`.
"""

from __future__ import annotations

import asyncio
import itertools
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from dray.addresses import parse_service_urls
from dray.host.layout import HostLayout
from dray.host.store.settings import peer_url
from dray.tls import Tls
from dray.utils import strict_path

if TYPE_CHECKING:
    from dray.scheduler.store.etcd.members import EtcdMembershipClient


JOIN_TIMEOUT_S = 60.0
PROMOTE_TIMEOUT_S = 300.0  # up to 2 GiB must be replicated first


def has_etcd_data(layout: HostLayout) -> bool:
    """Return whether the local etcd has ever been a member, that is, has a write-ahead log."""
    return any(strict_path.glob(layout.etcd_data_directory / "member/wal", "*.wal"))


def move_etcd_data_aside(layout: HostLayout, command_name: str) -> None:
    """Rename the data directory of a removed member, so that etcd starts empty."""
    if has_etcd_data(layout):
        kept = _set_aside_path(layout, command_name)
        rename_with_numeric_suffix(kept)
        layout.etcd_data_directory.rename(kept)


def rename_with_numeric_suffix(path: Path) -> None:
    """Keep data that an earlier command moved aside: it may be the only good copy."""
    if strict_path.exists(path):
        numbered = (path.with_name(f"{path.name}-{number}") for number in itertools.count(1))
        path.rename(next(candidate for candidate in numbered if not strict_path.exists(candidate)))


def restore_set_aside_data(layout: HostLayout, command_name: str) -> None:
    """Undo `move_etcd_data_aside` if the command was interrupted before new data was in place."""
    kept = _set_aside_path(layout, command_name)
    if strict_path.exists(kept) and not has_etcd_data(layout):
        shutil.rmtree(layout.etcd_data_directory, ignore_errors=True)
        kept.rename(layout.etcd_data_directory)


def _set_aside_path(layout: HostLayout, command_name: str) -> Path:
    return layout.etcd_data_directory.with_name(f"etcd.before-{command_name}")


def is_etcd_member(urls: str, tls: Tls, name: str) -> bool:
    """Return whether the cluster's etcd has a member of this name.

    Args:
        urls: The client URLs of the other members.
        tls: A client certificate from etcd's CA.

    Raises:
        DrayError: etcd failed.
    """
    members = _call_members_api(urls, tls, lambda members: members.list())
    return any(member.name == name for member in members)


def add_etcd_learner(
    urls: str,
    tls: Tls,
    name: str,
    address: str,
    *,
    has_data: bool = False,
    wait_s: float = JOIN_TIMEOUT_S,
) -> str:
    """Add the local etcd as a learner, and return its `initial-cluster` setting.

    Pass that to `etcd_settings_file`, start etcd, then call `promote_member`. The call is
    idempotent. If another host joins before etcd has started, etcd refuses to start: call this
    again for new settings.

    Args:
        urls: The comma-separated client URLs of running members.
        tls: A client certificate from etcd's CA.
        name: This host's name.
        has_data: The result of `has_etcd_data`. A former member without data joins as a new one.
        wait_s: How long to wait for another host that is joining.

    Raises:
        AlreadyExists: Another host has the name.
        FailedPrecondition: Other managers are down, one is still joining, or the data belongs to
            another cluster.
        DrayError: etcd failed.
    """
    url = peer_url(address)
    return _call_members_api(
        urls, tls, lambda members: members.add_learner(name, url, has_data=has_data, wait_s=wait_s)
    )


def promote_member(urls: str, tls: Tls, address: str, *, wait_s: float = PROMOTE_TIMEOUT_S) -> None:
    """Wait until a learner has caught up, and promote it to a voting member.

    Args:
        urls: The client URLs of the other members; a learner cannot serve this call.
        tls: A client certificate from etcd's CA.

    Raises:
        NotFound: It is not a member.
        DeadlineExceeded: It has not caught up in time.
        DrayError: etcd failed.
    """
    url = peer_url(address)
    _call_members_api(urls, tls, lambda members: members.promote(url, wait_s=wait_s))


def remove_member(urls: str, tls: Tls, name: str, address: str = "") -> bool:
    """Remove a host's etcd member; return whether it was a member.

    Args:
        urls: The client URLs of the other members.
        tls: A client certificate from etcd's CA.
        address: Its IP address, if known; this also finds a member that never started.

    Raises:
        FailedPrecondition: The others would lose quorum, or there are none.
        DrayError: etcd failed.
    """
    url = peer_url(address) if address else ""
    return _call_members_api(urls, tls, lambda members: members.remove(name, url))


def remove_learner(urls: str, tls: Tls, address: str) -> bool:
    """Remove the member at an IP address unless it has a vote; return whether none is left there.

    Raises:
        DrayError: etcd failed.
    """
    url = peer_url(address)
    return _call_members_api(urls, tls, lambda members: members.remove_learner(url))


def update_member_peer_url(urls: str, tls: Tls, name: str, address: str) -> bool:
    """Update a member's peer URL; return whether it changed.

    Call this before etcd starts at the address, with new settings and a certificate for it.

    Raises:
        NotFound: There is no member of that name.
        DrayError: etcd failed.
    """
    return _call_members_api(
        urls, tls, lambda members: members.update_peer_url(name, peer_url(address))
    )


def _call_members_api[T](
    urls: str, tls: Tls, call: Callable[[EtcdMembershipClient], Awaitable[T]]
) -> T:
    from dray.scheduler.store.etcd.members import EtcdMembershipClient

    addresses = [url.address for url in parse_service_urls(urls)]

    async def act() -> T:
        members = EtcdMembershipClient(addresses, tls)
        try:
            return await call(members)
        finally:
            await members.close()

    return asyncio.run(act())
