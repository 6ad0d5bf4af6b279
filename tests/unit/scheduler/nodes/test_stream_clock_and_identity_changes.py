"""The leader's streams when its clock is set, a host claims a node's id, or a node is gone."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from dray.clock import ManualClock
from dray.cluster.node_messages import (
    AttemptReports,
    Goodbye,
    GoodbyeKind,
    Hello,
    NodeConfig,
    Ping,
    Pong,
    RefusedReason,
    Welcome,
)
from dray.daemon.log import get_logger
from dray.errors import Unavailable
from dray.model import AttemptReport, AttemptState, ClusterRecord, Epoch, FaultKind, NodeRecord
from dray.scheduler.nodes.core.sessions import TICK_INTERVAL_S
from dray.scheduler.nodes.streams import CATCH_UP_S, CLONE_CHECK_TIMEOUT_S, NodeStreams
from tests.support.builders import CLUSTER_ID, an_id, an_info, node_id, task_id

NODE, ADDRESS, ELSEWHERE = node_id(1), "192.0.2.2", "192.0.2.3"


async def connect(clock, host=ADDRESS):
    """Return the streams of a leader, and the link of its one node."""
    streams = NodeStreams(
        Epoch(1, 2),
        clock=clock,
        log=get_logger(__name__),
        registered=lambda: frozenset({NODE}),
        node_name_of={NODE: "n1", node_id(2): "n2"}.get,
    )
    info = replace(an_info(1), boot_id="original", advertise_address=ADDRESS)
    config = NodeConfig(NodeRecord(NODE, CLUSTER_ID, "n1", "10.192.0.0/23"))
    welcome = Welcome(ClusterRecord(CLUSTER_ID), config, an_id(8), "0.1.0", 8)
    link = streams.open(Hello(info), welcome, None)
    link.peer_host = host
    assert await link.next_message() == welcome
    streams.tick()
    return streams, link


def faults(streams):
    """Return the node's faults by kind."""
    return {each.kind: each.message for each in streams.observations.observed().nodes[NODE].faults}


@pytest.mark.parametrize("step_s", [70 * 86_400.0, -70 * 86_400.0])
async def test_task_and_node_ages_survive_a_jump_of_the_leaders_clock(step_s):
    """Timeouts and monitoring periods neither end at once nor last for months."""
    clock = ManualClock()
    streams, link = await connect(clock)
    now_s = clock.unix_s()
    report = AttemptReport(task_id(1), 1, AttemptState.RUNNING, started_unix_s=now_s - 5.0)
    streams.receive(link, AttemptReports(True, (report,), sent_unix_s=now_s))
    clock.set_unix(now_s + step_s)
    streams.tick()
    observed = streams.observations.observed()
    assert streams.read_clock() == observed.nodes[NODE].condition_since_unix_s == now_s
    attempt, wall_clock = observed.attempts[task_id(1)], observed.wall_clock
    assert attempt.started_unix_s == now_s - 5.0
    assert wall_clock.with_dates(attempt).started_unix_s == clock.unix_s() - 5.0
    assert wall_clock.was_set_back == (step_s < 0)


async def test_a_clone_of_a_connected_node_raises_a_fault_that_clears_later():
    """The original keeps its stream."""
    clock = ManualClock()
    streams, link = await connect(clock)
    finding = asyncio.create_task(streams.find_original_of_clone(NODE, "copy", ELSEWHERE))
    assert await link.next_message() == Ping(0)
    streams.receive(link, Pong(0))
    assert await finding == ADDRESS
    assert ELSEWHERE in faults(streams)[FaultKind.CLONE]
    assert streams.connected_nodes() == [NODE]
    await clock.advance(100.0)
    streams.tick()
    assert faults(streams) == {}


async def test_a_restart_or_reboot_is_not_taken_for_a_clone():
    """The stream from before a power cut is still open, but silent."""
    clock = ManualClock()
    streams, _ = await connect(clock)
    assert await streams.find_original_of_clone(NODE, "original", ADDRESS) == ""
    finding = asyncio.create_task(streams.find_original_of_clone(NODE, "next boot", ELSEWHERE))
    await clock.advance(CLONE_CHECK_TIMEOUT_S)
    assert await finding == ""
    assert faults(streams) == {}


async def test_a_connected_clone_is_refused_when_the_host_with_the_nodes_address_returns():
    """A copy that connected while the original was off gives way."""
    streams, link = await connect(ManualClock(), host=ELSEWHERE)
    assert await streams.find_original_of_clone(NODE, "back", ADDRESS) == ""
    assert (await link.next_message()).reason is RefusedReason.CLONE
    assert streams.connected_nodes() == []


@pytest.mark.parametrize(
    ("goodbye", "elapsed_s", "message"),
    [
        (GoodbyeKind.SHUTDOWN, 250.0, "node n1 is down (last seen 4 min ago)"),
        (
            GoodbyeKind.RESTART,
            7_300.0,
            "node n1 is not connected to the leader (last seen 2 h ago)",
        ),
        (
            GoodbyeKind.REBOOT,
            20.0,
            (
                "the dray daemon on n1 is not running; its containers may still be "
                "(last seen 20 s ago)"
            ),
        ),
    ],
)
async def test_a_call_to_a_disconnected_node_fails_with_its_name_and_last_seen_time(
    goodbye, elapsed_s, message
):
    """The error has the node's name, its condition and when it was last connected."""
    clock = ManualClock()
    streams, link = await connect(clock)
    streams.receive(link, Goodbye(goodbye))
    streams.handle_stream_closed(link)
    await clock.advance(elapsed_s)
    streams.tick()
    with pytest.raises(Unavailable) as raised:
        await streams.remove_orphans(NODE, ())
    assert raised.value.message == message


async def test_a_node_that_never_connected_has_no_last_seen_time():
    """A new leader does not know when its predecessor saw the node."""
    streams, _ = await connect(ManualClock())
    with pytest.raises(Unavailable) as raised:
        await streams.remove_orphans(node_id(2), ())
    assert raised.value.message == "node n2 is not connected to the leader"


async def test_a_leader_that_stood_still_reads_reports_before_it_judges_nodes():
    """Its findings have aged meanwhile; what withdraws them is still unread."""
    clock = ManualClock()
    streams, _ = await connect(clock)
    with mock.patch.object(streams, "tick") as tick:
        judging = asyncio.create_task(streams.run())
        await clock.advance(0.0)
        read_s = clock.monotonic_s
        clock.monotonic_s = lambda: read_s() + 25.0  # no task has run meanwhile
        await clock.advance(TICK_INTERVAL_S + CATCH_UP_S - 0.01)
        assert tick.call_count == 1
        await clock.advance(0.02)
        assert tick.call_count == 2
        judging.cancel()
        await asyncio.wait([judging])
