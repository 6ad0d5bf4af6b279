"""The table of node conditions (docs/concepts/architecture.md), row by row."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import NodeCondition, ReachKind
from dray.scheduler.nodes.core.conditions import (
    AGENT_DOWN_TIMEOUT_S,
    FEW_REPORTERS_VERDICT_DELAY_S,
    ISOLATED_AFTER_S,
    NEVER_SEEN_TIMEOUT_S,
    REBOOT_TIMEOUT_S,
    STALLED_TIMEOUT_S,
    PeerEvidence,
    ProbeFinding,
    StreamKind,
    StreamStatus,
    node_condition,
)
from tests.support.builders import a_finding

NOW_S = 1000.0
UP = StreamStatus(StreamKind.UP, 0.0)
LOST = StreamStatus(StreamKind.LOST, NOW_S - 1.0)
NONE = StreamStatus(StreamKind.NONE, 0.0)
LEFT = StreamStatus(StreamKind.LEFT, NOW_S)
LONG_LOST = StreamStatus(StreamKind.LOST, 0.0)
REBOOTING = StreamStatus(StreamKind.REBOOTING, NOW_S - 60.0)
LONG_REBOOTING = StreamStatus(StreamKind.REBOOTING, NOW_S - REBOOT_TIMEOUT_S)

A, S, R, T = ReachKind.ANSWERED, ReachKind.SILENT, ReachKind.REFUSED, ReachKind.ACCEPTED
C = NodeCondition


def found(
    *reaches: ReachKind, for_s: float = 0.5, has_met: bool = True
) -> tuple[ProbeFinding, ...]:
    """Return one finding of each reporter, all of the same age."""
    return tuple(a_finding(reach, NOW_S - for_s, has_met=has_met) for reach in reaches)


def said(reporters: int, *findings: ProbeFinding, may_judge: bool = True) -> PeerEvidence:
    """Return evidence of a leader that may judge and is not cut off."""
    return PeerEvidence(reporters, findings, may_judge, half_connected_since_s=NOW_S - 1.0)


def overloaded(evidence: PeerEvidence) -> PeerEvidence:
    """Return the same evidence about a node that reported an overload 20 s ago."""
    return replace(evidence, overloaded_at_s=NOW_S - 20.0)


ROWS = {
    # a live stream
    "up": (UP, said(5), C.READY),
    "up, alone": (UP, said(0), C.READY),
    "up, missed by two for long": (UP, said(5, *found(S, S, for_s=ISOLATED_AFTER_S)), C.ISOLATED),
    "up, missed by two, not yet": (UP, said(5, *found(S, S, for_s=9.9)), C.READY),
    "up, missed by one of many": (UP, said(5, *found(S, for_s=60)), C.READY),
    "up, missed by the only one": (UP, said(1, *found(S, for_s=60)), C.ISOLATED),
    "up, refused counts as missed": (UP, said(2, *found(R, T, for_s=60)), C.ISOLATED),
    "up, its kernel accepts": (UP, said(2, *found(T, T, for_s=29.9)), C.READY),
    "up, its kernel accepts most": (
        UP,
        said(5, *found(S, S, for_s=60), *found(T, T)),
        C.READY,
    ),
    "up, overloaded for long": (UP, overloaded(said(2, *found(T, T, for_s=600))), C.READY),
    "up, overloaded and cut off": (UP, overloaded(said(2, *found(S, S, for_s=10))), C.ISOLATED),
    "up, its gossip is broken": (UP, said(2, *found(T, T, for_s=30)), C.ISOLATED),
    "up, more hear it": (UP, said(5, *found(S, S, A, A, for_s=60)), C.READY),
    "up, fewer hear it": (UP, said(5, *found(S, S, A, for_s=60)), C.ISOLATED),
    "up, a new leader judges nobody": (
        UP,
        said(5, *found(S, S, for_s=60), may_judge=False),
        C.READY,
    ),
    # a lost stream
    "lost, no reporters": (LOST, said(0), C.UNKNOWN),
    "lost, heard by one": (LOST, said(5, *found(A)), C.UNREACHABLE),
    "lost, heard by one of three": (LOST, said(5, *found(S, S, A)), C.UNREACHABLE),
    "lost, its kernel accepts": (LOST, said(5, *found(T, S)), C.STALLED),
    "lost, its kernel accepts, refuses others": (LOST, said(5, *found(T, R)), C.STALLED),
    "lost, its kernel refuses": (LOST, said(5, *found(R, S)), C.AGENT_DOWN),
    "lost, silent to three": (LOST, said(5, *found(S, S, S)), C.DOWN),
    "lost, silent to two of many": (LOST, said(5, *found(S, S)), C.UNKNOWN),
    "lost, silent to both": (LOST, said(2, *found(S, S)), C.DOWN),
    "lost, silent to one of many": (LOST, said(5, *found(S)), C.UNKNOWN),
    "lost, silent to the only one": (LOST, said(1, *found(S)), C.DOWN),
    "lost, nobody has an opinion": (LOST, said(5), C.UNKNOWN),
    "lost, a new leader judges nobody": (
        LOST,
        said(5, *found(S, S, S), may_judge=False),
        C.UNKNOWN,
    ),
    # … for long
    "stalled for long": (LONG_LOST, said(5, *found(T, T, for_s=STALLED_TIMEOUT_S)), C.DOWN),
    "stalled, not yet": (LONG_LOST, said(5, *found(T, T, for_s=19.9)), C.STALLED),
    "stalled for long, lost just now": (LOST, said(5, *found(T, T, for_s=60)), C.STALLED),
    "stalled for long, one witness": (LONG_LOST, said(5, *found(T, for_s=60)), C.STALLED),
    "agent down for long": (LONG_LOST, said(5, *found(R, R, for_s=AGENT_DOWN_TIMEOUT_S)), C.DOWN),
    "agent down, not yet": (LONG_LOST, said(5, *found(R, R, for_s=29.9)), C.AGENT_DOWN),
    "agent down for long, heard": (LONG_LOST, said(5, *found(R, R, A, for_s=60)), C.UNREACHABLE),
    # no stream in this term
    "none, silent, was known": (NONE, said(5, *found(S, S, S)), C.DOWN),
    "none, heard": (NONE, said(5, *found(A)), C.UNREACHABLE),
    "none, silent, never met": (NONE, said(5, *found(S, S, S, has_met=False)), C.UNKNOWN),
    "none, nobody knows it": (NONE, said(5), C.UNKNOWN),
    # said goodbye for good
    "left": (LEFT, said(5), C.DOWN),
    "left, alone": (LEFT, said(0), C.DOWN),
    # said that its machine restarts
    "restarts, silent": (REBOOTING, said(5, *found(S, S, for_s=60)), C.AGENT_DOWN),
    "restarts, alone": (REBOOTING, said(0), C.AGENT_DOWN),
    "restarts for too long": (LONG_REBOOTING, said(5, *found(S, S, S)), C.DOWN),
    "restarts for too long, heard": (LONG_REBOOTING, said(5, *found(A)), C.UNREACHABLE),
}


@pytest.mark.parametrize("name", ROWS)
def test_stream_state_and_evidence_give_the_documented_condition(name: str) -> None:
    """Every row gives its condition, and those above it come first."""
    stream, evidence, expected = ROWS[name]
    assert node_condition(stream, evidence, NOW_S) is expected


@pytest.mark.parametrize(
    ("half_for_s", "has_met", "expected"),
    [
        (NEVER_SEEN_TIMEOUT_S, False, C.DOWN),
        (NEVER_SEEN_TIMEOUT_S - 0.1, False, C.UNKNOWN),
        (None, False, C.UNKNOWN),
    ],
)
@pytest.mark.parametrize("reaches", [(), (S,), (S, S)])
def test_a_node_never_seen_by_any_peer_is_down_after_a_minute(
    half_for_s: float | None, has_met: bool, expected: NodeCondition, reaches: tuple[ReachKind, ...]
) -> None:
    """The last row needs half of the nodes connected for 60 s, and no peer that ever met it."""
    half_since_s = None if half_for_s is None else NOW_S - half_for_s
    evidence = PeerEvidence(
        5, found(*reaches, has_met=has_met), half_connected_since_s=half_since_s
    )
    assert node_condition(NONE, evidence, NOW_S) is expected
    if not reaches:
        assert node_condition(LOST, evidence, NOW_S) is C.UNKNOWN


@pytest.mark.parametrize("stream", [LOST, LONG_LOST, NONE], ids=["lost", "long lost", "none"])
@pytest.mark.parametrize("reach", [S, R, T])
def test_with_few_reporters_no_node_is_marked_down_for_15_s(
    stream: StreamStatus, reach: ReachKind
) -> None:
    """It may be the leader that is cut off: it holds, then judges as ever."""
    findings = found(reach, reach, for_s=500)
    held = PeerEvidence(
        2, findings, few_reporters_since_s=NOW_S - FEW_REPORTERS_VERDICT_DELAY_S + 0.1
    )
    assert node_condition(stream, held, NOW_S) is C.UNKNOWN
    over = PeerEvidence(2, findings, few_reporters_since_s=NOW_S - FEW_REPORTERS_VERDICT_DELAY_S)
    plain = PeerEvidence(2, findings)
    assert node_condition(stream, over, NOW_S) is node_condition(stream, plain, NOW_S)
