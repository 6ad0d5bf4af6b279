"""A port counts as busy only while another program keeps it."""

from dray.node.network.core.busy_ports import BUSY_AFTER_S, FORGET_AFTER_S, BusyPortTracker


def test_a_port_is_reported_busy_only_after_continuous_refusals():
    """Further refusals do not restart the time, but a moment of being free does."""
    tracker = BusyPortTracker()
    assert tracker.advance([22], [], 0.0) == []
    assert tracker.advance([22], [], BUSY_AFTER_S) == [22]
    assert tracker.advance([], [22], 10.0) == []
    assert tracker.advance([22], [], 11.0) == []


def test_a_busy_port_that_is_no_longer_claimed_is_forgotten():
    """Its service was removed, so it is not claimed again."""
    tracker = BusyPortTracker()
    tracker.advance([22], [], 0.0)
    assert (tracker.advance([], [], FORGET_AFTER_S + 1), tracker.ports) == ([], [])
