"""Open streams end when their caller loses rights, and the audit log says who opened them."""

from __future__ import annotations

import asyncio
import io
from argparse import Namespace
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import replace

import grpc
import pytest
from structlog.testing import capture_logs

from dray.access.authority import CERTIFICATE_VALIDITY_S, CertificateAuthority, create_csr
from dray.access.identity import IdentityKind
from dray.access.key_proof import load_private_key
from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.commands import port_forward
from dray.cli.workflows.nodes.deregistration import RegisteredNode
from dray.clock import SystemClock
from dray.errors import PermissionDenied
from dray.scheduler.access.certificates import encrypt_ca
from dray.scheduler.api.streams import _send_response_headers
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import AuthorityRecord, SchedulerRecord
from dray.scheduler.store.interface import Delete, Put, Txn
from dray.views import (
    CopyOptions,
    ExecOutput,
    ExecStart,
    ImageFetch,
    ImageIdentity,
    LogQuery,
    PortTarget,
    Role,
    TaskTarget,
    User,
    WatchKind,
)
from tests.contract.client.rig import DEADLINE_S, cluster
from tests.contract.client.running_tasks import WEB, two_running
from tests.contract.client.task_callers import TASKS, applied, shown_by
from tests.lab.wait import until
from tests.support.builders import node_id, task_id

EVE = User("eve", Role.DEPLOYER, ("shop", "bank"))
CHUNK = b"x" * 65_536
by_scheduler = pytest.mark.parametrize("scheduler", [0, 1], ids=["leader", "follower"])


@pytest.fixture(autouse=True)
def _recheck_often(monkeypatch):
    monkeypatch.setattr("dray.scheduler.access.callers.RECHECK_INTERVAL_S", 0.02)


class EndlessRelays:
    """Relays that never end: silent, or repeating `flood` as fast as it is read."""

    def __init__(self):
        self.flood = None
        self.open_count = 0
        self.sent_count = 0

    @asynccontextmanager
    async def open(self, _node_id, _request):
        """Count the relay while it is open."""
        self.open_count += 1
        try:
            yield self
        finally:
            self.open_count -= 1

    async def output(self):
        """Yield the flood, or nothing."""
        while self.flood is not None:
            self.sent_count += 1
            yield self.flood
        await asyncio.Event().wait()

    async def send(self, _message):
        """Discard the input."""


@asynccontextmanager
async def connect_eve(scheduler=0, user=EVE):
    """Yield a cluster that runs shop/web, eve's client of one scheduler, and the relays."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(2, authority=authority) as made:
        async with made.client(tls=shown_by(authority, IdentityKind.USER, "root")) as root:
            await two_running(made, root)
        await made.write(put_user(user))
        relays = EndlessRelays()
        made.first.relays.open = relays.open
        tls = shown_by(authority, IdentityKind.USER, "eve")
        async with made.client(made.schedulers[scheduler], tls=tls) as client:
            yield made, client, relays


def put_user(user=EVE, **changes):
    """Return the write of a user."""
    return Put(keys.user_key(user.name), encode(replace(user, **changes)))


async def read_all(responses):
    """Read a stream to its end."""
    async with asyncio.timeout(DEADLINE_S), aclosing(responses):
        async for _ in responses:
            pass


async def run_shell(client, target=WEB):
    """Run a command until it ends."""
    async with client.exec(ExecStart(target, ("sh",))) as session:
        await read_all(session.output())


async def upload_forever():
    """Yield an archive without an end."""
    while True:
        yield CHUNK


@by_scheduler
async def test_all_streams_of_a_removed_user_end(scheduler):
    """Idle ones and busy uploads alike; their relays close, and the client does not retry."""
    async with connect_eve(scheduler) as (made, eve, relays):
        copy = CopyOptions(WEB, "/data")
        outcomes = asyncio.gather(
            read_all(eve.watch([WatchKind.EVENT], is_patient=True)),
            run_shell(eve),
            read_all(eve.stream_logs(LogQuery("shop", follow=True))),  # a relay to each node
            read_all(eve.forward_port(PortTarget(WEB, 80), upload_forever())),
            read_all(eve.copy_from_task(copy)),
            read_all(eve.fetch_image("n1", ImageFetch("web:1"))),
            eve.copy_to_task(copy, upload_forever()),
            eve.load_image("n1", ImageIdentity("web:1", "sha256:1"), upload_forever()),
            return_exceptions=True,
        )
        await until(lambda: relays.open_count == 8, DEADLINE_S)
        await made.write(Delete(keys.user_key("eve")))
        errors = await asyncio.wait_for(outcomes, DEADLINE_S)
        assert [type(error) for error in errors] == [PermissionDenied] * 8
        assert all("eve was removed" in error.message for error in errors)
        await until(lambda: relays.open_count == 0, DEADLINE_S)


async def test_a_refusal_arrives_if_it_interrupts_the_response_headers():
    """Otherwise the client would wait forever for a stream that has ended."""

    async def refuse(_requests, context):
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await _send_response_headers(context)
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "eve was removed")

    server = grpc.aio.server()
    methods = {"Exec": grpc.stream_stream_rpc_method_handler(refuse)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            code = await asyncio.wait_for(channel.stream_stream("/Test/Exec")().code(), DEADLINE_S)
    finally:
        await server.stop(None)
    assert code is grpc.StatusCode.PERMISSION_DENIED


@by_scheduler
async def test_a_removed_users_exec_ends_even_if_the_client_is_not_reading(scheduler):
    """Otherwise it could still type into it."""
    async with connect_eve(scheduler) as (made, eve, relays):
        relays.flood = ExecOutput(stdout=CHUNK)
        counts = [0]

        def is_blocked():
            counts.append(relays.sent_count)
            return counts[-1] == counts[-2] > 0

        async with eve.exec(ExecStart(WEB, ("yes",))) as session:
            await until(is_blocked, DEADLINE_S, poll_s=0.1)
            await made.write(Delete(keys.user_key("eve")))
            await until(lambda: relays.open_count == 0, DEADLINE_S)
            with pytest.raises(PermissionDenied, match="eve was removed"):
                await read_all(session.output())


@pytest.mark.parametrize(
    ("role", "changes", "message"),
    [
        (Role.DEPLOYER, {"role": Role.VIEWER, "projects": ()}, "rights of eve were reduced"),
        (Role.DEPLOYER, {"role": Role.TENANT}, "rights of eve were reduced"),
        (Role.TENANT, {"projects": ("shop",)}, "rights of eve were reduced"),
        (Role.DEPLOYER, {"valid_from_unix_s": 1e10}, "no longer accepted"),
    ],
)
async def test_a_watch_ends_when_its_user_loses_rights(role, changes, message):
    """Even if the user may watch again: responses are filtered by the rights at the start."""
    user = replace(EVE, role=role)
    async with connect_eve(user=user) as (made, eve, _):
        watch = eve.watch([WatchKind.SERVICE], is_patient=True)
        await anext(watch)
        await made.write(put_user(user, **changes))
        with pytest.raises(PermissionDenied, match=message):
            await read_all(watch)


async def test_port_forward_exits_when_a_connection_is_revoked(monkeypatch):
    """It only warns about other failures of a connection."""
    async with connect_eve() as (made, eve, relays):
        monkeypatch.setattr("dray.cli.base.connection.open_client", lambda _: nullcontext(eve))
        context = Context(CliSettings(), io.StringIO(), io.StringIO())
        args = Namespace(address="127.0.0.1", target="web", ports=[port_forward.PortPair(0, 80)])
        command = asyncio.create_task(port_forward._forward_ports(args, context, WEB))
        await until(context.out.getvalue, DEADLINE_S)
        _, writer = await asyncio.open_connection(*context.out.getvalue().split()[0].split(":"))
        await until(lambda: relays.open_count == 1, DEADLINE_S)
        await made.write(Delete(keys.user_key("eve")))
        with pytest.raises(PermissionDenied, match="eve was removed"):
            await asyncio.wait_for(command, DEADLINE_S)
        writer.close()


async def test_certificate_expiry_ends_streams_and_calls_on_an_open_connection():
    """TLS checks the dates only when it connects."""
    async with connect_eve() as (made, eve, _):
        watch = eve.watch([WatchKind.SERVICE])
        await anext(watch)
        made.clock.ahead_s = CERTIFICATE_VALIDITY_S + 60.0
        for call in (read_all(watch), eve.list_nodes()):
            with pytest.raises(PermissionDenied, match="has expired"):
                await call


async def test_a_renewal_extends_open_connections_only_of_the_renewed_key():
    """Another key of the same user may be a stolen one."""
    async with connect_eve() as (made, other_login, _):
        tls = shown_by(made.first.certificates.signing_ca, IdentityKind.USER, "eve")
        async with made.client(made.first, tls=tls) as eve:
            await asyncio.gather(eve.list_nodes(), other_login.list_nodes())
            made.clock.ahead_s = 3_600.0
            await eve.renew_certificate(create_csr(load_private_key(tls.key)))
            await until(lambda: made.first.mirror.snapshot.users["eve"].renewals, DEADLINE_S)
            made.clock.ahead_s = CERTIFICATE_VALIDITY_S + 60.0
            assert (await eve.list_nodes()).nodes
            with pytest.raises(PermissionDenied, match="has expired"):
                await other_login.list_nodes()
            made.clock.ahead_s += 3_600.0
            with pytest.raises(PermissionDenied, match="has expired"):
                await eve.list_nodes()


@by_scheduler
async def test_retiring_a_ca_ends_the_streams_of_logins_that_were_not_renewed(scheduler):
    """The others continue, also over a follower's connection with its old certificate."""
    async with connect_eve(scheduler) as (made, stale, _):
        first, follower = made.schedulers
        tls = shown_by(first.certificates.signing_ca, IdentityKind.USER, "eve")
        async with (
            made.client(made.schedulers[scheduler], tls=tls) as eve,
            aclosing(eve.watch([WatchKind.NODE])) as kept,
        ):
            lost = stale.watch([WatchKind.NODE])
            await asyncio.gather(anext(kept), anext(lost))
            new = encrypt_ca(CertificateAuthority.new(made.clock.unix_s()), first.sealer, 0.0)
            both = AuthorityRecord((new, *first.mirror.snapshot.authority.cluster), ())
            running = SchedulerRecord(follower.scheduler_id, str(follower.address))
            await made.write(
                Put(keys.CA_KEY, encode(both)),
                Put(keys.scheduler_key(follower.scheduler_id), encode(running)),
            )
            made.schedulers[scheduler].certificates.apply_changes(both, {})
            await eve.renew_certificate(create_csr(load_private_key(tls.key)))
            await made.write(Put(keys.CA_KEY, encode(AuthorityRecord((new,), ()))))
            with pytest.raises(PermissionDenied, match="no longer trusted"):
                await read_all(lost)
            await made.write(Delete(keys.node_key(node_id(2))))
            while not any(change.is_deleted for change in (await anext(kept)).changes):
                pass


async def test_a_removed_users_watch_ends_even_through_a_follower_with_stale_state(monkeypatch):
    """A follower that is cut off from etcd never sees the removal."""
    async with connect_eve(1) as (made, eve, _):
        watch = eve.watch([WatchKind.SERVICE])
        await anext(watch)
        mirror = made.schedulers[1].mirror
        monkeypatch.setattr(mirror, "_apply_changes", lambda _: asyncio.Event().wait())
        await made.writer.commit(Txn((), (Delete(keys.user_key("eve")),)))
        with pytest.raises(PermissionDenied, match="eve was removed"):
            await read_all(watch)
        assert "eve" in mirror.snapshot.users
        with pytest.raises(PermissionDenied, match="eve was removed"):
            await read_all(eve.watch([WatchKind.SERVICE]))


async def test_calls_and_watches_of_a_removed_node_and_its_tasks_are_denied():
    """The assignment of a pinned task outlives `node rm --force`."""
    async with (
        applied() as (made, root, node),
        made.client(tls=root) as admin,
        made.client(tls=node, for_task=TASKS["all"]) as task,
        made.client(tls=node) as daemon,
    ):
        watch = task.watch([WatchKind.EVENT], is_patient=True)
        await anext(watch)
        await admin.remove_node("n1", force=True)
        assert made.first.mirror.snapshot.assignments[node_id(1)].tasks
        for call in (task.list_nodes, daemon.get_cluster_info, lambda: read_all(watch)):
            with pytest.raises(PermissionDenied, match="node was removed"):
                await call()
        leaving = RegisteredNode(daemon, node_id(1))  # `dray leave` has nothing left to do
        await leaving.drain()
        await leaving.remove()
        assert await leaving.list_task_service_names() == ()


@pytest.mark.parametrize("target", [WEB, TaskTarget(task_id(1))], ids=["name", "id"])
async def test_a_stream_is_logged_with_its_service_when_it_starts(target):
    """And again when it is revoked, and when it has ended."""

    def list_lines():
        return [
            (line["event"], line.get("project"), line.get("service"))
            for line in logged
            if (line.get("method"), line.get("user")) == ("Exec", "eve")
        ]

    with capture_logs() as logged:
        async with connect_eve(user=User("eve", Role.ADMIN)) as (made, eve, relays):
            shell = asyncio.create_task(run_shell(eve, target))
            await until(lambda: relays.open_count == 1, DEADLINE_S)
            assert list_lines() == [("stream opened", "shop", "web")]
            await made.write(Delete(keys.user_key("eve")))
            with pytest.raises(PermissionDenied):
                await shell
    assert list_lines()[1:] == [("stream revoked", "shop", "web"), ("call", "shop", "web")]


async def test_the_calls_of_a_task_are_logged_with_the_task():
    """Its user did not make them."""
    with capture_logs() as logged:
        async with applied() as (made, _, tls), made.client(tls=tls, for_task=TASKS["all"]) as task:
            await task.scale_services("shop", {"none": 2})
    (line,) = [line for line in logged if line.get("method") == "ScaleServices"]
    assert (line["user"], line["task"], line["task_id"]) == ("dan", "shop/all.1", TASKS["all"])
