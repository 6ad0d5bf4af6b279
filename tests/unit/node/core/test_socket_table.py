"""Whether a server accepts and answers, by its sockets."""

import pytest

from dray.node.core.socket_table import (
    AcceptQueue,
    InboundSocket,
    SocketTable,
    StallWatch,
    advance_stall_watch,
    has_accepted,
)


def queue(*cookies, inode=1):
    """Return a table in which these connections wait on port 80."""
    connections = dict.fromkeys(cookies, InboundSocket(80, is_queued=True))
    return SocketTable({80: AcceptQueue(inode, len(cookies))}, connections)


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (queue(), True),
        (queue(2, 3), True),
        (queue(1, 2), False),
        (queue(inode=2), False),
        (SocketTable(), False),
    ],
    ids=["idle", "busy", "loading", "crashed and reopened", "crashed"],
)
def test_a_server_accepts_if_its_queue_moves(now, expected):
    """The queue of a busy one is never empty."""
    assert has_accepted(80, queue(1), now) is expected


def requests(cookies, age_s, **fields):
    """Return connections that have sent a request."""
    fields = {"received_segments": 1, "received_ago_s": age_s, **fields}
    return dict.fromkeys(cookies, InboundSocket(80, **fields))


@pytest.mark.parametrize(
    ("connections_at", "is_stalled"),
    [
        pytest.param(lambda s: requests([1], s, is_queued=True), True, id="blocked worker"),
        pytest.param(lambda s: requests(range(s), s), True, id="blocked threads"),
        pytest.param(lambda s: requests([1], s), False, id="one export"),
        pytest.param(lambda s: requests(range(s, 99), s, is_queued=True), False, id="overloaded"),
        pytest.param(lambda s: requests(range(9), s, sent_segments=1), False, id="WebSockets"),
        pytest.param(lambda s: requests(range(9), s + 600), False, id="idle log streams"),
        pytest.param(
            lambda s: requests(range(9), s) | requests([9], 0, sent_segments=s),
            False,
            id="long polls",
        ),
    ],
)
def test_a_server_is_stalled_only_while_requests_pile_up_and_none_is_answered(
    connections_at, is_stalled
):
    """An answer ends the stall."""
    watch = StallWatch(SocketTable(), 0, 0)
    for now_s in range(2, 30, 2):
        table = SocketTable({}, connections_at(now_s))
        watch = advance_stall_watch(watch, table, now_s, was_stalled=bool(watch.stalled_s))
    assert bool(watch.stalled_s) is is_stalled
    answered = SocketTable({}, connections_at(30) | requests([100], 0, sent_segments=1))
    assert not advance_stall_watch(watch, answered, 30, was_stalled=True).stalled_s


def test_served_clients_offset_those_that_wait():
    """One was closed by a worker's timeout; a health check on loopback proves nothing."""
    waiting = InboundSocket(80, is_queued=True, received_ago_s=5)
    others = [InboundSocket(80, is_closed=True), InboundSocket(80, False, True, True)]
    table = SocketTable(connections=dict(enumerate([*[waiting] * 4, *others])))
    assert table.count_unanswered_excess({80}) == 3
    answered = InboundSocket(80, received_segments=1, sent_segments=1)
    table = SocketTable(connections=dict(enumerate([waiting, answered, answered])))
    assert table.count_unanswered_excess({80}) == 0
