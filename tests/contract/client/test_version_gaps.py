"""A client and a scheduler work together across one release, and refuse each other beyond it."""

from dataclasses import replace

import pytest

from dray.api.v1 import cluster_pb2, types_pb2
from dray.client import base
from dray.errors import FailedPrecondition
from dray.model import NodeCondition
from dray.scheduler.features.cluster import status
from dray.scheduler.features.cluster.core.problems import list_node_symptoms
from dray.scheduler.state import environment
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import LEADER_KEY, scheduler_key
from dray.scheduler.store.core.records import LeaderRecord, SchedulerRecord
from dray.scheduler.store.interface import Put
from dray.wire_versions import WIRE_MINOR
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.support.builders import CLUSTER_ID, a_service, an_id, node_id

PREVIOUS, TOO_OLD = WIRE_MINOR - 1, WIRE_MINOR - 2
WAY = "stop its daemons, install this release, and start them again"


def speak(monkeypatch, wire_minor, *, in_header):
    """Let the schedulers report another version. Those before 21 have none in their header."""
    monkeypatch.setattr(status, "WIRE_MINOR", wire_minor)
    monkeypatch.setattr(environment, "WIRE_MINOR", wire_minor if in_header else 0)


@pytest.mark.parametrize("in_header", [True, False])
async def test_a_client_works_with_the_previous_release(monkeypatch, in_header):
    """Both a write and a read may be its first call."""
    speak(monkeypatch, PREVIOUS, in_header=in_header)
    async with cluster() as made, made.client() as writer, made.client() as reader:
        await writer.apply_project(project_of(a_service()))
        assert len((await reader.list_projects()).projects) == 1


@pytest.mark.parametrize("in_header", [True, False])
async def test_a_client_refuses_an_older_scheduler_before_it_writes(monkeypatch, in_header):
    """That scheduler would ignore the options that it does not know."""
    speak(monkeypatch, TOO_OLD, in_header=in_header)
    async with cluster() as made, made.client() as client:
        with pytest.raises(FailedPrecondition, match=WAY):
            await client.apply_project(project_of(a_service()))
        with pytest.raises(FailedPrecondition, match=WAY):
            await client.list_projects()
        assert not made.first.mirror.snapshot.projects


async def test_a_scheduler_refuses_an_older_client(monkeypatch):
    """It accepts the previous release, and a program that names no version."""
    async with cluster() as made, made.client() as client:
        for header in (types_pb2.RequestHeader(), types_pb2.RequestHeader(version="0.1.0.dev0")):
            request = cluster_pb2.ListProjectsRequest(header=header)
            reply_type = cluster_pb2.ListProjectsResponse
            reply = await client.channels.unary("ListProjects", request, reply_type, is_write=False)
            assert reply.header.wire_minor == WIRE_MINOR
        monkeypatch.setattr(base, "WIRE_MINOR", TOO_OLD)
        with pytest.raises(FailedPrecondition, match="this client is more than one release"):
            await client.list_projects()


async def test_an_older_scheduler_stops_the_others_only_while_it_leads():
    """A manager that missed the upgrade must not take the API down by returning."""
    old = SchedulerRecord(an_id(9), "192.0.2.9:7400")
    leader = LeaderRecord(old.scheduler_id, CLUSTER_ID, 1, old.address)
    async with cluster() as made, made.client() as client:
        await made.write(Put(scheduler_key(old.scheduler_id), encode(old)))
        assert not (await client.list_projects()).projects
        await made.write(Put(LEADER_KEY, encode(leader)))
        with pytest.raises(FailedPrecondition, match=f"the leader at 192.0.2.9:7400 .*{WAY}"):
            await client.list_projects()


async def test_a_refused_node_is_a_problem_that_names_the_way():
    """Its daemon runs, so the usual advice to check the daemon would mislead."""
    async with cluster() as made:
        await with_nodes(made, 2)
        nodes = dict(made.observed.nodes)
        nodes[node_id(2)] = replace(
            nodes[node_id(2)], condition=NodeCondition.AGENT_DOWN, version_gap=WAY
        )
        made.observed = replace(made.observed, nodes=nodes)
        made.lead()
        [symptom] = list_node_symptoms(made.first.app.states.current())
        assert symptom.problem.headline == "node n2 is refused by the leader"
        assert (symptom.problem.cause, symptom.grace_s) == (WAY, 0)
