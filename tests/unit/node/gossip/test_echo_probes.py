"""A machine that stops answering echo requests is probed at once; nothing else follows from it."""

from __future__ import annotations

import dataclasses
import random
from typing import Any

import pytest

from dray.model import Member, MemberState
from dray.node.gossip.core.interface import EchoRepliesStopped, SendDatagram
from dray.node.gossip.core.members.echo_monitor import (
    ECHO_INTERVAL_S,
    ICMP_FILTERED_RETRY_TICKS,
    EchoMonitor,
    EchoTransport,
)
from dray.node.gossip.core.wire.messages import PiggybackOnly
from tests.contract.facts.builders import node_id
from tests.unit.node.gossip.driven_core import ME, A, B, Bench, C, suspected

NEXT = Member(node_id("a"), "a", "10.0.0.2", 7946, 1, 0, MemberState.ALIVE)
STEADY = "+" * 10


class Link(EchoTransport):
    """Answers a request while it is up."""

    def __init__(self) -> None:
        self.is_up = True
        self.asked = 0
        self._answering = ""

    def send_echo_request(self, host: str) -> None:
        """Count a request."""
        self.asked += 1
        self._answering = host if self.is_up else ""

    def has_new_reply(self, host: str) -> bool:
        """Return whether the last one was answered."""
        answering, self._answering = self._answering, ""
        return answering == host


def silences(pulse: EchoMonitor, link: Link, replies: str, member: Member = NEXT) -> list[int]:
    """Return the beats that tell of silence; the request of a "+" is answered, of a "-" not."""
    found = []
    for number, reply in enumerate(replies):
        link.is_up = reply == "+"
        if pulse.send_next_echo(member) is not None:
            found.append(number)
    return found


@pytest.mark.parametrize(
    ("replies", "expected"),
    [
        (STEADY + "-" * 1_000, [12]),
        (STEADY + "-" + STEADY, []),
        (STEADY[1:] + "-" * 5, []),
        ("-" * 1_000, []),
        (STEADY + "--++---", [12]),
        (STEADY + "--" + STEADY + "---", [12, 24]),
    ],
)
def test_two_missed_replies_after_ten_good_ones_report_silence_once(
    replies: str, expected: list[int]
) -> None:
    """It takes ten replies, then two that are missing."""
    link = Link()
    assert silences(EchoMonitor(link), link, replies) == expected


@pytest.mark.parametrize(
    "change", [{"node_id": node_id("b")}, {"life": 2}, {"address": "10.0.0.3"}]
)
def test_reply_history_resets_when_the_pinged_neighbour_changes(change: dict[str, Any]) -> None:
    """The new neighbour may be behind a firewall."""
    link = Link()
    pulse = EchoMonitor(link)
    silences(pulse, link, STEADY * 2)
    assert silences(pulse, link, "-" * 5, dataclasses.replace(NEXT, **change)) == []


def test_a_host_that_never_answers_icmp_is_pinged_twice_a_minute() -> None:
    """Its log is not flooded."""
    link = Link()
    pulse = EchoMonitor(link)
    silences(pulse, link, "-" * 20)
    before = link.asked
    silences(pulse, link, "-" * round(60 / ECHO_INTERVAL_S))
    assert link.asked - before == 2
    assert silences(pulse, link, "+" * ICMP_FILTERED_RETRY_TICKS + STEADY + "---")


def test_25_percent_loss_adds_under_1_percent_more_probes() -> None:
    """So false suspicions are as rare as without ICMP."""
    rng, link, seconds = random.Random(1), Link(), 10_000
    replies = "".join("+-"[rng.random() > 0.75**2] for _ in range(round(seconds / ECHO_INTERVAL_S)))
    assert 0 < len(silences(EchoMonitor(link), link, replies)) < seconds / 100


def pinged(bench: Bench, name: str) -> int:
    """Return how many datagrams the core sends when a kernel falls silent."""
    effects = bench.core.handle(EchoRepliesStopped(node_id(name)), bench.now_s)
    return sum(isinstance(each, SendDatagram) for each in effects)


def test_missed_echoes_start_one_probe_without_suspecting_the_member() -> None:
    """None while one is under way, and none of itself or a stranger."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    assert [pinged(bench, name) for name in ("a", "a", "me", "unknown")] == [1, 0, 0, 0]
    assert bench.state("a") is MemberState.ALIVE
    assert bench.core.evidence(bench.now_s) == ()
    assert bench.core.counter_values()["hastened"] == 1


def test_the_ring_successor_skips_suspects() -> None:
    """A suspect is left to its witnesses."""
    bench = Bench()
    assert bench.core.ring_successor() is None
    suspected(bench)
    assert bench.core.ring_successor() is None
    assert pinged(bench, "a") == 0
    bench.hear(B, PiggybackOnly())
    bench.hear(C, PiggybackOnly())
    ring = sorted((B.node_id, C.node_id), key=lambda each: (each < ME.node_id, each))
    assert bench.core.ring_successor() == bench.core.view().member(ring[0])
