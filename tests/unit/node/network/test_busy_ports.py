"""A port counts as busy only while another program keeps it."""

from dray.node.network.core.busy_ports import BUSY_AFTER_S, FORGET_AFTER_S, BusyPortTracker


def test_a_port_is_busy_after_a_while_and_until_it_is_freed():
    """Further refusals do not restart the time, but a moment of being free does."""
    tracker = BusyPortTracker()
    assert tracker.advance([22], [], 0.0) == []
    assert tracker.advance([22], [], BUSY_AFTER_S) == [22]
    assert tracker.advance([], [22], 10.0) == []
    assert tracker.advance([22], [], 11.0) == []


def test_a_port_that_no_service_wants_is_not_probed_forever():
    """Its service was removed, so it is not claimed again."""
    tracker = BusyPortTracker()
    tracker.advance([22], [], 0.0)
    assert (tracker.advance([], [], FORGET_AFTER_S + 1), tracker.ports) == ([], [])
