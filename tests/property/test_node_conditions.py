"""A node's condition never claims more than the evidence shows."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from dray.model import NodeCondition, ReachKind
from dray.scheduler.nodes.core.conditions import (
    WITNESSES_NEEDED,
    PeerEvidence,
    StreamKind,
    StreamStatus,
    node_condition,
)
from tests.support.builders import a_finding

NOW_S = 1_000.0
TIMES = st.floats(0.0, NOW_S)
STREAMS = st.builds(StreamStatus, st.sampled_from(StreamKind), TIMES)
FINDINGS = st.builds(a_finding, st.sampled_from(ReachKind), TIMES, has_met=st.booleans())


@st.composite
def evidence(draw: st.DrawFn) -> PeerEvidence:
    """Draw what others say: at most one finding of each reporter."""
    findings = tuple(draw(st.lists(FINDINGS, max_size=5)))
    return PeerEvidence(
        draw(st.integers(len(findings), 8)),
        findings,
        draw(st.booleans()),
        draw(st.none() | TIMES),
        draw(st.none() | TIMES),
    )


@given(STREAMS, evidence())
def test_a_node_is_down_only_if_it_left_or_enough_peers_cannot_reach_it(
    stream: StreamStatus, said: PeerEvidence
) -> None:
    """A node is down only when it left, or nobody hears it and enough of those asked miss it."""
    if node_condition(stream, said, NOW_S) is not NodeCondition.DOWN:
        return
    if stream.kind is StreamKind.LEFT:
        return
    assert stream.kind is not StreamKind.UP
    assert said.is_warmup_over
    assert said.reporter_count > 0
    assert all(finding.reach is not ReachKind.ANSWERED for finding in said.findings)
    enough = len(said.findings) >= min(WITNESSES_NEEDED, said.reporter_count)
    is_absent = stream.kind is StreamKind.NONE and not any(f.has_had_contact for f in said.findings)
    assert enough or is_absent


@given(STREAMS, evidence())
def test_a_node_is_ready_or_isolated_exactly_when_its_stream_is_up(
    stream: StreamStatus, said: PeerEvidence
) -> None:
    """With its stream up a node is ready or isolated, without it neither."""
    condition = node_condition(stream, said, NOW_S)
    up = {NodeCondition.READY, NodeCondition.ISOLATED}
    assert (condition in up) is (stream.kind is StreamKind.UP)


@given(STREAMS, evidence(), st.randoms(use_true_random=False))
def test_the_node_condition_does_not_depend_on_the_order_of_peer_reports(
    stream: StreamStatus, said: PeerEvidence, random: st.DataObject
) -> None:
    """The order of findings changes nothing."""
    findings = list(said.findings)
    random.shuffle(findings)  # type: ignore[attr-defined]  # a random.Random
    shuffled = PeerEvidence(
        said.reporter_count,
        tuple(findings),
        said.is_warmup_over,
        said.few_reporters_since_s,
        said.half_connected_since_s,
    )
    assert node_condition(stream, shuffled, NOW_S) is node_condition(stream, said, NOW_S)


@given(STREAMS, evidence(), st.floats(0.0, 100.0))
def test_one_peer_that_hears_it_keeps_a_node_from_being_down(
    stream: StreamStatus, said: PeerEvidence, for_s: float
) -> None:
    """Whatever all others say, for however long."""
    heard = a_finding(ReachKind.ANSWERED, NOW_S - for_s)
    more = PeerEvidence(
        said.reporter_count + 1,
        (*said.findings, heard),
        said.is_warmup_over,
        said.few_reporters_since_s,
        said.half_connected_since_s,
    )
    is_down = node_condition(stream, more, NOW_S) is NodeCondition.DOWN
    assert is_down is (stream.kind is StreamKind.LEFT)
