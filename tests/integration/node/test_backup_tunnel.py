"""restic's connections wait at the tunnel's entrance until the leader asks for them."""

from __future__ import annotations

import asyncio

from dray.node.features.volumes.backups.tunnel import TunnelEntrance
from tests.support.deadlines import HANG_TIMEOUT_S


async def test_each_connection_is_announced_and_ends_with_its_job():
    """That includes one that a transfer has taken."""
    announcements, waiting, clients = asyncio.Queue(), {}, []
    tunnel = TunnelEntrance(announcements.put, waiting)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        async with tunnel.listen():
            for number in (1, 2):
                clients.append(await asyncio.open_unix_connection(f"\0{tunnel.command[-1]}"))
                announcement = await announcements.get()
                assert (announcement.connection, len(waiting)) == (number, number)
            clients[1][1].write(b"request\n")
            reader, _ = waiting.pop(announcement.waiting_name)
            assert await reader.readline() == b"request\n"
        assert not waiting
        for reader, writer in clients:
            assert await reader.read() == b""
            writer.close()
            await writer.wait_closed()
