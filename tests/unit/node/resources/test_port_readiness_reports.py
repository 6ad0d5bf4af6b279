"""What a node reports as evidence that a container serves."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.node.network.linux import container_sockets
from dray.node.resources.core.port_schedule import POLLS_PER_ROUND_MAX, PortPollSchedule
from dray.node.resources.monitor import _has_replied
from dray.node.resources.proc_files import TaskReading


def test_listening_ports_exclude_loopback_listeners(monkeypatch):
    """A server on the loopback address passes its health check and serves nobody."""
    rows = ["00000000:0050 00000000:0000 0A", "0100007F:1F90 00000000:0000 0A"]
    rows.append("0200000A:9C40 0300000A:1538 01")
    table = "header\n" + "".join(f"0: {row}\n" for row in rows)
    monkeypatch.setattr(container_sockets, "_read_tcp_tables", lambda _: [table, table])
    assert container_sockets.listening_ports(9_999_999) == (80,)


@pytest.mark.parametrize(
    ("connections", "sent_bytes", "expected"), [(1, 400, True), (1, 272, False), (0, 400, False)]
)
def test_a_reply_needs_a_connection_and_more_sent_bytes_than_a_handshake(
    connections, sent_bytes, expected
):
    """Four packets of a handshake and acknowledgements have 272 bytes."""
    before = TaskReading(0.0, 0, 0, 0, 0, 0, 0, 0)
    now = replace(
        before, connections=connections, network_tx_bytes=sent_bytes, network_tx_packets=4
    )
    assert _has_replied(before, now) is expected


def test_older_containers_have_their_ports_polled_less_often():
    """A node with hundreds of containers reads only some at a time, new ones first."""
    schedule = PortPollSchedule()
    reads = [at_s for at_s in range(0, 7_200, 5) if schedule.pop_due_containers(["web"], at_s)]
    assert reads[:5] == [0, 5, 10, 15, 20]
    assert len([at_s for at_s in reads if at_s >= 3_600]) == 4
    names = [str(number) for number in range(POLLS_PER_ROUND_MAX + 3)]
    assert len(schedule.pop_due_containers(names, 8_000.0)) == POLLS_PER_ROUND_MAX
    assert schedule.pop_due_containers(names, 8_005.0)[:3] == names[-3:]
