"""The node renews its certificate in time, and says what is wrong with it."""

import asyncio
import contextlib
import random

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.certificate_info import read_ca_ids, read_issuer_id, read_validity
from dray.access.files import write_certificate
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.addresses import HostPort
from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.errors import Unavailable
from dray.model import FaultKind
from dray.node.certificate.core.tls_diagnosis import HandshakeResult
from dray.node.certificate.files import CertificateStore
from dray.node.certificate.renewal import CertificateRenewer
from dray.node.system.faults import FaultRegistry
from dray.tls import Tls, TlsFiles
from tests.support.deadlines import HANG_TIMEOUT_S

DAY_S = 86_400.0


class FakeCa:
    """An authority that signs, or does not answer."""

    def __init__(self, clock):
        self.clock = clock
        self.authority = CertificateAuthority.new(clock.unix_s())
        self.older = ()
        self.asked = 0
        self.is_away = False
        self.seen = None

    def issue(self):
        """Return a new certificate."""
        key, identity = generate_private_key(), Identity(IdentityKind.NODE, "n1")
        pem = self.authority.issue_certificate(key.public_key(), identity, self.clock.unix_s())
        return Tls(pem, private_key_to_pem(key), self.trusted(), SCHEDULER_TLS_SERVER_NAME)

    def trusted(self):
        """Return the authorities that machines are to trust."""
        return b"".join(each.pem for each in (self.authority, *self.older))

    async def request_certificate(self, tls):
        """Sign, or refuse."""
        assert tls.server_name
        self.asked += 1
        if self.is_away:
            raise Unavailable("no scheduler answers")
        return self.issue()

    async def probe_handshake(self):
        """Return what a test put there."""
        return self.seen


class Node:
    """A node's certificate in a folder, and the loop that looks after it."""

    def __init__(self, folder):
        self.clock = ManualClock()
        self.cluster = FakeCa(self.clock)
        files = TlsFiles(folder / "cert.pem", folder / "key.pem", folder / "ca.pem")
        write_certificate(files, self.cluster.issue())
        self.certificate = CertificateStore(files)
        self.is_connected = True
        self.told = ()
        self.reconnected = 0
        log = get_logger("node")
        self.faults = FaultRegistry(self.clock, log)
        self.renewal = CertificateRenewer(
            self.certificate,
            self.cluster,
            is_connected=lambda: self.is_connected,
            authorities=lambda: self.told,
            reconnect=self.reconnect,
            faults=self.faults,
            clock=self.clock,
            rng=random.Random(1),
            log=log,
        )

    async def reconnect(self):
        """Count."""
        self.reconnected += 1

    @contextlib.asynccontextmanager
    async def running(self):
        """Run the loop."""
        task = asyncio.create_task(self.renewal.run())
        try:
            await self.waits()
            yield
        finally:
            task.cancel()
            await asyncio.wait({task})

    async def waits(self):
        """Return when the loop sleeps: it reads and writes files in threads."""
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not self.clock.sleeper_count:
                await asyncio.sleep(0.001)  # a busy loop would starve the threads of the GIL

    async def later(self, duration_s):
        """Let time pass, of which the loop sees the end only."""
        self.clock.suspend(duration_s)
        await self.clock.advance(10.0)
        await self.waits()

    def said(self):
        """Return the faults."""
        return {fault.kind: fault.message for fault in self.faults.list_faults()}


@pytest.fixture(name="node")
def _node(tmp_path):
    return Node(tmp_path)


async def test_a_certificate_is_renewed_with_a_third_of_its_validity_left(node):
    """Not before; and then again, for as long as the node lives."""
    async with node.running():
        first = await node.certificate.read_async()
        await node.later(59 * DAY_S)
        assert await node.certificate.read_async() == first
        for count in range(1, 21):
            await node.later(63 * DAY_S)
            assert node.cluster.asked == count
        assert await node.certificate.read_async() != first
        assert node.said() == {}


async def test_failed_renewals_are_retried_and_near_expiry_is_reported(node):
    """A cluster that is away for weeks is asked about once an hour."""
    node.cluster.is_away = True
    async with node.running():
        await node.later(64 * DAY_S)
        assert node.cluster.asked == 1
        await node.later(3600.0)
        assert node.cluster.asked == 2
        assert node.said() == {}
        await node.later(20 * DAY_S)
        (text,) = node.said().values()
        assert "certificate expires in 6 days" in text
        assert "could not be renewed: no scheduler answers" in text
        node.cluster.is_away = False
        await node.later(3600.0)
        assert node.said() == {}


async def test_a_disconnected_node_diagnoses_expiry_or_clock_skew(node):
    """Its certificate ended while the machine was off; or its clock is wrong."""
    node.is_connected, node.cluster.is_away = False, True
    address = HostPort("192.0.2.1", 7400)
    async with node.running():
        assert node.said() == {}
        await node.later(100 * DAY_S)
        assert "dray join ADDRESS" in node.said()[FaultKind.CERTIFICATE]
        scheduler = HandshakeResult(address, life_now(node.clock))
        node.cluster.seen = scheduler
        await node.later(0.0)
        assert "dray join 192.0.2.1:7400 --token" in node.said()[FaultKind.CERTIFICATE]
        node.clock.set_unix(node.clock.unix_s() - 50 * DAY_S)
        await node.later(0.0)
        assert "50 days slow" in node.said()[FaultKind.CLOCK_OFF]


def life_now(clock):
    """Return the life of a certificate that is made now."""
    return read_validity(FakeCa(clock).issue().cert)


async def test_damaged_certificate_files_are_reported(node):
    """The old certificate stays in use, and can still be renewed."""
    async with node.running():
        before = await node.certificate.read_async()
        await asyncio.to_thread(node.certificate.files.key.write_bytes, b"junk")
        await node.later(0.0)
        assert "key.pem" in node.said()[FaultKind.CERTIFICATE]
        assert await node.certificate.read_async() == before
        await node.later(64 * DAY_S)
        assert node.said() == {}


async def test_a_certificate_is_renewed_soon_after_a_ca_change(node):
    """Within 4 minutes, and once: for another one that signs it connects again, too."""
    cluster = node.cluster
    async with node.running():
        node.told = read_ca_ids(cluster.trusted())
        await node.later(300.0)
        assert cluster.asked == 0
        cluster.authority, cluster.older = (
            CertificateAuthority.new(node.clock.unix_s()),
            (cluster.authority,),
        )
        node.told = read_ca_ids(cluster.trusted())
        for _ in range(3):
            await node.later(300.0)
        assert (cluster.asked, node.reconnected) == (1, 1)
        assert read_issuer_id((await node.certificate.read_async()).cert) == node.told[0]
        cluster.older = ()
        node.told = read_ca_ids(cluster.trusted())
        for _ in range(3):
            await node.later(300.0)
        assert (cluster.asked, node.reconnected) == (2, 1)
        assert (await node.certificate.read_async()).ca == cluster.authority.pem


async def test_a_future_dated_certificate_is_replaced_after_clock_correction(node):
    """On a manager, node and issuer share a clock; their certificate begins in the future."""
    right_s = node.clock.unix_s()
    async with node.running():
        await node.later(70 * DAY_S)
        assert node.cluster.asked == 1
        node.clock.set_unix(right_s)
        await node.later(0.0)
        assert read_validity((await node.certificate.read_async()).cert).is_valid_at(right_s)
        await node.later(64 * DAY_S)
        assert node.cluster.asked == 2


async def test_a_clock_that_is_ahead_of_the_issuers_causes_one_renewal(node):
    """Each new certificate looks old to such a node."""
    node.cluster.clock = ManualClock(unix_s=node.clock.unix_s() + 1.0)
    async with node.running():
        await node.later(70 * DAY_S)
        await node.later(0.0)
        assert node.cluster.asked == 1
