"""Faults are merged by kind and keep the time of their beginning."""

from __future__ import annotations

import structlog

from dray.clock import ManualClock
from dray.cluster.port_reports import PortRefusal, ServicePorts
from dray.model import Fault, FaultKind, ServiceKey
from dray.node.network.faults import NetworkFaults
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


def test_a_merged_fault_names_its_unpublished_services() -> None:
    """It also says whether anything else is wrong."""
    network = NetworkFaults(ManualClock(), structlog.get_logger())
    faults = FaultRegistry(ManualClock(), structlog.get_logger())
    refusals = (PortRefusal("80/tcp", "it is in use"),)
    network.replace_refusals([ServicePorts(ServiceKey("shop", "web"), b"", refusals)])
    for others in ((), ("no route",)):
        network.replace_faults("mesh", others)
        faults.replace_faults("network", network.list_faults())
        [fault] = faults.list_faults()
        assert (fault.unpublished, fault.is_only_unpublished) == (("shop/web",), not others)
