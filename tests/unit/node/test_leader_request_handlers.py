"""The features together serve what the leader may ask of a node."""

from __future__ import annotations

import asyncio
from unittest import mock

import grpc

from dray.api.v1 import node_pb2, replication_pb2
from dray.cluster.backup_jobs import BackupReport, TunnelData
from dray.cluster.node_messages import IngressConfig, Rejoin
from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport
from dray.cluster.upgrades import UpgradeOrder
from dray.convert import to_proto
from dray.errors import NotFound
from dray.node import server
from dray.node.features.volumes.feature import serve_backup_job, serve_replica_commands
from dray.node.session.relays import Relay
from dray.views import EntryConfig


async def declare_features(directory):
    """Return the features that the server runs."""
    node = mock.Mock(run=mock.AsyncMock())
    node.settings.data_dir = node.settings.run_dir = node.agent.data_directory = directory
    await server._run_features(node)
    return node.run.call_args.args[0]


async def test_every_relay_has_one_handler(tmp_path) -> None:
    """A misspelt purpose would be refused as if the node were too old."""
    served = [name for feature in await declare_features(tmp_path) for name in feature.relays]
    purposes = node_pb2.OpenRelay.DESCRIPTOR.oneofs_by_name["purpose"].fields
    assert sorted(served) == sorted(field.name for field in purposes)


async def test_ingress_config_rejoin_and_upgrade_messages_have_handlers(tmp_path) -> None:
    """Others are dropped without an error."""
    handled = {kind for feature in await declare_features(tmp_path) for kind in feature.messages}
    assert handled == {EntryConfig, IngressConfig, Rejoin, UpgradeOrder}


class FakeCall:
    """A relay's gRPC call, which the leader ends after the node's result."""

    def __init__(self, *inputs):
        self.inputs = asyncio.Queue()
        self.sent = []
        for message in inputs:
            self.inputs.put_nowait(node_pb2.RelayResponse(**message))

    async def read(self):
        """Return the next message. Like gRPC, repeat the end of the call."""
        if (message := await self.inputs.get()) is grpc.aio.EOF:
            self.inputs.put_nowait(message)
        return message

    async def write(self, message):
        """Record a message of the node."""
        self.sent.append(message.WhichOneof("message"))

    async def done_writing(self):
        """End the call."""
        self.inputs.put_nowait(grpc.aio.EOF)


async def test_a_backup_job_receives_the_archive_and_sends_reports_over_its_relay() -> None:
    """It also gets the leader's archive."""
    call = FakeCall({"archive": b"data"}, {"archive_end": True})

    async def execute(job, send, archive, command):
        assert [piece async for piece in archive] == [b"data"]
        await send(BackupReport(summary="done"))
        await send(TunnelData(1, waiting_name="first"))

    relay, job = Relay(call, 0.0), mock.Mock(store=None, is_tunneled=False)
    await relay.run(
        node_pb2.RelayHello(),
        lambda: serve_backup_job(mock.Mock(execute=execute), {}, mock.Mock(), relay, job),
    )
    assert call.sent == ["hello", "backup", "tunnel", "end"]


async def test_replica_commands_run_until_one_fails() -> None:
    """Each gets the time at which the relay was opened, which dates a received snapshot."""
    command = to_proto(ReplicaCommand(ReplicaAction.INSPECT), replication_pb2.ReplicaCommand)
    call, node = FakeCall({"replica": command}, {"replica": command}), mock.MagicMock()
    node.replicas.execute = mock.AsyncMock(side_effect=[ReplicaReport(), NotFound("no volume")])
    standing = mock.MagicMock(answer_comparison=lambda _, report: report)
    relay = Relay(call, 7.0)
    await relay.run(
        node_pb2.RelayHello(), lambda: serve_replica_commands(standing, node, relay, None)
    )
    assert call.sent == ["hello", "replica", "end"]
    assert node.replicas.execute.call_args.kwargs["opened_boottime_s"] == 7.0
