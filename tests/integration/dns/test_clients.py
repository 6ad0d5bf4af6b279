"""The resolvers of C libraries find names with the resolv.conf that containers get."""

from __future__ import annotations

import asyncio
import contextlib
import platform
import random
import subprocess
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.core.resolv_conf import render_container_resolv_conf
from dray.node.dns.core.zone import DnsClient, ZoneConfig
from dray.node.dns.nameserver import DnsServer
from tests.support.clusters.dns import HOME, RANGES, WEB, World, an_asker, an_endpoint, node_id
from tests.support.fakes.dns_upstream import Upstream, an_upstream

HOST = "127.0.85.1"  # port 53 of it: a resolv.conf has no place for another one
OTHER = "127.0.85.2"
SHOP = an_asker("shop")
CLIENT = "127.0.0.1"  # what the kernel gives who does not choose
LIMIT_S = 20.0
MUSL = f"{platform.machine()}-linux-musl"
# Prints the addresses of a name, as any program gets them.
LOOK_UP = """
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <sys/socket.h>
int main(int count, char **words) {
  struct addrinfo wanted = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *found;
  int error = getaddrinfo(words[1], 0, &wanted, &found);
  if (error) return puts(gai_strerror(error)), 1;
  for (; found; found = found->ai_next)
    puts(inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
}
"""


@pytest.fixture
def conf(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    """Return the resolv.conf of a container of shop; the parameter is a server of its own."""
    own = (request.param,) if hasattr(request, "param") else ()
    path = tmp_path / "resolv.conf"
    path.write_text(render_container_resolv_conf((HOST,), "shop", dns=own))
    return path


@pytest.fixture(scope="module")
def with_musl(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a program that prints a name's addresses, linked with musl, the libc of Alpine."""
    folder = tmp_path_factory.mktemp("musl")
    source, program, libc = folder / "look_up.c", folder / "look_up", Path("/usr/lib", MUSL)
    source.write_text(LOOK_UP)
    begin, end = (libc / "crt1.o", libc / "crti.o"), (libc / "libc.a", libc / "crtn.o")
    options = ("-nostdinc", "-nostdlib", "-static", f"-I/usr/include/{MUSL}", "-o", program)
    subprocess.run(("tcc", *options, *begin, source, *end), check=True)
    return program


@contextlib.asynccontextmanager
async def a_server(asker: DnsClient = SHOP) -> AsyncIterator[Upstream]:
    """Give the server of all other names; those of a cluster are answered at `HOST`."""
    world = World()
    aliases = (("shop_default", "db.test"),)
    slots = range(1, 251)
    world.publish(
        "b",
        WEB,
        *(an_endpoint(n, f"10.192.0.{n}", aliases=aliases if n == 7 else ()) for n in slots),
    )
    config = ServerConfig(ZoneConfig(node_id(HOME), RANGES), (HostPort(HOST, 53),))
    rng = random.Random(1)
    server = DnsServer(config, clock=SystemClock(), rng=rng, id_rng=rng)
    server.set_clients({CLIENT: asker})
    server.update(world.view())
    ready = asyncio.Event()
    async with an_upstream() as upstream, asyncio.TaskGroup() as group:
        running = group.create_task(server.run(ready.set))
        await ready.wait()
        server.set_upstreams((upstream.where,))
        try:
            yield upstream
        finally:
            running.cancel()


async def output(conf: Path, command: str) -> list[str]:
    """Return the lines that a command prints where `conf` is the machine's resolv.conf."""
    script = f"mount --bind {conf} /etc/resolv.conf && exec {command}"
    process = await asyncio.create_subprocess_exec(
        "unshare", "--mount", "sh", "-c", script, stdout=asyncio.subprocess.PIPE
    )
    async with asyncio.timeout(LIMIT_S):
        told, _ = await process.communicate()
    return told.decode().splitlines()


async def test_glibc_resolves_cluster_and_external_names(conf: Path) -> None:
    """Short and full names, slots, aliases with dots, reverse names, and names of others."""
    async with a_server():
        for name in ("web", "web.shop", "web.shop.dray.internal", "tasks.web"):
            lines = await output(conf, f"getent ahostsv4 {name}")
            found = {line.split()[0] for line in lines}
            assert len(found) == 250, name  # more than a datagram holds: it asks again over TCP
        for name, address in {
            "1.web": "10.192.0.1",
            "250.web.shop.dray.internal": "10.192.0.250",
            "db.test": "10.192.0.7",
            "www.example.com": "192.0.2.200",
        }.items():
            lines = await output(conf, f"getent ahostsv4 {name}")
            assert {line.split()[0] for line in lines} == {address}, name
        (line,) = await output(conf, "getent hosts 10.192.0.7")
        assert line.split() == ["10.192.0.7", "7.web.shop.dray.internal"]
        assert await output(conf, "getent ahosts no.shop.dray.internal") == []


async def test_busybox_resolves_cluster_names(conf: Path) -> None:
    """A resolver of its own agrees, with both families asked for."""
    async with a_server():
        lines = await output(conf, "busybox nslookup 1.web.shop.dray.internal")
        assert f"Server:\t\t{HOST}" in lines
        assert [line for line in lines if "10.192.0.1" in line]


async def test_musl_resolves_cluster_and_external_names(conf: Path, with_musl: Path) -> None:
    """Names of the cluster, and of others: slow ones, and ones with more than a datagram holds."""
    async with a_server() as upstream:
        assert await output(conf, f"{with_musl} 1.web") == ["10.192.0.1"]
        assert await output(conf, f"{with_musl} www.example.com") == ["192.0.2.200"]
        found = await output(conf, f"{with_musl} web")
        assert len(found) > 20  # before 1.2.4 it never asks over TCP
        upstream.addresses = [f"192.0.2.{n}" for n in range(1, 61)]
        found = await output(conf, f"{with_musl} large.example.com")
        assert len(found) > 20
        assert set(found) <= set(upstream.addresses)
        upstream.delay_s = 1.5
        assert len(await output(conf, f"{with_musl} slow.example.com")) > 20


@pytest.mark.parametrize("conf", [OTHER], indirect=True)
async def test_a_services_own_dns_servers_get_only_external_names(
    conf: Path, with_musl: Path
) -> None:
    """They are asked for names of others, and the node for those of the cluster."""
    asker = replace(SHOP, has_servers=True)
    async with a_server(asker), an_upstream(host=OTHER, port=53) as other:
        other.addresses = ["192.0.2.99"]
        other.delay_s = 0.2  # as from afar: musl asks all servers at once
        for program in ("getent ahostsv4", str(with_musl)):
            for name, address in {"1.web": "10.192.0.1", "example.com": "192.0.2.99"}.items():
                lines = await output(conf, f"{program} {name}")
                assert {line.split()[0] for line in lines} == {address}, (program, name)


async def test_glibc_waits_for_slow_answers(conf: Path) -> None:
    """An answer that takes longer than one attempt is taken all the same."""
    async with a_server() as upstream:
        upstream.delay_s = 1.5
        lines = await output(conf, "getent ahostsv4 slow.example.com")
        assert {line.split()[0] for line in lines} == {"192.0.2.200"}
