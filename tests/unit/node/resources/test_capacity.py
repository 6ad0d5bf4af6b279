"""Capacity, usage and disk faults from readings of a machine."""

from __future__ import annotations

import os

import psutil

from dray.model import FaultKind
from dray.node.resources.core.capacity import (
    DiskReading,
    HostReading,
    SystemReserve,
    compute_capacity,
    compute_node_usage,
    compute_system_reserve,
    find_disk_faults,
)
from dray.node.resources.proc_files import (
    find_cgroup,
    read_disk,
    read_host_counters,
    read_task_counters,
)

GIB = 1024**3
DISK = DiskReading("/var/lib/docker", 100 * GIB, 40 * GIB, 1_000_000, 500_000)


def a_reading(at_s: float = 10.0, busy_s: float = 5.0) -> HostReading:
    """Return a reading of a machine with 4 CPUs and 16 GiB."""
    return HostReading(at_s, 4, busy_s, 16 * GIB, 12 * GIB, 200, 32_768, DISK)


def test_capacity_is_the_hosts_total_minus_the_reserve() -> None:
    """The reserve is never given to tasks; small machines keep at most a quarter back."""
    reserve = compute_system_reserve(a_reading())
    capacity = compute_capacity(a_reading(), reserve, 508)
    assert (capacity.cpu_millis, capacity.tasks_max) == (3920, 508)
    assert capacity.memory_bytes == 16 * GIB - 16 * GIB // 20
    assert capacity.disk_bytes == 100 * GIB
    assert compute_capacity(a_reading(), SystemReserve(9_999, 99 * GIB), 1).cpu_millis == 0
    assert compute_system_reserve(a_reading(), memory_bytes=GIB) == SystemReserve(
        reserve.cpu_millis, GIB
    )
    assert compute_system_reserve(a_reading(), 0) == SystemReserve(0, reserve.memory_bytes)


def test_cpu_usage_is_the_rounded_difference_of_two_readings() -> None:
    """The first reading says nothing of the CPU; noise below the steps is no news."""
    assert compute_node_usage(None, a_reading()).cpu_millis == 0
    usage = compute_node_usage(a_reading(10.0, 5.0), a_reading(15.0, 11.0))
    assert usage.cpu_millis == 1200
    assert usage.memory_bytes == 4 * GIB
    assert usage.disk_bytes == 60 * GIB
    assert compute_node_usage(None, a_reading(), 20 * GIB).disk_bytes == 40 * GIB
    assert usage == compute_node_usage(a_reading(10.0, 5.0), a_reading(15.0, 11.01))


def test_low_disk_space_and_low_inodes_are_faults_with_a_prune_hint() -> None:
    """Bytes and inodes apart; a disk that cannot be read is none."""
    assert find_disk_faults((DISK, DiskReading("/x", 0, 0))) == {}
    full = find_disk_faults((DiskReading("/d", 100 * GIB, GIB, 100, 2),))
    assert full.keys() == {FaultKind.DISK_FULL, FaultKind.INODES_LOW}
    assert "dray system prune --all" in full[FaultKind.DISK_FULL]
    small = DiskReading("/d", 10 * GIB, GIB)
    assert find_disk_faults((small,)) == {}


def test_real_host_and_process_counters_have_plausible_values() -> None:
    """Figures of this very machine and process are plausible; what is gone has none."""
    reading = read_host_counters("", 1.0)
    assert reading.memory_total_bytes == psutil.virtual_memory().total
    assert reading.memory_total_bytes > reading.memory_available_bytes > 0
    assert reading.cpus == psutil.cpu_count()
    times = psutil.cpu_times()
    busy_s = sum(times) - times.idle - times.iowait
    assert 0 < reading.cpu_busy_s <= busy_s + 0.005  # half of what the kernel counts in
    assert reading.pids > 0
    assert reading.engine_disk.total_bytes > 0
    assert read_disk("/absent/path").total_bytes == 0
    assert find_cgroup(2**22 + 1) is None
    group = find_cgroup(os.getpid())
    assert group is not None
    found = read_task_counters(group, 1.0)
    assert found is None or found.memory_bytes >= 0
