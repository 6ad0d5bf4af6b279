"""Takes this machine's etcd out of the cluster's, unless that would end the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final
from urllib.parse import urlsplit

from dray.addresses import HostPort
from dray.cli.daemons import load_part
from dray.cli.machine.layout import Layout
from dray.cli.machine.store.members import remove_member
from dray.cli.machine.store.settings import client_url, known_as
from dray.errors import DrayError, FailedPrecondition
from dray.ports import STORE_PORT
from dray.superseded import read_superseded
from dray.tls import Tls

__all__ = ["OwnServer", "own_server"]

_LAST: Final = "this machine is the cluster's only manager: without it, the cluster ends"


class OwnServer:
    """This machine's etcd; a `Store` of `dray.cli.machine.leaving`."""

    def __init__(self, name: str, address: str, tls: Tls, managers: Iterable[str]) -> None:
        """Refer to it.

        Args:
            name: Its name among etcd's servers.
            address: IP address at which the others find it.
            tls: Certificate of the store's authority.
            managers: Addresses of the cluster's managers; this one may be among them.
        """
        self._name = name
        self._address = address
        self._tls = tls
        self._others = sorted({*managers} - {address})

    async def obstacle(self) -> str:
        """Return why the cluster would not survive without this server; empty: it would.

        More than half of the others have to run.
        """
        try:
            members = await self._members((*self._others, self._address))
        except DrayError as error:
            return f"cannot tell whether the cluster can run without this machine: {error.message}"
        if all(each.name != self._name for each in members):
            return ""
        others = [
            str(urlsplit(each.peer_urls[0]).hostname)
            for each in members
            if each.name != self._name and not each.is_learner
        ]
        if not others:
            return _LAST
        seen = await asyncio.gather(*(self._runs(each) for each in others))
        if sum(seen) > len(others) // 2:
            return ""
        away = [address for address, runs in zip(others, seen, strict=True) if not runs]
        return f"the cluster needs this machine while others are offline: {', '.join(away)}"

    async def leave(self) -> None:
        """Take the server out; it may be out already.

        Raises:
            FailedPrecondition: It is the only one, or the others could no longer decide anything.
            DrayError: Those of the store.
        """
        urls = ",".join(client_url(each) for each in (*self._others, self._address))
        await asyncio.to_thread(remove_member, urls, self._tls, self._name, self._address)

    async def _runs(self, address: str) -> bool:
        try:
            await self._members([address])
        except DrayError:
            return False
        return True

    async def _members(self, addresses: Sequence[str]) -> Sequence[Any]:
        part = load_part("dray.scheduler.store.etcd.members", "scheduler")
        asked = part.EtcdMembers([HostPort(each, STORE_PORT) for each in addresses], self._tls)
        try:
            found: Sequence[Any] = await asked.list()
        finally:
            await asked.close()
        return found


def own_server(layout: Layout, managers: Iterable[str]) -> OwnServer | None:
    """Return this machine's etcd; None: dray runs none here for the cluster. Blocks.

    Args:
        layout: The machine's paths.
        managers: Addresses of the cluster's managers.

    Raises:
        FailedPrecondition: Its settings or its certificate cannot be read.
    """
    file = layout.store_settings
    if not file.exists() or not layout.store_identity.cert.exists():  # or it has left already
        return None
    if read_superseded(layout.store_data):  # a member with its name is another host's
        return None
    name, address = known_as(layout)
    if not name:
        raise FailedPrecondition(f"{file} does not tell which member of etcd this machine is")
    return OwnServer(name, address, layout.store_identity.read(), managers)
