"""Attached tasks, and the file that keeps them over a start of the daemon."""

from __future__ import annotations

import pytest

from dray.model import ServiceKey
from dray.node.network.core.attachments import (
    AttachedTask,
    Attachments,
    adopt_address,
    parse_attachments,
    release_address,
    serialize_attachments,
)
from dray.node.network.core.ipam import AddressAllocation, allocate_address, empty_pool
from dray.node.network.core.table.isolation import TaskFirewallInfo
from dray.node.network.core.table.load_balancing import NodePort
from tests.unit.node.network.builders import LAYOUT, task_id

ADDRESS = "10.192.2.2"
TASK = AttachedTask(
    ServiceKey("shop", "web"),
    TaskFirewallInfo(ADDRESS, "02:42:0a:c0:02:02", ("shop_default",), True),
    (NodePort("tcp", "", 8080, 80),),
)


def attached() -> Attachments:
    """Return a state in which task 1 is attached."""
    outcome = allocate_address(empty_pool(LAYOUT.subnet), task_id(1), 0.0)
    assert isinstance(outcome, AddressAllocation)
    assert outcome.address == ADDRESS
    return Attachments(outcome.pool, {task_id(1): TASK})


def test_attachments_round_trip_through_their_file() -> None:
    """The file holds addresses, rests, networks and ports."""
    state = release_address(adopt_address(attached(), task_id(2), "10.192.2.5"), task_id(2), 77.5)
    assert state.address_pool.quarantined_since_unix_s == {"10.192.2.5": 77.5}
    assert parse_attachments(serialize_attachments(state), LAYOUT.subnet) == state


@pytest.mark.parametrize(
    "data",
    [
        None,
        b"",
        b"{",
        b"[]",
        b'{"format": 1}',
        serialize_attachments(attached()).replace(b"2.0/23", b"4.0/23"),
    ],
    ids=["none", "empty", "torn", "list", "short", "other-subnet"],
)
def test_an_invalid_attachments_file_counts_as_missing(data: bytes | None) -> None:
    """It is as good as none: what runs is adopted from the engine."""
    assert parse_attachments(data, LAYOUT.subnet) == Attachments(empty_pool(LAYOUT.subnet))


def test_adopting_a_known_task_changes_nothing() -> None:
    """Its networks and ports are remembered."""
    state = attached()
    assert adopt_address(state, task_id(1), ADDRESS) is state
    assert state.tasks == {task_id(1): TASK}


def test_adopting_an_address_takes_it_from_its_old_task_and_joins_no_network() -> None:
    """It is on no network until it is attached; one that was remembered there has lost it."""
    state = adopt_address(attached(), task_id(2), ADDRESS)
    assert set(state.tasks) == {task_id(2)}
    assert state.tasks[task_id(2)].firewall_info.networks == ()
    assert adopt_address(state, task_id(3), "192.0.2.1") is state
