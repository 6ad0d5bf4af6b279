"""Removes the local etcd member from the cluster, unless that would lose quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from dray.addresses import HostPort
from dray.cluster.ports import STORE_PORT
from dray.errors import DrayError, FailedPrecondition
from dray.host.layout import HostLayout
from dray.host.leaving import LastManager
from dray.host.store.members import remove_member
from dray.host.store.settings import client_url, read_member_name_and_address
from dray.machine.superseded import read_stale_etcd_marker
from dray.tls import Tls

if TYPE_CHECKING:
    from dray.scheduler.store.etcd.members import EtcdMember


_LAST_MANAGER_MESSAGE: Final = (
    "this node is the cluster's only manager: leaving destroys the cluster"
)


class LocalEtcdMember:
    """The local etcd member; implements `EtcdMembership`."""

    def __init__(self, name: str, address: str, tls: Tls, managers: Iterable[str]) -> None:
        """Identify the member.

        Args:
            name: Its etcd member name.
            tls: A client certificate from etcd's CA.
            managers: The addresses of the cluster's managers; may include this one.
        """
        self._member_name = name
        self._address = address
        self._tls = tls
        self._other_manager_addresses = sorted({*managers} - {address})

    async def describe_quorum_risk(self) -> str:
        """Return why the cluster would lose quorum without this member; empty if it would not.

        More than half of the other members must be running.
        """
        try:
            members = await self._list_members((*self._other_manager_addresses, self._address))
        except DrayError as error:
            return f"cannot tell whether the cluster can run without this node: {error.message}"
        if all(member.name != self._member_name for member in members):
            return ""
        others = [
            str(urlsplit(member.peer_urls[0]).hostname)
            for member in members
            if member.name != self._member_name and not member.is_learner
        ]
        if not others:
            return _LAST_MANAGER_MESSAGE
        responding = await asyncio.gather(*(self._is_responding(address) for address in others))
        if sum(responding) > len(others) // 2:
            return ""
        offline = [
            address
            for address, is_responding in zip(others, responding, strict=True)
            if not is_responding
        ]
        return f"the cluster needs this node while others are offline: {', '.join(offline)}"

    async def leave(self) -> None:
        """Remove the member; it may be removed already.

        Raises:
            LastManager: It is the only member with a vote.
            FailedPrecondition: The others would lose quorum.
            DrayError: etcd failed.
        """
        addresses = (*self._other_manager_addresses, self._address)
        members = await self._list_members(addresses)
        if [member.name for member in members if not member.is_learner] == [self._member_name]:
            raise LastManager(_LAST_MANAGER_MESSAGE)
        urls = ",".join(map(client_url, addresses))
        await asyncio.to_thread(remove_member, urls, self._tls, self._member_name, self._address)

    async def _is_responding(self, address: str) -> bool:
        try:
            await self._list_members([address])
        except DrayError:  # any failure counts as no response
            return False
        return True

    async def _list_members(self, addresses: Sequence[str]) -> Sequence[EtcdMember]:
        from dray.scheduler.store.etcd.members import EtcdMembershipClient

        api = EtcdMembershipClient(
            [HostPort(address, STORE_PORT) for address in addresses], self._tls
        )
        try:
            members = await api.list()
        finally:
            await api.close()
        return members


def find_local_etcd_member(layout: HostLayout, managers: Iterable[str]) -> LocalEtcdMember | None:
    """Return this host's etcd; None: dray runs none here for the cluster. Blocks.

    Args:
        managers: Addresses of the cluster's managers.

    Raises:
        FailedPrecondition: Its settings or its certificate cannot be read.
    """
    file = layout.etcd_settings_file
    if not file.exists() or not layout.etcd_tls_files.cert.exists():  # or it has left already
        return None
    if read_stale_etcd_marker(
        layout.etcd_data_directory
    ):  # a member with its name is another host's
        return None
    name, address = read_member_name_and_address(layout)
    if not name:
        raise FailedPrecondition(f"{file} does not name this host's etcd member")
    return LocalEtcdMember(name, address, layout.etcd_tls_files.read(), managers)
