"""The name server runs in real time only while it needs little processor time."""

from __future__ import annotations

from dray.node.dns.child import CPU_CHECK_INTERVAL_S, REALTIME_COOLDOWN_S, PriorityPolicy


def after(*shares: float) -> PriorityPolicy:
    """Return what came of looks, each of which found such a share of a processor used."""
    urgency = PriorityPolicy()
    for share in shares:
        urgency.record_cpu_usage(share * CPU_CHECK_INTERVAL_S, CPU_CHECK_INTERVAL_S)
    return urgency


def test_low_cpu_use_keeps_realtime_priority() -> None:
    """Usual use changes nothing."""
    assert after(*[0.05] * 100).is_realtime


def test_high_cpu_use_drops_realtime_priority_at_once() -> None:
    """From the first look that found much used on it is as any other process."""
    assert not after(0.01, 0.9).is_realtime
    assert PriorityPolicy().record_cpu_usage(0.9 * CPU_CHECK_INTERVAL_S, CPU_CHECK_INTERVAL_S)


def test_realtime_priority_returns_after_sustained_low_use() -> None:
    """Only after it was modest for some time in a row."""
    calm = [0.1] * (round(REALTIME_COOLDOWN_S / CPU_CHECK_INTERVAL_S) + 1)
    assert after(0.9, *calm).is_realtime
    assert not after(0.9, *calm[2:]).is_realtime
    assert not after(0.9, *calm[2:], 0.9, *calm[2:]).is_realtime
