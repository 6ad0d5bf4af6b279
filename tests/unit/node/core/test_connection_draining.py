"""Which connections a service's last replica waits for before its stop signal."""

from __future__ import annotations

import pytest

from dray.node.core.running_requests import TcpConnection, has_running_request

UNANSWERED = TcpConnection(1, 3, 2, 0.1, 9.0, 0.1)
IDLE = TcpConnection(1, 2, 2, 9.0, 8.99, 8.95)


@pytest.mark.parametrize(
    ("connection", "is_running"),
    [
        pytest.param(UNANSWERED, True, id="unanswered"),
        pytest.param(TcpConnection(1, 1, 0, 4.0, 4.0, 4.0), True, id="sent with the handshake"),
        pytest.param(TcpConnection(1, 1, 9, 9.0, 1.0, 1.0), True, id="stream"),
        pytest.param(TcpConnection(1, 1, 9, 9.0, 8.9, 0.1, 4096), True, id="slow download"),
        pytest.param(IDLE, False, id="idle"),
        pytest.param(TcpConnection(1, 0, 0, 4.0, 4.0, 4.0), False, id="never used"),
        pytest.param(TcpConnection(1, 1, 1, 4.0, 4.0, 4.0), False, id="answered in one tick"),
        pytest.param(TcpConnection(1, 4, 2, 4.0, 4.0, 3.96), False, id="and acknowledged later"),
        pytest.param(TcpConnection(1, 1, 9, 9.0, 4.0, 4.0), False, id="stream that has ended"),
    ],
)
def test_an_unanswered_request_counts_as_running_and_an_idle_connection_does_not(
    connection, is_running
):
    """The idle connections of a pool are not."""
    assert has_running_request([connection], {1: connection}, is_proxied=False) is is_running


@pytest.mark.parametrize("is_proxied", [False, True])
@pytest.mark.parametrize("socket_id", [1, 2])
@pytest.mark.parametrize(("age_s", "is_running"), [(0.1, False), (1.5, True)])
def test_a_request_begun_during_the_drain_is_waited_for_only_if_slow(
    is_proxied, socket_id, age_s, is_running
):
    """Steady traffic does not hold up a stop for its whole grace period."""
    later = TcpConnection(socket_id, 9, 8, age_s, 2.0, age_s)
    assert has_running_request([later], {1: UNANSWERED}, is_proxied=is_proxied) is is_running


def test_an_idle_proxied_connection_counts_as_a_running_request():
    """The proxy would close it otherwise."""
    assert has_running_request([IDLE], {1: IDLE}, is_proxied=True)
