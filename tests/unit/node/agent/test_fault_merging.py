"""Faults are merged by kind and keep the time of their beginning."""

from __future__ import annotations

import structlog

from dray.clock import ManualClock
from dray.model import Fault, FaultKind
from dray.node.system.faults import MESSAGE_CHARS_MAX, FaultRegistry


def test_faults_of_one_kind_merge_their_messages() -> None:
    """Two services whose ports are taken: both are told, as old as the older one."""
    faults = FaultRegistry(ManualClock(), structlog.get_logger())
    broken = FaultKind.NETWORK_BROKEN
    faults.replace_faults("network", [Fault(broken, 5.0, "one"), Fault(broken, 3.0, "two")])
    assert faults.list_faults() == (Fault(broken, 3.0, "one; two"),)
    long = "x" * MESSAGE_CHARS_MAX
    faults.replace_faults("network", [Fault(broken, 3.0, long), Fault(broken, 4.0, "two")])
    assert [len(fault.message) for fault in faults.list_faults()] == [MESSAGE_CHARS_MAX]
    faults.replace_faults("network", [])
    assert faults.list_faults() == ()
