"""Allocation, release and reuse of addresses."""

from __future__ import annotations

import pytest

from dray.errors import InvalidRequest
from dray.names import TaskId
from dray.node.network.core.ipam import (
    QUARANTINE_MIN_S,
    QUARANTINE_S,
    AddressAllocation,
    AddressPool,
    NoFreeAddress,
    adopt_container_address,
    allocate_address,
    empty_pool,
    gateway_address_of,
    quarantine_task_address,
)

SMALL = "10.192.0.0/29"  # .2 to .6


def task(number: int) -> TaskId:
    """Return a task's id."""
    return TaskId(f"task-{number}")


def given(pool: AddressPool, number: int, now_s: float = 0.0) -> AddressAllocation:
    """Return the outcome of an allocation that succeeds."""
    outcome = allocate_address(pool, task(number), now_s)
    assert isinstance(outcome, AddressAllocation), outcome
    return outcome


def refused(pool: AddressPool, number: int, now_s: float = 0.0) -> NoFreeAddress:
    """Return the outcome of an allocation that fails."""
    outcome = allocate_address(pool, task(number), now_s)
    assert isinstance(outcome, NoFreeAddress), outcome
    return outcome


def full(now_s: float = 0.0) -> AddressPool:
    """Return a pool of which tasks 0 to 4 hold everything."""
    pool = empty_pool(SMALL)
    for number in range(5):
        pool = given(pool, number, now_s).pool
    return pool


def test_every_usable_address_is_given_out_once() -> None:
    """The gateway, the network and the broadcast address are nobody's; all others are used."""
    assert gateway_address_of(SMALL) == "10.192.0.1"
    assert sorted(full().addresses_by_task.values()) == [f"10.192.0.{n}" for n in range(2, 7)]
    outcome = refused(full(), 9)
    assert outcome.retryable
    assert "all addresses of 10.192.0.0/29 are in use" in outcome.message


def test_allocating_twice_for_a_task_returns_the_same_address() -> None:
    """Asking twice gives the same address: a new attempt of a task is found where it was."""
    first = given(empty_pool(SMALL), 1)
    assert given(first.pool, 1) == first


def test_a_released_address_is_quarantined_before_reuse() -> None:
    """Others are given out first; then the one that rested longest, not before its minimum."""
    pool = quarantine_task_address(quarantine_task_address(full(), task(3), 10.0), task(1), 11.0)
    early = refused(pool, 9, 10.0 + QUARANTINE_MIN_S - 1)
    assert early.retryable
    assert early.retry_after_s == pytest.approx(1.0)
    late = given(pool, 9, 11.0 + QUARANTINE_MIN_S)
    assert late.address == "10.192.0.5"  # task 3's
    assert late.address not in late.pool.quarantined_since_unix_s


def test_an_address_is_reusable_after_quarantine() -> None:
    """After its rest an address is found in its turn."""
    pool = quarantine_task_address(full(), task(2), 0.0)
    assert given(pool, 9, QUARANTINE_S).address == "10.192.0.4"


def test_allocation_is_round_robin() -> None:
    """An address that is free long since is not taken while later ones were never used."""
    pool = given(empty_pool(SMALL), 1).pool
    pool = quarantine_task_address(pool, task(1), 0.0)
    assert given(pool, 2, QUARANTINE_S * 2).address == "10.192.0.3"


def test_adopting_a_containers_address_takes_it_from_the_task_that_had_it() -> None:
    """A running container's address is its task's, whatever was remembered."""
    pool = given(empty_pool(SMALL), 1).pool
    taken = pool.addresses_by_task[task(1)]
    pool = adopt_container_address(pool, task(2), taken)
    assert dict(pool.addresses_by_task) == {task(2): taken}
    assert given(pool, 1).address != taken
    assert adopt_container_address(pool, task(3), "192.0.2.1") == pool


def test_releasing_a_task_without_an_address_changes_nothing() -> None:
    """A task without an address gives nothing back."""
    assert quarantine_task_address(empty_pool(SMALL), task(1), 0.0) == empty_pool(SMALL)


def test_an_ipv6_subnet_allocates_from_its_start() -> None:
    """A long subnet gives out addresses from its start."""
    pool = empty_pool("fd00:64::/64")
    assert gateway_address_of(pool.subnet) == "fd00:64::1"
    assert given(pool, 1).address == "fd00:64::2"


@pytest.mark.parametrize("subnet", ["10.0.0.0/30", "10.0.0.0/8", "10.0.0.1/24", "x"])
def test_an_unusable_subnet_is_refused(subnet: str) -> None:
    """A subnet that cannot hold tasks is refused by name."""
    with pytest.raises(InvalidRequest, match=subnet.split("/")[0]):
        empty_pool(subnet)
