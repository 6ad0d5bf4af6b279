"""Nodes and the leader talk over real channels as node.proto says."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Any

import grpc
import pytest
from structlog.testing import capture_logs

from dray.api.v1 import node_pb2, state_pb2, stream_pb2
from dray.cluster.relay_messages import OpenRelay
from dray.convert import from_proto, to_proto
from dray.errors import NotLeader, Unavailable
from dray.model import (
    Assignment,
    AttemptReport,
    AttemptState,
    Epoch,
    FileMount,
    NodeCondition,
    NodeRecord,
    ProjectSpec,
    StoreRevision,
)
from dray.names import id_bytes
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.nodes.loop_throttle import TURNS_PER_ITERATION
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.interface import Put
from dray.views import DnsAnswer, DnsQuery, LogLines, LogQuery
from tests.integration.node.node_stream_server import (
    ANSWER_S,
    EPOCH,
    SECRET,
    Node,
    leading,
    serving,
)
from tests.lab.wait import until
from tests.support.builders import (
    CLUSTER_ID,
    a_key,
    a_record,
    a_service,
    a_slot,
    a_task,
    an_id,
    node_id,
    task_id,
)


async def test_a_node_is_registered_welcomed_and_reports() -> None:
    """It gets its entry, subnet and seeds; what it says is in the leader's memory."""
    async with leading() as (cluster, stub):
        first, second = Node(stub, 1), Node(stub, 2)
        welcome = (await first.hello()).welcome
        record = from_proto(welcome.config.record, NodeRecord)
        assert (record.name, record.subnet) == ("n1", "10.192.0.0/23")
        assert list(welcome.config.gossip_seeds) == []
        welcome = (await second.hello()).welcome
        assert from_proto(welcome.config.record, NodeRecord).subnet == "10.192.2.0/23"
        assert [seed.host for seed in welcome.config.gossip_seeds] == ["127.0.0.1"]
        report = AttemptReport(task_id(1), 1, AttemptState.RUNNING)
        listed = [to_proto(report, state_pb2.AttemptReport)]
        await first.send(attempts=node_pb2.AttemptReports(is_complete=True, attempts=listed))
        await cluster.streams.wait_changed()
        await until(lambda: task_id(1) in cluster.streams.observations.observed().attempts)
        await until(
            lambda: (
                cluster.streams.observations.observed().nodes[node_id(2)].condition
                is NodeCondition.READY
            )
        )


async def test_assignment_pushes_carry_each_spec_once_per_stream() -> None:
    """The newest one, complete; later ones without what the stream has carried."""
    async with leading() as (cluster, stub):
        node = Node(stub, 1)
        await node.hello()
        record = a_record(a_service())
        await cluster.write(Put(keys.revision_key(a_key(), record.revision), encode(record)))
        for number in (1, 2):
            tasks = (a_task(number, a_slot(number)),)
            stored = Assignment(CLUSTER_ID, node_id(1), EPOCH, StoreRevision(0), tasks)
            revision = await cluster.write(Put(keys.assignment_key(node_id(1)), encode(stored)))
            newest = build_assignment_push(cluster.mirror.snapshot, node_id(1))
            assert newest is not None
            cluster.streams.push_assignment(newest)
            push = await node.read_kind("assignment")
            got = from_proto(push.assignment, Assignment)
            assert (got.mod_revision, got.tasks) == (revision, tasks)
            assert len(got.specs) == (1 if number == 1 else 0)
        again = Node(stub, 1, life=2)
        assert (await again.hello()).WhichOneof("message") == "welcome"
        push = await again.read_kind("assignment")
        assert len(push.assignment.specs) == 1


async def test_an_unreadable_report_does_not_end_the_stream() -> None:
    """It is left out and named, the node gets nothing new; what it says after that is taken."""
    with capture_logs() as lines:
        await _send_an_odd_report()
    assert [each["event"] for each in lines if each["log_level"] == "error"] == [
        "report cannot be read"
    ]


async def _send_an_odd_report() -> None:
    async with leading() as (cluster, stub):
        node, observations = Node(stub, 1), cluster.streams.observations
        await node.hello()
        odd = state_pb2.AttemptReport(task_id=b"short")
        await node.send(attempts=node_pb2.AttemptReports(is_complete=True, attempts=[odd]))
        await until(lambda: bool(observations.observed().nodes[node_id(1)].unreadable_report_error))
        assert "task_id" in observations.observed().nodes[node_id(1)].unreadable_report_error
        await node.send(attempts=node_pb2.AttemptReports(is_complete=True))
        await until(lambda: observations.has_all_attempts(node_id(1)))
        again = Node(stub, 1, life=2)
        assert (await again.hello()).WhichOneof("message") == "welcome"
        assert not observations.observed().nodes[node_id(1)].unreadable_report_error


async def test_a_follower_redirects_and_takes_evidence_about_the_leader() -> None:
    """The stream ends; the evidence goes to the election."""
    async with serving() as (cluster, stub):
        seen = state_pb2.WitnessEvidence(
            reporter=id_bytes(node_id(1)),
            target=id_bytes(node_id(3)),
            target_life=4,
            reach=state_pb2.REACH_KIND_SILENT,
            since_s=1.5,
        )
        node = Node(stub, 1)
        epoch = state_pb2.Epoch(generation=1, create_revision=7)
        answer = await node.hello(last_leader=seen, last_leader_epoch=epoch)
        assert answer.not_leader.leader.host == "127.0.0.9"
        assert await node.read() is grpc.aio.EOF
        ((evidence, of),) = cluster.heard
        assert (evidence.reporter, evidence.target, of) == (node_id(1), node_id(3), Epoch(1, 7))


async def test_a_node_that_reports_a_silent_leader_is_welcomed_once_a_new_term_begins() -> None:
    """It is not sent back to the dead one: who is elected meanwhile welcomes it."""
    async with serving() as (cluster, stub):
        seen = state_pb2.WitnessEvidence(
            reporter=id_bytes(node_id(1)),
            target=id_bytes(node_id(3)),
            target_life=4,
            reach=state_pb2.REACH_KIND_SILENT,
        )
        epoch = state_pb2.Epoch(generation=1, create_revision=7)
        node = Node(stub, 1)
        asking = asyncio.create_task(node.hello(last_leader=seen, last_leader_epoch=epoch))
        await until(lambda: bool(cluster.heard))
        cluster.service.begin_term(Epoch(1, 9))
        assert (await asking).WhichOneof("message") == "welcome"


async def test_a_node_of_another_cluster_is_refused_and_its_evidence_ignored() -> None:
    """The epochs of its cluster mean nothing here: the election must not learn of them."""
    async with serving() as (cluster, stub):
        seen = state_pb2.WitnessEvidence(
            reporter=id_bytes(node_id(1)),
            target=id_bytes(node_id(3)),
            reach=state_pb2.REACH_KIND_SILENT,
        )
        epoch = state_pb2.Epoch(generation=9, create_revision=7)
        node = Node(stub, 1, cluster_id=an_id(99))
        refused = (await node.hello(last_leader=seen, last_leader_epoch=epoch)).refused
        assert refused.reason == node_pb2.REFUSED_REASON_WRONG_CLUSTER
        assert cluster.heard == []


async def test_streams_end_with_not_leader_when_the_term_ends() -> None:
    """Every stream ends with NotLeader; a new term takes the nodes again."""
    async with leading() as (cluster, stub):
        node = Node(stub, 1)
        await node.hello()
        cluster.service.end_term()
        await node.read_kind("not_leader")
        assert await node.read() is grpc.aio.EOF
        cluster.service.begin_term(Epoch(1, 9))
        again = Node(stub, 1)
        assert (await again.hello()).epoch.create_revision == 9


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"epoch": state_pb2.Epoch(generation=1, create_revision=99)}, "OLD_EPOCH"),
        ({"node": state_pb2.NodeInfo(node_id=b"short")}, "PROTOCOL"),
    ],
)
async def test_a_refused_hello_gets_its_reason_and_the_stream_ends(
    change: dict[str, Any], reason: str
) -> None:
    """The reason is on the wire, with a sentence; the stream ends."""
    async with leading() as (_, stub):
        node = Node(stub, 1)
        refused = (await node.hello(**change)).refused
        assert node_pb2.RefusedReason.Name(refused.reason) == f"REFUSED_REASON_{reason}"
        assert refused.message
        assert await node.read() is grpc.aio.EOF


async def test_a_suspected_node_is_pinged_and_disconnected_once_it_stops_replying() -> None:
    """A report of another node makes the leader ask, and the answer keeps it ready."""
    async with leading() as (cluster, stub):
        one, two = Node(stub, 1), Node(stub, 2)
        await one.hello()
        await two.hello()
        seen = state_pb2.WitnessEvidence(
            reporter=id_bytes(node_id(2)),
            target=id_bytes(node_id(1)),
            target_life=1,
            reach=state_pb2.REACH_KIND_SILENT,
        )
        await two.send(evidence=node_pb2.EvidenceReport(evidence=[seen]))
        ping = await one.read_kind("ping")
        await one.send(pong=node_pb2.Pong(sequence=ping.sequence))
        assert cluster.streams.observations.is_connected(node_id(1))
        await until(
            lambda: not cluster.streams.observations.is_connected(node_id(1))
        )  # the next one


async def test_a_node_receives_changes_of_its_labels() -> None:
    """A new label of its entry reaches it without a new stream, and nothing else differs."""
    async with leading() as (cluster, stub):
        node = Node(stub, 1)
        first = (await node.hello()).welcome.config
        record = from_proto(first.record, NodeRecord)
        await cluster.mirror.wait_revision(StoreRevision(3))
        changed = replace(record, labels=(("disk", "ssd"),))
        await cluster.write(Put(keys.node_key(node_id(1)), encode(changed)))
        config = await node.read_kind("config")
        assert from_proto(config.record, NodeRecord) == changed
        first.record.CopyFrom(config.record)
        assert config == first, "every welcome would be followed by another configuration"


async def test_secrets_go_only_to_nodes_that_use_them() -> None:
    """A secret goes to a node whose task mounts it, on its stream's life, and to nobody else."""
    async with leading() as (cluster, stub):
        node = Node(stub, 1)
        await node.hello()
        request = node_pb2.GetContentRequest(
            cluster_id=id_bytes(CLUSTER_ID),
            node_id=id_bytes(node_id(1)),
            life=1,
            project="shop",
            content=to_proto(SECRET, state_pb2.ContentRef),
        )
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await stub.GetContent(request, timeout=ANSWER_S)
        assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED
        spec = a_service()
        container = replace(spec.task.container, secrets=(FileMount("key", "/run/key"),))
        record = a_record(replace(spec, task=replace(spec.task, container=container)))
        stored = Assignment(CLUSTER_ID, node_id(1), EPOCH, StoreRevision(0), (a_task(1),))
        await cluster.write(
            Put(keys.revision_key(a_key(), record.revision), encode(record)),
            Put(keys.project_key("shop"), encode(ProjectRecord(ProjectSpec("shop"), (SECRET,)))),
            Put(keys.assignment_key(node_id(1)), encode(stored)),
        )
        newest = build_assignment_push(cluster.mirror.snapshot, node_id(1))
        assert newest is not None
        cluster.streams.push_assignment(newest)
        answer = await stub.GetContent(request, timeout=ANSWER_S)
        assert (answer.content, answer.salt) == (b"hello", b"salt")
        request.life = 2
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await stub.GetContent(request, timeout=ANSWER_S)
        assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED


async def open_relay(stub: Any, node: Node, life: int = 1) -> Any:
    """Open the relay that the leader asks for; return the node's side of it."""
    asked = await node.read_kind("open_relay")
    call = stub.Relay()
    hello = node_pb2.RelayHello(
        cluster_id=id_bytes(CLUSTER_ID),
        node_id=id_bytes(node_id(node.number)),
        life=life,
        relay_id=asked.relay_id,
    )
    await call.write(node_pb2.RelayRequest(hello=hello))
    return call


async def test_a_relay_carries_a_call_to_the_node_and_its_answer_back() -> None:
    """Output until its end; an error of the node arrives as one."""
    async with leading() as (cluster, stub):
        node = Node(stub, 1)
        await node.hello()

        async def answer() -> None:
            call = await open_relay(stub, node)
            lines = node_pb2.LogLines(
                lines=[stream_pb2.LogLine(task_id=id_bytes(task_id(1)), line=b"hello")]
            )
            await call.write(node_pb2.RelayRequest(log_lines=lines))
            await call.write(node_pb2.RelayRequest(end=node_pb2.RelayEnd(copied_bytes=5)))
            await call.read()

        async with asyncio.timeout(ANSWER_S), asyncio.TaskGroup() as group:
            group.create_task(answer())
            async with cluster.service.relays.open(
                node_id(1), OpenRelay(logs=LogQuery("shop"))
            ) as relay:
                got = [item async for item in relay.output()]
                assert relay.copied_bytes == 5
        (lines,) = got
        assert isinstance(lines, LogLines)
        assert lines.lines[0].line == b"hello"


@pytest.mark.parametrize("how", ["closed", "cancelled"])
async def test_an_interrupted_relay_raises_an_incomplete_output_error(how: str) -> None:
    """What ends without its last message is not whole."""
    async with leading() as (cluster, stub):
        node = Node(stub, 1)
        await node.hello()
        seen = asyncio.Event()

        async def answer() -> None:
            call = await open_relay(stub, node)
            await call.write(node_pb2.RelayRequest(dns=node_pb2.DnsAnswer(name="web")))
            if how == "closed":
                await call.done_writing()
            else:
                await seen.wait()
                call.cancel()

        async with asyncio.timeout(ANSWER_S), asyncio.TaskGroup() as group:
            group.create_task(answer())
            async with cluster.service.relays.open(
                node_id(1), OpenRelay(dns=DnsQuery("web"))
            ) as relay:
                output = relay.output()
                assert await anext(output) == DnsAnswer("web")
                seen.set()
                with pytest.raises(Unavailable, match="incomplete"):
                    await anext(output)


async def test_opening_a_relay_fails_without_a_connected_node_or_a_leader() -> None:
    """Without either it is refused at once."""
    async with leading() as (cluster, _):
        with pytest.raises(Unavailable, match="is not connected to the leader"):
            async with cluster.service.relays.open(node_id(1), OpenRelay(logs=LogQuery("shop"))):
                raise AssertionError("opened")
        cluster.service.end_term()
        with pytest.raises(NotLeader):
            async with cluster.service.relays.open(node_id(1), OpenRelay(logs=LogQuery("shop"))):
                raise AssertionError("opened")


async def test_a_relay_claim_with_the_wrong_boot_number_is_denied() -> None:
    """A guess, another life, and a second claim are refused."""
    async with leading() as (cluster, stub):
        node = Node(stub, 1)
        await node.hello()

        async def ask() -> None:
            with contextlib.suppress(Unavailable):
                async with cluster.service.relays.open(
                    node_id(1), OpenRelay(logs=LogQuery("shop"))
                ):
                    raise AssertionError("opened")

        asking = asyncio.create_task(ask())
        call = await open_relay(stub, node, life=7)
        assert await call.code() is grpc.StatusCode.PERMISSION_DENIED
        asking.cancel()
        await asyncio.wait({asking})


async def test_a_node_is_welcomed_while_the_report_throttle_is_saturated() -> None:
    """After an election, hundreds of nodes report at once while the others still connect."""
    async with leading() as (cluster, stub), contextlib.AsyncExitStack() as turns:
        for _ in range(TURNS_PER_ITERATION):
            await turns.enter_async_context(cluster.service._report_throttle)
        node = Node(stub, 1)
        assert (await node.hello()).HasField("welcome")
        node.call.cancel()
