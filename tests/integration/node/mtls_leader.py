"""Runs a leader that requires client certificates."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass
from unittest.mock import AsyncMock

from dray.access.authority import (
    CertificateAuthority,
    create_csr,
    generate_private_key,
    private_key_to_pem,
)
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.access.token import Token
from dray.addresses import HostPort
from dray.api.v1 import node_pb2_grpc
from dray.client import Client
from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.model import ClusterRecord, GossipKey, StoreRevision
from dray.names import NodeId, RandomIds, SchedulerId
from dray.scheduler.access.callers import Authenticator
from dray.scheduler.access.certificates import CertificateIssuer, encrypt_ca
from dray.scheduler.api.managers import ManagerService
from dray.scheduler.api.service import add_cluster_service
from dray.scheduler.application.feature import Application
from dray.scheduler.server import FEATURES
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import AuthorityRecord, KeyringRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from dray.scheduler.store.interface import Put, Txn
from dray.tls import Tls, client_channel, server
from dray.views import Role, TokenKind, User
from tests.integration.node.node_stream_server import EPOCH, Cluster, Node
from tests.support.builders import CLUSTER_ID, an_id

HOUR_S = 3600.0


class Jumping(SystemClock):
    """A wall clock that a test sets forward; whoever sleeps then looks at it."""

    def __init__(self) -> None:
        self.ahead_s = 0.0
        self._jumped = asyncio.Event()

    def unix_s(self) -> float:
        """Return the time that a test has made it."""
        return super().unix_s() + self.ahead_s

    async def sleep(self, duration_s: float) -> None:
        """Wait, at most until the next jump."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                await self._jumped.wait()

    def jump(self, duration_s: float) -> None:
        """Set the clock forward."""
        self.ahead_s += duration_s
        self._jumped.set()
        self._jumped = asyncio.Event()


@dataclass
class Secure:
    """A scheduler that leads and issues certificates, which hold for an hour."""

    cluster: Cluster
    authority: CertificateAuthority
    address: HostPort
    clock: Jumping

    def shown_by(self, kind: IdentityKind, name: str, *, age_s: float = 0.0) -> Tls:
        """Return the certificate of somebody, made some time ago for an hour."""
        key, made_s = generate_private_key(), self.clock.unix_s() - age_s
        pem = self.authority.issue_certificate(
            key.public_key(), Identity(kind, name), made_s, valid_s=HOUR_S
        )
        return Tls(pem, private_key_to_pem(key), self.authority.pem, SCHEDULER_TLS_SERVER_NAME)

    def root(self) -> Client:
        """Return the client of the administrator."""
        return Client([self.address], tls=self.shown_by(IdentityKind.USER, "root"))

    async def join(self, joining: NodeId, name: str) -> Tls:
        """Let a machine in by a token, as `dray join` does."""
        token, key = Token.new(self.authority.key.public_key()), generate_private_key()
        now_s = SystemClock().unix_s()
        async with self.root() as root:
            await root.create_token(token.derive_ca(now_s).pem, TokenKind.WORKER)
        async with Client([self.address], tls=token.create_tls_credentials(now_s)) as client:
            reply = await client.join(create_csr(key), node_id=joining, node_name=name)
        return Tls(
            reply.certificate, private_key_to_pem(key), reply.authorities, SCHEDULER_TLS_SERVER_NAME
        )

    @contextlib.asynccontextmanager
    async def node(self, tls: Tls, number: int) -> AsyncIterator[Node]:
        """Return a node's side of a stream, with somebody's certificate."""
        async with client_channel(self.address, tls, has_own_connection=True) as channel:
            yield Node(node_pb2_grpc.NodeServiceStub(channel), number)


@contextlib.asynccontextmanager
async def secure() -> AsyncIterator[Secure]:
    """Serve users and nodes with certificates, and lead."""
    cluster, clock = Cluster(), Jumping()
    authority, sealer = (
        CertificateAuthority.new(clock.unix_s()),
        Sealer(b"s" * KEY_BYTES, secrets.token_bytes),
    )
    own = (encrypt_ca(authority, sealer, clock.unix_s()),)
    record = AuthorityRecord(own, own)
    values = {
        keys.CLUSTER_KEY: encode(ClusterRecord(CLUSTER_ID, allows_plain_text=True)),
        keys.GOSSIP_KEYRING_KEY: encode(KeyringRecord((GossipKey(0, b"k" * 32, primary=True),))),
        keys.CA_KEY: encode(record),
        keys.user_key("root"): encode(User("root", Role.ADMIN)),
    }
    await cluster.store.commit(Txn((), tuple(Put(*each) for each in values.items())))
    scheduler_id = SchedulerId(an_id(8))
    certificates = CertificateIssuer(scheduler_id, sealer, clock.unix_s, record, HOUR_S)
    callers = Authenticator(lambda: cluster.mirror.snapshot, has_authority=True)
    environment = SchedulerEnvironment(
        scheduler_id,
        "0.1.0",
        cluster.store,
        cluster.mirror,
        cluster,
        cluster.service.relays,
        clock,
        get_logger("api"),
        RandomIds(secrets.randbits),
        secrets.token_bytes,
        cluster.service.transfers,
        sealer,
        authenticator=callers,
        certificates=certificates,
    )
    bound = server(HostPort("127.0.0.1", 0), certificates.server_tls)
    app = Application(environment, lambda address: client_channel(address, None), FEATURES)
    add_cluster_service(bound.server, app)
    cluster.service.add_to(bound.server, callers)
    ManagerService(callers, lambda: cluster.mirror.snapshot.cluster, AsyncMock()).add_to(
        bound.server
    )
    loops = [cluster.mirror.run(), certificates.run(cluster.mirror, SystemClock())]
    tasks = [asyncio.create_task(each) for each in loops]
    await cluster.mirror.wait_revision(StoreRevision(2))
    await bound.server.start()
    tasks.append(asyncio.create_task(cluster.service.run(cluster.service.begin_term(EPOCH))))
    try:
        yield Secure(cluster, authority, bound.address, clock)
    finally:
        tasks.pop().cancel()
        cluster.service.end_term()
        await bound.server.stop(None)
        await app.peers.close()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
