"""The leader's certificate loop beside the in-process API, with a real Pebble as its CA."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from dray.cli.app import main
from dray.client import Client
from dray.cluster.ingress import IMAGE, Acme, proxy_project
from dray.daemon.log import get_logger
from dray.model import IngressRoute, ServiceExtensions, StoreRevision
from dray.scheduler.features.ingress import challenge_probe
from dray.scheduler.features.ingress.certificates import CertificateLoop, IssuerDependencies
from dray.scheduler.features.ingress.dns_records import DnsRecords
from dray.scheduler.features.ingress.pem import jwk_thumbprint, load_private_key
from dray.scheduler.metrics import Metrics
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.keys import LEADER_KEY, content_key
from dray.scheduler.store.core.records import ContentRecord, IngressKey
from dray.scheduler.store.interface import Compare, CompareField
from tests.contract.client.rig import PATIENT, AheadClock, Cluster, cluster, project_of
from tests.lab.acme_proxy import AcmeProxy
from tests.support.builders import a_service

HOST = "shop.example.com"
DEADLINE_S = 40.0


class ShortSleepClock(AheadClock):
    """Sleeps a twentieth as long as asked. Time itself passes as usual, so no timeout shrinks."""

    def __init__(self) -> None:
        self.sleeps_s: set[float] = set()

    async def sleep(self, duration_s: float) -> None:
        """Record the duration, and sleep briefly."""
        self.sleeps_s.add(duration_s)
        await asyncio.sleep(duration_s / 20)


class AcmeCluster:
    """A cluster whose ingress proxy is a server that responds to HTTP-01 challenges.

    Attributes:
        is_dns_broken: The CA reaches another server than that proxy.
    """

    def __init__(self, made: Cluster, client: Client, home: Path) -> None:
        self.made, self.client, self.home = made, client, home
        self.clock = ShortSleepClock()
        self.metrics = Metrics()
        self.is_dns_broken = False
        self.dns_command = ""
        self._leader: asyncio.Task[None] | None = None

    def record(self, name: str = HOST) -> IngressKey:
        """Return a stored record; an empty one if there is none."""
        return self.made.first.mirror.snapshot.ingress_keys.get(name, IngressKey(name))

    def skip_time(self, duration_s: float) -> None:
        """Set the cluster's wall clocks forward."""
        self.clock.ahead_s += duration_s
        self.made.clock.ahead_s += duration_s

    async def enable(self, proxy: AcmeProxy, query: str = "") -> None:
        """Make a proxy's Pebble the CA; a query gives it another URL."""
        acme = Acme(proxy.url + query, proxy.ca_pem)
        await self.client.apply_project(proxy_project(IMAGE, acme, is_everywhere=True))

    async def route(self, *hosts: str) -> None:
        """Deploy shop/web with these host names."""
        routes = ServiceExtensions(ingress=tuple(IngressRoute(host, 80) for host in hosts))
        await self.client.apply_project(project_of(a_service("web", dray=routes)))

    async def dray(self, *arguments: str) -> int:
        """Run a command, and return its exit status."""
        environment = {"DRAY_HOST": str(self.made.first.address), "HOME": str(self.home)}
        return await asyncio.to_thread(main, arguments, environment)

    async def wait(self, condition: Callable[[], object]) -> None:
        """Wait until a condition holds."""
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                assert self._leader is not None
                done, _ = await asyncio.wait({self._leader}, timeout=0.02)
                assert not done, self._leader.result()

    async def next_attempt(
        self, previous: IngressKey | None = None, host: str = HOST
    ) -> IngressKey:
        """Return a host's record after the attempt that follows a previous record."""
        old = previous or IngressKey(host)
        await self.wait(
            lambda: (
                (self.record(host).public, self.record(host).failed_unix_s)
                != (old.public, old.failed_unix_s)
            )
        )
        return self.record(host)

    async def events(self) -> list[str]:
        """Return the reasons of all events, the oldest first."""
        events = (await self.client.list_events()).events
        return [event.reason for event in sorted(events, key=lambda event: event.sequence)]

    async def elect_leader(self) -> None:
        """Start the certificate loop, without any memory of an earlier one."""
        await self.stop_leader()
        scheduler, log = self.made.first, get_logger("ingress")

        async def read_secret(project, ref):
            key = content_key(project, ref.kind, ref.key, ref.digest)
            item = (await scheduler.store.get(key)).item
            return scheduler.sealer.unseal(decode_as(item, ContentRecord))

        dependencies = IssuerDependencies(
            scheduler.store,
            scheduler.mirror,
            scheduler.sealer,
            Compare(LEADER_KEY, CompareField.MOD_REVISION, StoreRevision(0)),
            read_secret,
            lambda: ("127.0.0.1",),
            DnsRecords(self.dns_command, scheduler.mirror, scheduler.sealer, self.clock, log),
            self.clock,
            log,
            self.metrics.observe_certificates,
        )
        self._leader = asyncio.create_task(CertificateLoop(dependencies).run())

    async def stop_leader(self) -> None:
        """End the certificate loop, as the end of a leader's term does."""
        if self._leader is not None:
            self._leader.cancel()
            await asyncio.wait({self._leader})

    async def serve_challenge(self, reader, writer) -> None:
        """Respond as an ingress proxy does."""
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            token = (await reader.readuntil(b"\r\n\r\n")).split()[1].rpartition(b"/")[2]
            account = self.made.first.sealer.unseal(self.record(IngressKey.ACCOUNT))
            thumbprint = jwk_thumbprint(load_private_key(account.private_key))
            if self.is_dns_broken and token != b"dray":  # the leader's probe goes by address
                thumbprint = "wrong"
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + token + b"." + thumbprint.encode())
            await writer.drain()


@contextlib.asynccontextmanager
async def acme_cluster(http_port: int, home: Path) -> AsyncIterator[AcmeCluster]:
    """Run a cluster whose challenges are served on a port, with its certificate loop."""
    async with cluster() as made:
        made.limits = PATIENT
        async with made.client() as client:
            rig = AcmeCluster(made, client, home)
            server = await asyncio.start_server(rig.serve_challenge, "127.0.0.1", http_port)
            with pytest.MonkeyPatch.context() as patch, contextlib.closing(server):
                patch.setattr(challenge_probe, "HTTP_PORT", http_port)
                await rig.elect_leader()
                try:
                    yield rig
                finally:
                    await rig.stop_leader()


async def count_issued(server) -> int:
    """Return how many certificates a Pebble has issued."""
    return await asyncio.to_thread(lambda: server.issued)


def metric(rig, name: str) -> float | None:
    """Return a metric of the host's certificate."""
    return rig.metrics.families[name].values.get((HOST,))
