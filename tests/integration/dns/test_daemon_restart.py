"""Names are found all the time while the node's daemon is killed, stopped and started again."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import dns.message
import psutil
import pytest

from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.node.dns import service as dns_service
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.core.zone import ZoneConfig
from tests.integration.dns.fake_gossip_views import Source
from tests.support.clusters.dns import HOME, RANGES, World, an_asker, node_id, query_bytes, texts

HOST = "127.0.86.1"
PORT = 5_386
CLIENT = "127.0.86.11"
ROOT = str(Path(__file__).parents[3])
LIMIT_S = 60.0
LOOK_AGAIN_S = 0.01
MORE = 10
# A daemon's name server, of a cluster where shop/web has the slot that is named.
DAEMON = """
import asyncio, signal, sys
from pathlib import Path
import structlog
sys.path.insert(0, sys.argv[1])
from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.service import NodeDns, HandoverPaths
from dray.node.dns.core.zone import ZoneConfig
from tests.support.clusters.dns import HOME, RANGES, World, an_asker, node_id
from tests.integration.dns.fake_gossip_views import Source

async def main(folder, host, port, client, slot, learns_after_s):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    world = World()
    source = Source(world)
    config = ServerConfig(ZoneConfig(node_id(HOME), RANGES), (HostPort(host, int(port)),))
    staying = HandoverPaths(Path(folder, "run", "names"), Path(folder, "clients"))
    service = NodeDns(config, source, clock=SystemClock(), log=structlog.get_logger(),
                      resolv_conf=Path("/nowhere"), staying=staying)
    running = asyncio.create_task(service.run())
    await asyncio.sleep(float(learns_after_s))
    world.web(int(slot))
    await source.announce()
    service.set_clients({client: an_asker("shop")})
    while service.process_id is None:
        assert not running.done(), running
        await asyncio.sleep(0.01)
    print(service.process_id, flush=True)
    await running

asyncio.run(main(*sys.argv[2:]))
"""


class Asker:
    """Asks for a name steadily, never twice, and counts what it is told."""

    def __init__(self) -> None:
        self.told: Counter[str] = Counter()
        self.unanswered = 0

    async def run(self) -> None:
        """Ask until cancelled."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as out:
            out.bind((CLIENT, 0))
            out.connect((HOST, PORT))  # so that a refusal is told
            while True:
                try:
                    await loop.sock_sendall(out, query_bytes("web"))
                    async with asyncio.timeout(LIMIT_S):
                        answer = dns.message.from_wire(await loop.sock_recv(out, 4_096))
                    self.told[" ".join(texts(answer)) or str(answer.rcode())] += 1
                except OSError:  # refused, or lost
                    self.unanswered += 1
                await asyncio.sleep(LOOK_AGAIN_S)

    async def more(self, address: str) -> None:
        """Wait until it was told an address some more times."""
        count = self.told[address]
        async with asyncio.timeout(LIMIT_S):
            while self.told[address] < count + MORE:
                await asyncio.sleep(LOOK_AGAIN_S)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return the folder of a machine with one container."""
    (tmp_path / "clients" / "veth0").mkdir(parents=True)
    return tmp_path


async def a_daemon(
    folder: Path, slot: int, learns_after_s: float = 0.0
) -> tuple[asyncio.subprocess.Process, int]:
    """Return a daemon whose server answers, and the number of the server's process."""
    words = (ROOT, folder, HOST, PORT, CLIENT, slot, learns_after_s)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", DAEMON, *map(str, words)), stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    async with asyncio.timeout(LIMIT_S):
        while not (line := await process.stdout.readline()).strip().isdigit():
            assert line, "it ended by itself"  # else a line of its log
    return process, int(line)


@contextlib.asynccontextmanager
async def asking() -> AsyncIterator[Asker]:
    """Ask while the block runs."""
    asker = Asker()
    task = asyncio.create_task(asker.run())
    try:
        yield asker
    finally:
        task.cancel()
        await asyncio.wait({task})


async def reached(condition: Callable[[], bool]) -> None:
    """Wait until a condition holds; fail when it does not in time."""
    async with asyncio.timeout(LIMIT_S):
        while not await asyncio.to_thread(condition):
            await asyncio.sleep(LOOK_AGAIN_S)


async def gone(*process_ids: int) -> None:
    """Wait until processes have ended."""
    await reached(lambda: not any(map(psutil.pid_exists, process_ids)))


async def leave(folder: Path) -> None:
    """Let the machine have no container any more."""
    await asyncio.to_thread((folder / "clients" / "veth0").rmdir)


async def test_every_query_is_answered_across_daemon_restarts(folder: Path) -> None:
    """Through a kill, a clean stop, and starts that take their time to learn what there is."""
    daemon, first = await a_daemon(folder, 1)
    async with asking() as asker:
        for number, end in ((2, signal.SIGKILL), (3, signal.SIGTERM)):
            daemon.send_signal(end)
            await daemon.communicate()
            await asker.more(f"10.192.0.{number - 1}")
            daemon, second = await a_daemon(folder, number, learns_after_s=0.5)
            await gone(first)
            first = second
            await asker.more(f"10.192.0.{number}")
    assert asker.unanswered == 0
    assert set(asker.told) == {"10.192.0.1", "10.192.0.2", "10.192.0.3"}
    await leave(folder)
    daemon.kill()
    await daemon.communicate()
    await gone(first)


async def test_the_server_exits_when_no_container_is_left(folder: Path) -> None:
    """Where no container is left, so is no server, and its address is free for another daemon."""
    daemon, server = await a_daemon(folder, 1)
    daemon.kill()
    await daemon.communicate()
    assert await asyncio.to_thread(psutil.pid_exists, server)
    await leave(folder)
    await gone(server)
    assert not await asyncio.to_thread((folder / "run" / "names").exists)


async def test_a_hanging_server_is_replaced(folder: Path) -> None:
    """A server that does not answer the next daemon is ended by it."""
    daemon, server = await a_daemon(folder, 1)
    daemon.kill()
    await daemon.communicate()
    os.kill(server, signal.SIGSTOP)
    daemon, second = await a_daemon(folder, 2)
    await gone(server)
    async with asking() as asker:
        await asker.more("10.192.0.2")
    await leave(folder)
    daemon.kill()
    await daemon.communicate()
    await gone(second)


@pytest.mark.parametrize("is_loaded", [False, True])
async def test_waiting_for_the_handover_ends_when_the_new_server_answers(
    folder, monkeypatch, is_loaded
):
    """A client of the old server has exited meanwhile; only a loading daemon waits for it."""
    monkeypatch.setattr(dns_service, "CATCH_UP_TIMEOUT_S", 2 * LIMIT_S if is_loaded else 0.5)
    monkeypatch.setattr(dns_service, "HANDOVER_TIMEOUT_S", LIMIT_S)
    daemon, first = await a_daemon(folder, 1)
    daemon.kill()
    await daemon.communicate()
    world = World()
    world.web(2)
    service = dns_service.NodeDns(
        ServerConfig(ZoneConfig(node_id(HOME), RANGES), (HostPort(HOST, PORT),)),
        Source(world),
        clock=SystemClock(),
        log=get_logger("dns"),
        resolv_conf=Path("/nowhere"),
        staying=dns_service.HandoverPaths(folder / "run" / "names", folder / "clients"),
        is_loaded=lambda: is_loaded,
    )
    service.set_clients({"127.0.86.12": an_asker("shop")})
    running = asyncio.create_task(service.run())
    await service.wait_for_handover()
    second = service.process_id
    await leave(folder)
    running.cancel()
    await asyncio.wait({running})
    assert second not in (None, first)
    await gone(first, second)
