"""A node's certificate at a scheduler of a cluster that issues its own."""

from __future__ import annotations

import asyncio
import itertools
import random
import secrets
from pathlib import Path

import grpc
import pytest
from structlog.testing import capture_logs

from dray.access.authority import CertificateAuthority, create_csr, generate_private_key
from dray.access.certificate_info import read_issuer_id, read_validity
from dray.access.files import write_certificate
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, IdentityKind
from dray.api.v1 import node_pb2, node_pb2_grpc
from dray.client import Client
from dray.cluster.relay_messages import OpenRelay
from dray.daemon.log import get_logger
from dray.errors import PermissionDenied, Unavailable
from dray.names import NodeId, id_bytes, id_text
from dray.node.agent.disk.disk_format import unpack_identity
from dray.node.certificate.files import CertificateStore
from dray.node.certificate.renewal import (
    CertificateRenewer,
    SchedulerCertificateClient,
    probe_schedulers,
)
from dray.node.commands.doctor import find_certificate_problems
from dray.scheduler.access.certificates import encrypt_ca
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import AuthorityRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from dray.scheduler.store.interface import Put, Txn
from dray.tls import Tls, TlsFiles, client_channel
from dray.views import ImageFetch
from tests.integration.node.mtls_leader import HOUR_S, Secure, secure
from tests.integration.node.node_stream_server import Node
from tests.integration.node.session_daemon import Daemon, daemon
from tests.lab.wait import until
from tests.support.builders import node_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.engine import FakeEngine

THIS_NODE = NodeId(id_text(b"n" * 16))  # of `daemon`
RENEWALS = 6


@pytest.fixture(name="files")
def _files(tmp_path: Path) -> TlsFiles:
    return TlsFiles(tmp_path / "cert.pem", tmp_path / "key.pem", tmp_path / "ca.pem")


@pytest.fixture(name="engine")
def _engine() -> FakeEngine:
    seconds = itertools.count(1_700_000_000)
    return FakeEngine(lambda: float(next(seconds)), images=["web:1"])


async def held(files: TlsFiles, tls: Tls) -> CertificateStore:
    """Return the certificate of a node, from its files."""
    await asyncio.to_thread(write_certificate, files, tls)
    return await asyncio.to_thread(CertificateStore, files)


def renewal_of(node: Daemon, certificate: CertificateStore, made: Secure) -> CertificateRenewer:
    """Return what looks after a node's certificate."""
    return CertificateRenewer(
        certificate,
        SchedulerCertificateClient(
            certificate.files, node.session.list_scheduler_addresses, random.Random(1)
        ),
        is_connected=lambda: node.session.connection is not None,
        authorities=lambda: node.session.trusted_ca_ids,
        reconnect=node.session.reconnect,
        faults=node.faults,
        clock=made.clock,
        rng=random.Random(1),
        log=get_logger("node"),
    )


async def test_certificate_renewal_keeps_the_node_session_connected(
    tmp_path: Path, files: TlsFiles, engine: FakeEngine
) -> None:
    """Again and again; what connects afterwards shows the new one, and the leader takes it."""
    async with secure() as made:
        certificate = await held(files, await made.join(THIS_NODE, "n1"))
        async with daemon(tmp_path / "n", engine, (made.address,), certificate=certificate) as node:
            await until(lambda: node.session.connection is not None)
            connection = node.session.connection
            renewal = renewal_of(node, certificate, made)
            running = asyncio.create_task(renewal.run())
            shown = {(await certificate.read_async()).cert}
            try:
                for _ in range(RENEWALS):
                    made.clock.jump(0.7 * HOUR_S)
                    async with asyncio.timeout(HANG_TIMEOUT_S):
                        while (current := (await certificate.read_async()).cert) in shown:
                            await asyncio.sleep(0.01)
                        # A jump before the renewer has read it would look like clock skew.
                        while renewal._validity != read_validity(current):
                            await asyncio.sleep(0.01)
                    shown.add(current)
                    fetched = OpenRelay(fetch_image=ImageFetch("web:1"))
                    async with made.cluster.service.relays.open(THIS_NODE, fetched) as relay:
                        assert [each async for each in relay.output()] == []
            finally:
                running.cancel()
                await asyncio.wait({running})
            assert node.session.connection is connection
            assert node.faults.list_faults() == ()
            assert len(shown) == RENEWALS + 1


async def test_a_node_renews_its_certificate_under_a_new_ca(
    tmp_path: Path, files: TlsFiles, engine: FakeEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By itself, and the leader sees that on a new stream: then the old one can go."""
    monkeypatch.setattr("dray.scheduler.access.core.ca_rotation.CA_ACTIVATION_DELAY_S", 0.0)
    async with secure() as made:
        certificate = await held(files, await made.join(THIS_NODE, "n1"))
        async with daemon(tmp_path / "n", engine, (made.address,), certificate=certificate) as node:
            await until(lambda: node.session.connection is not None)
            first = node.session.connection
            running = asyncio.create_task(renewal_of(node, certificate, made).run())
            try:
                async with made.root() as root:
                    new = (await root.replace_authority()).authorities[0].authority_id
                    await until(lambda: node.session.trusted_ca_ids[:1] == (new,))
                    async with asyncio.timeout(20.0):
                        while node.session.connection in (None, first):
                            made.clock.jump(1.0)
                            await asyncio.sleep(0.01)
                    assert read_issuer_id((await certificate.read_async()).cert) == new
                    streams = made.cluster.streams
                    info = streams.observations.node_info(THIS_NODE)
                    assert info is not None
                    assert info.authority_id == new
            finally:
                running.cancel()
                await asyncio.wait({running})


async def test_a_node_session_needs_that_nodes_own_certificate() -> None:
    """Another machine's certificate, a person's and a token's are refused, each with the reason."""
    async with secure() as made:
        first, second = await made.join(node_id(1), "n1"), await made.join(node_id(2), "n2")
        async with made.node(first, 1) as node:
            assert (await node.hello()).HasField("welcome")
            for tls in (second, made.shown_by(IdentityKind.USER, "root")):
                async with made.node(tls, 1) as other:
                    refused = (await other.hello()).refused
                    assert "not to node" in refused.message
                    assert refused.reason == node_pb2.REFUSED_REASON_NOT_REGISTERED
                async with client_channel(made.address, tls, has_own_connection=True) as channel:
                    stub = node_pb2_grpc.NodeServiceStub(channel)
                    asked = node_pb2.GetContentRequest(node_id=id_bytes(node_id(1)), life=1)
                    with pytest.raises(grpc.aio.AioRpcError, match="not to node") as caught:
                        await stub.GetContent(asked)
                    assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
                    relay = stub.Relay()
                    hello = node_pb2.RelayHello(node_id=id_bytes(node_id(1)), life=1)
                    await relay.write(node_pb2.RelayRequest(hello=hello))
                    assert await relay.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_a_removed_node_is_disconnected_and_cannot_return(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its stream ends, it cannot return as a new one, and the others gossip with another key."""
    monkeypatch.setattr("dray.scheduler.nodes.gossip_key_retirement.RETIREMENT_DELAY_S", 0.0)
    async with secure() as made:
        first, second = await made.join(node_id(1), "n1"), await made.join(node_id(2), "n2")
        async with made.node(first, 1) as stays, made.node(second, 2) as goes:
            welcome = (await stays.hello()).welcome
            assert [key.key_id for key in welcome.config.keyring] == [0]
            assert (await goes.hello()).HasField("welcome")
            async with made.root() as root:
                await root.remove_node("n2", force=True)
            rings = [[0]]  # a configuration from before the removal may still arrive
            while rings[-1] != [1]:
                message = await stays.read()
                if message.HasField("config"):
                    rings.append([key.key_id for key in message.config.keyring])
            assert [ring for ring, _ in itertools.groupby(rings)] == [[0], [1, 0], [1]]
            while not (message := await goes.read()).HasField("refused"):
                assert {key.key_id for key in message.config.keyring} <= {0}, "it learns the key"
            assert message.refused.reason == node_pb2.REFUSED_REASON_REMOVED
        async with made.node(second, 2) as back:
            assert "dray join" in (await back.hello()).refused.message
        async with Client([made.address], tls=second) as client:
            with pytest.raises(PermissionDenied, match="removed"):
                await client.renew_certificate(create_csr(generate_private_key()))


async def accept_relay(node: Node, channel: grpc.aio.Channel) -> grpc.aio.StreamStreamCall:
    """Open the next relay that the leader requests from n1."""
    while not (message := await node.read()).HasField("open_relay"):
        pass
    call = node_pb2_grpc.NodeServiceStub(channel).Relay()
    hello = node_pb2.RelayHello(
        node_id=id_bytes(node_id(1)), life=1, relay_id=message.open_relay.relay_id
    )
    await call.write(node_pb2.RelayRequest(hello=hello))
    return call


async def test_removing_a_node_closes_its_open_relays() -> None:
    """Even if the node keeps them open."""
    async with secure() as made:
        tls = await made.join(node_id(1), "n1")
        async with (
            made.node(tls, 1) as node,
            client_channel(made.address, tls, has_own_connection=True) as channel,
            made.root() as root,
            asyncio.timeout(10.0),
        ):
            await node.hello()

            async def fetch() -> None:
                request = OpenRelay(fetch_image=ImageFetch("web:1"))
                async with made.cluster.service.relays.open(node_id(1), request) as relay:
                    await root.remove_node("n1", force=True)
                    await anext(relay.output())

            fetching = asyncio.create_task(fetch())
            call = await accept_relay(node, channel)
            with pytest.raises(Unavailable, match="was lost"):
                await fetching
            assert await call.read() is grpc.aio.EOF


async def test_a_relay_outlives_its_ca_if_its_node_has_a_newer_certificate(monkeypatch) -> None:
    """A CA rotation does not interrupt `exec` or `logs`. The session of n2 shows the recheck."""
    monkeypatch.setattr("dray.scheduler.access.callers.RECHECK_INTERVAL_S", 0.02)
    async with secure() as made:
        tls, service = await made.join(node_id(1), "n1"), made.cluster.service
        async with (
            made.node(tls, 1) as node,
            made.node(await made.join(node_id(2), "n2"), 2) as stale,
            client_channel(made.address, tls, has_own_connection=True) as channel,
        ):
            await asyncio.gather(node.hello(), stale.hello())

            async def read_relay() -> object:
                request = OpenRelay(fetch_image=ImageFetch("web:1"))
                async with service.relays.open(node_id(1), request) as relay:
                    return [piece async for piece in relay.output()]

            reading = asyncio.create_task(read_relay())
            call = await accept_relay(node, channel)
            made.authority = CertificateAuthority.new(made.clock.unix_s())
            new = encrypt_ca(made.authority, Sealer(b"s" * KEY_BYTES, secrets.token_bytes), 0.0)
            both = AuthorityRecord((new, *made.cluster.mirror.snapshot.authority.cluster), ())
            await made.cluster.store.commit(Txn((), (Put(keys.CA_KEY, encode(both)),)))
            async with made.root() as root:
                await root.get_cluster_info()  # retries until the new CA is served
            async with made.node(made.shown_by(IdentityKind.NODE, node_id(1)), 1) as renewed:
                assert (await renewed.hello()).HasField("welcome")
                retirement = Put(keys.CA_KEY, encode(AuthorityRecord((new,), ())))
                await made.cluster.store.commit(Txn((), (retirement,)))
                await until(lambda: made.cluster.streams.connected_nodes() == [node_id(1)])
                await call.write(node_pb2.RelayRequest(archive=b"more"))
                await call.write(node_pb2.RelayRequest(end=node_pb2.RelayEnd()))
                assert await reading == [b"more"]


async def test_a_session_ends_when_its_ca_is_retired() -> None:
    """The node stays registered, so nothing else would end it."""
    async with secure() as made, made.node(await made.join(node_id(1), "n1"), 1) as node:
        await node.hello()
        sealer = Sealer(b"s" * KEY_BYTES, secrets.token_bytes)
        cas = (encrypt_ca(CertificateAuthority.new(made.clock.unix_s()), sealer, 0.0),)
        with capture_logs() as logged:
            replacement = Put(keys.CA_KEY, encode(AuthorityRecord(cas, cas)))
            await made.cluster.store.commit(Txn((), (replacement,)))
            await until(lambda: not made.cluster.streams.connected_nodes())
        assert "stream revoked" in [line["event"] for line in logged]


async def test_a_removed_host_rejoins_with_a_new_node_id(
    tmp_path: Path, files: TlsFiles, engine: FakeEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a new token and another id, as gossip never takes back the old one."""
    monkeypatch.setattr("dray.node.session.stream.REMOVED_RETRY_DELAY_S", 0.1)
    folder = tmp_path / "n"

    def own_id() -> str:
        return str(unpack_identity((folder / "identity.json").read_bytes()).node_id)

    async with secure() as made:
        await made.join(node_id(1), "n1")
        certificate = await held(files, await made.join(THIS_NODE, "n2"))
        async with daemon(folder, engine, (made.address,), certificate=certificate) as node:
            await until(lambda: node.session.connection is not None)
            async with made.root() as root:
                await root.remove_node("n2", force=True)
            async with asyncio.timeout(40.0):
                while (new_id := NodeId(await asyncio.to_thread(own_id))) == THIS_NODE:
                    await asyncio.sleep(0.05)
        await asyncio.to_thread(write_certificate, files, await made.join(new_id, "n2"))
        async with daemon(folder, engine, (made.address,), certificate=certificate) as node:
            await until(lambda: node.session.connection is not None)
            assert node.session.identity.node_id == new_id


async def test_an_expired_certificate_a_foreign_ca_and_clock_skew_are_diagnosed(
    files: TlsFiles,
) -> None:
    """With an ended certificate, one of another cluster, or a wrong clock."""
    async with secure() as made:
        now_s, schedulers = made.clock.unix_s(), (made.address,)

        async def problems(tls: Tls, off_s: float = 0.0) -> str:
            await asyncio.to_thread(write_certificate, files, tls)
            found = await asyncio.to_thread(
                find_certificate_problems, files, schedulers, now_s + off_s
            )
            return " ".join(itertools.chain(*found))

        good = made.shown_by(IdentityKind.NODE, node_id(1))
        assert await problems(good) == ""
        shown = await asyncio.to_thread(probe_schedulers, schedulers, files)
        assert shown is not None
        assert shown.is_client_cert_accepted
        ended = await problems(made.shown_by(IdentityKind.NODE, node_id(1), age_s=2 * HOUR_S))
        assert "certificate expired on" in ended
        assert f"dray join {made.address} --token" in ended
        assert "days slow" in await problems(good, -5 * 24 * HOUR_S)
        assert "days fast" in await problems(good, 100 * 24 * HOUR_S)
        other = CertificateAuthority.new(now_s)
        foreign = Tls(good.cert, good.key, other.pem, SCHEDULER_TLS_SERVER_NAME)
        assert "another CA" in await problems(foreign)
