"""Two nodes' relays and transports, and a leader's `Transfers`, on real gRPC and TLS."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from dray.clock import SystemClock
from dray.cluster.backup_jobs import BackupCredentials, BackupJob, BackupReport
from dray.cluster.relay_messages import OpenRelay
from dray.cluster.transfers import TransferGrant
from dray.errors import NotFound, PeerMisbehaved, ResourceExhausted, Unavailable
from dray.node.features.volumes import feature
from dray.node.transfer import transport as transports
from dray.node.transfer.credentials import derive_grant_id
from dray.node.transfer.transport import Transport
from dray.scheduler.features.volumes.backups import node_jobs
from dray.utils.processes import run_process
from dray.views import ImageIdentity, ImageLookup
from tests.integration.node import transfer_cluster
from tests.integration.node.transfer_cluster import DATA, Path, cluster
from tests.support.builders import a_node, node_id

small_sizes = transfer_cluster.small_sizes  # an autouse fixture

SOURCE = (node_id(1), OpenRelay(save_image=ImageLookup("web:1")))
TARGET = (node_id(2), OpenRelay(load_image=ImageIdentity("web:1", "")))


def list_reasons(rig):
    """Return why transfers are relayed."""
    return [detour.reason for detour in rig.transfers.list_detours()]


async def test_data_travels_directly_and_encrypted(monkeypatch):
    """The leader sees only the progress."""
    async with cluster(monkeypatch) as rig:
        progress = []
        assert await rig.transfers.copy(SOURCE, TARGET, "image", progress.append) == len(DATA)
        assert rig.stored == [DATA]
        assert (sum(progress), rig.relayed["bytes"], list_reasons(rig)) == (len(DATA), 0, [])
        assert len(rig.path.carried) > len(DATA)
        assert DATA[1000:1032] not in rig.path.carried


async def test_a_transfer_resumes_from_its_offset_after_each_dropped_connection(monkeypatch):
    """No connection carries a fifth of the data, so starting again would never finish."""
    async with cluster(monkeypatch) as rig:
        rig.path.cut_after_bytes = len(DATA) // 6
        await rig.transfers.copy(SOURCE, TARGET, "image")
        assert (rig.stored == [DATA], rig.relayed["bytes"]) == (True, 0)
        assert rig.path.connections > 5


async def test_progress_is_reported_until_the_target_has_everything(monkeypatch):
    """A slow link needs minutes for one window, and the leader gives up on a silent source."""
    monkeypatch.setattr("dray.node.session.relays.PROGRESS_INTERVAL_S", 0.0)
    reports = asyncio.Queue()

    async def read_slowly(relay, _):
        await reports.get()  # all of it is in the window
        async for piece in relay.receive_archive():
            rig.stored.append(piece)
            await asyncio.wait_for(reports.get(), 20)

    async with cluster(monkeypatch) as rig:
        source, target = (rig.servers[node_id(number)].handlers for number in (1, 2))
        source["save_image"] = lambda relay, _: relay.send_bytes(DATA[:65_536])
        target["load_image"] = read_slowly
        await rig.transfers.copy(SOURCE, TARGET, "image", reports.put_nowait)
        assert b"".join(rig.stored) == DATA[:65_536]


async def test_damaged_data_is_sent_again(monkeypatch):
    """TLS ends the connection, and the next one resumes."""
    async with cluster(monkeypatch) as rig:
        rig.path.cut_after_bytes, rig.path.is_damaging = len(DATA) // 2, True
        await rig.transfers.copy(SOURCE, TARGET, "image")
        assert (rig.stored == [DATA], rig.relayed["bytes"], rig.path.connections) == (True, 0, 2)


async def test_a_blocked_direct_path_falls_back_to_the_leader_and_is_retried_after_60_s(
    monkeypatch,
):
    """The reason is kept for `dray status`, until a transfer is direct again."""
    async with cluster(monkeypatch) as rig:
        rig.path.cut_after_bytes = 0
        for _ in range(2):
            await rig.transfers.copy(SOURCE, TARGET, "image")
        assert rig.stored == [DATA, DATA]
        assert (rig.relayed["bytes"], rig.path.connections) == (2 * len(DATA), 1)
        (reason,) = list_reasons(rig)
        assert f"TCP port {rig.infos[node_id(2)].gossip_port} of 127.0.0.1" in reason
        rig.path.cut_after_bytes, now_s = float("inf"), SystemClock().monotonic_s()
        rig.transfers._clock = SimpleNamespace(monotonic_s=lambda: now_s + 61.0)
        await rig.transfers.copy(SOURCE, TARGET, "image")
        assert (rig.relayed["bytes"], list_reasons(rig)) == (2 * len(DATA), [])


async def test_a_direct_transfer_without_progress_fails_and_the_next_one_is_relayed(monkeypatch):
    """The retry is relayed."""
    async with cluster(monkeypatch) as rig:
        rig.path.cut_after_bytes = 10_000
        with pytest.raises(Unavailable, match="could not be resumed"):
            await rig.transfers.copy(SOURCE, TARGET, "image")
        await rig.transfers.copy(SOURCE, TARGET, "image")
        assert (rig.stored == [DATA], rig.relayed["bytes"]) == (True, len(DATA))


@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_source_or_target_error_fails_the_transfer_and_stores_nothing(
    monkeypatch, is_direct
):
    """The target never takes half of a stream for all of it."""

    async def send_half(relay, _):
        await relay.send_in_chunks(DATA[:200_000])
        raise NotFound("the layer has gone")

    async def refuse(relay, _):
        raise ResourceExhausted("the disk is full")

    async def skip(relay, _):
        """Have the object already."""

    async with cluster(monkeypatch) as rig:
        if not is_direct:
            rig.path.cut_after_bytes = 0
        source, target = (rig.servers[node_id(number)].handlers for number in (1, 2))
        with monkeypatch.context() as patch, pytest.raises(NotFound, match="has gone"):  # noqa: PT012
            patch.setitem(source, "save_image", send_half)
            await rig.transfers.copy(SOURCE, TARGET, "image")
        target["load_image"] = refuse
        with pytest.raises(ResourceExhausted):
            await rig.transfers.copy(SOURCE, TARGET, "image")
        target["load_image"] = skip
        assert await rig.transfers.copy(SOURCE, TARGET, "image") == 0
        assert rig.stored == []


@pytest.mark.parametrize("is_direct", [True, False])
async def test_splice_carries_data_and_eof_both_ways_directly_or_relayed(monkeypatch, is_direct):
    """Each side sees the end of the other's stream."""
    near = asyncio.Queue()

    async def forward(relay, _):
        ours, theirs = socket.socketpair()
        near.put_nowait(await asyncio.open_connection(sock=theirs))
        reader, writer = await asyncio.open_connection(sock=ours)
        with contextlib.closing(writer):
            await relay.forward_socket(reader, writer)

    async with cluster(monkeypatch) as rig:
        if not is_direct:
            rig.path.cut_after_bytes = 0
        for relays in rig.servers.values():
            relays.handlers = dict.fromkeys(relays.handlers, forward)
        splicing = asyncio.create_task(rig.transfers.splice(SOURCE, TARGET, "repository"))
        ends = [await near.get(), await near.get()]
        for _, writer in ends:
            writer.write(DATA)
        for reader, _ in ends:
            assert await reader.readexactly(len(DATA)) == DATA
        ends[0][1].close()
        assert await ends[1][0].read() == b""
        ends[1][1].close()
        await splicing
        assert rig.relayed["bytes"] == (0 if is_direct else 2 * len(DATA))


@pytest.mark.parametrize("is_direct", [True, False])
async def test_restic_reaches_a_repository_on_another_node(monkeypatch, tmp_path, is_direct):
    """Each of a job's connections is a transfer to the real rclone."""

    async def execute(job, send, archive, command):
        options = ("--no-cache", "-r", "rclone:", "-o", f"rclone.program={' '.join(command)}")
        environment = {**os.environ, "RESTIC_PASSWORD": "secret"}
        result = await run_process(("restic", *options, "init"), timeout_s=50, env=environment)
        await send(BackupReport(summary=f"{result.status} {result.errors}".strip()))

    async with cluster(monkeypatch) as rig:
        if not is_direct:
            rig.path.cut_after_bytes = 0
        waiting, reports, jobs = {}, [], SimpleNamespace(execute=execute)
        node = SimpleNamespace(agent=SimpleNamespace(data_directory=tmp_path))
        for relays in rig.servers.values():
            relays.handlers = {
                "backup": partial(feature.serve_backup_job, jobs, waiting, node),
                "tunnel_connection": partial(feature._serve_tunnel_connection, waiting, node),
                "serve_repository": partial(feature._serve_repository, node),
            }
        monkeypatch.setattr(node_jobs, "find_node", lambda *_: a_node(2))
        rig.mirror = SimpleNamespace(snapshot=None)
        job = BackupJob(f"node://n2{tmp_path}/repository", BackupCredentials())
        await node_jobs.run_node_job(rig, a_node(1), job, reports.append)
        assert (reports, waiting) == ([BackupReport(summary="0")], {})
        assert await asyncio.to_thread((tmp_path / "repository/config").exists)
        assert bool(rig.relayed["bytes"]) != is_direct


@contextlib.asynccontextmanager
async def granted():
    """Yield a transport, its path, and a grant for sending to itself."""
    transport = Transport("127.0.0.1", SystemClock())
    async with Path(transport).listen() as port:
        yield transport, TransferGrant(node_id(1), node_id(2), "a", b"s" * 32, "127.0.0.1", port)


@pytest.mark.parametrize(
    "change", [{"secret": b"x" * 32}, {"subject": "b"}, {"source_node_id": node_id(3)}]
)
async def test_a_grant_with_the_right_id_but_another_secret_subject_or_source_is_refused(
    monkeypatch, change
):
    """The grant's id is sent in plain text, so it must not suffice."""
    async with granted() as (transport, grant), transport.listen(grant):
        monkeypatch.setattr(transports, "derive_grant_id", lambda _: derive_grant_id(grant))
        with pytest.raises(Unavailable, match="did not accept"):
            async with transport.connect(replace(grant, **change)):
                pass


async def test_a_source_without_the_grants_certificate_is_refused(monkeypatch):
    """It trusts the target, so only the target's check can stop it."""
    create = transports.create_context

    def create_lenient(grant, *, is_target):
        context = create(grant if is_target else replace(grant, secret=b"x"), is_target=is_target)
        if not is_target:
            context.check_hostname, context.verify_mode = False, 0
        return context

    monkeypatch.setattr(transports, "create_context", create_lenient)
    async with granted() as (transport, grant), transport.listen(grant):
        with pytest.raises(Unavailable, match="did not accept"):
            async with transport.connect(grant):
                pass


async def test_closing_a_listener_ends_its_transfer_and_refuses_new_connections():
    """Its channel ends too."""
    async with granted() as (transport, grant), contextlib.AsyncExitStack() as stack:
        async with transport.listen(grant):
            channel = await stack.enter_async_context(transport.connect(grant))
        with pytest.raises(Unavailable, match="ended the transfer"):
            await channel.end()
        with pytest.raises(Unavailable, match="did not accept"):
            await stack.enter_async_context(transport.connect(grant))


async def test_a_stream_with_a_wrong_checksum_fails_at_both_ends():
    """TLS would not notice a piece that was lost between two connections."""
    async with (
        granted() as (transport, grant),
        transport.listen(grant) as listener,
        transport.connect(grant) as sender,
    ):
        receiver = await listener.accept()
        await sender.send(b"data")
        sender._sent_checksum ^= 1
        ending = asyncio.create_task(sender.end())
        with pytest.raises(PeerMisbehaved, match="checksum"):
            _ = [piece async for piece in receiver.receive()]
        with pytest.raises(Unavailable, match="checksum"):
            await ending


async def test_concurrent_transfers_share_one_rate_limit():
    """Idle time is not saved up for a burst."""
    waits = []
    clock = SimpleNamespace(
        monotonic_s=lambda: 100.0, sleep=lambda s: asyncio.sleep(0, waits.append(s))
    )
    transport = Transport("127.0.0.1", clock, 1_000)
    await asyncio.gather(*(transport.pace(500) for _ in range(3)))
    assert waits == [0.0, 0.5, 1.0]
