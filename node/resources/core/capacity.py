"""Computes a node's capacity, resource usage and disk faults from host measurements."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.machine.disk_space import free_bytes_min
from dray.model import FaultKind, Gpu, NetworkMount, NodeCapacity, NodeUsage

INODES_FREE_MIN_FRACTION: Final = 0.03
_MIB: Final = 1024**2
_CPU_ROUNDING_MILLIS: Final = 10
_ROUNDING_BYTES: Final = _MIB


@dataclass(frozen=True, slots=True)
class SystemReserve:
    """CPU and memory that are reserved for the system."""

    cpu_millis: int
    memory_bytes: int


@dataclass(frozen=True, slots=True)
class DiskReading:
    """Size and free space of a file system; 0 inodes in total: it does not count them."""

    path: str
    total_bytes: int
    free_bytes: int
    inodes_total: int = 0
    inodes_free: int = 0


@dataclass(frozen=True, slots=True)
class HostReading:
    """A snapshot of the host's counters.

    Attributes:
        at_s: When, monotonic.
        cpus: Logical CPUs.
        cpu_busy_s: Busy time of all CPUs together since the boot.
        memory_available_bytes: Memory that can be allocated without swapping.
        pids: Processes.
        pids_max: Limit of processes.
        engine_disk: The file system of Docker's data.
        cpu_pressure_millis: PSI "some" of the CPU over 10 s, thousandths.
        memory_pressure_millis: The same for memory.
        io_pressure_millis: The same for I/O.
        etcd_disk_full: The disk of /var/lib/etcd has no space for etcd's next log.
        mounts: Its network file systems.
        swapped_bytes: Memory of tasks and other programs that the kernel has moved to swap.
    """

    at_s: float
    cpus: int
    cpu_busy_s: float
    memory_total_bytes: int
    memory_available_bytes: int
    pids: int
    pids_max: int
    engine_disk: DiskReading
    cpu_pressure_millis: int = 0
    memory_pressure_millis: int = 0
    io_pressure_millis: int = 0
    etcd_disk_full: bool = False
    mounts: tuple[NetworkMount, ...] = ()
    swapped_bytes: int = 0


def compute_system_reserve(
    reading: HostReading, cpu_millis: int | None = None, memory_bytes: int | None = None
) -> SystemReserve:
    """Return the system reserve: as configured, or based on the host's size.

    The defaults are 2 % of the CPUs, at least 50 millis, and 5 % of memory, at least 256 MiB; never
    more than a quarter.
    """
    if cpu_millis is None:
        cpu_millis = min(max(50, reading.cpus * 20), reading.cpus * 250)
    if memory_bytes is None:
        total_bytes = reading.memory_total_bytes
        memory_bytes = min(max(256 * _MIB, total_bytes // 20), total_bytes // 4)
    return SystemReserve(cpu_millis, memory_bytes)


def compute_capacity(
    reading: HostReading,
    reserve: SystemReserve,
    tasks_max: int,
    gpus: tuple[Gpu, ...] = (),
) -> NodeCapacity:
    """Return the host's capacity for tasks: its total minus the system reserve."""
    return NodeCapacity(
        cpu_millis=max(0, reading.cpus * 1000 - reserve.cpu_millis),
        memory_bytes=max(0, reading.memory_total_bytes - reserve.memory_bytes),
        disk_bytes=reading.engine_disk.total_bytes,
        pids=reading.pids_max,
        tasks_max=tasks_max,
        gpus=gpus,
        mounts=reading.mounts,
    )


def compute_node_usage(
    before: HostReading | None, now: HostReading, returnable_bytes: int = 0
) -> NodeUsage:
    """Return the host's usage, rounded so that noise causes no reports (10 millis, 1 MiB).

    Args:
        before: The previous reading; None: the CPU's use is not known yet.
        now: The newest reading.
        returnable_bytes: What the storage pool gives back as Docker's disk fills; it is not in use.
    """
    cpu_millis = 0
    if before is not None and now.at_s > before.at_s:
        busy_s = max(0.0, now.cpu_busy_s - before.cpu_busy_s)
        cpu_millis = round(1000 * busy_s / (now.at_s - before.at_s))
    disk = now.engine_disk
    used_bytes = max(disk.total_bytes - disk.free_bytes - returnable_bytes, 0)
    return NodeUsage(
        cpu_millis=_round_to(min(cpu_millis, now.cpus * 1000), _CPU_ROUNDING_MILLIS),
        memory_bytes=_round_to(
            now.memory_total_bytes - now.memory_available_bytes, _ROUNDING_BYTES
        ),
        disk_bytes=_round_to(used_bytes, _ROUNDING_BYTES),
        inodes_free=_round_to(disk.inodes_free, 1000),
        pids=now.pids,
        cpu_pressure_millis=now.cpu_pressure_millis,
        memory_pressure_millis=now.memory_pressure_millis,
        io_pressure_millis=now.io_pressure_millis,
        etcd_disk_full=now.etcd_disk_full,
    )


def _round_to(value: int, step: int) -> int:
    return round(value / step) * step


def find_disk_faults(disks: tuple[DiskReading, ...]) -> dict[FaultKind, str]:
    """Return the faults of disks that are nearly full, with what to do."""
    faults: dict[FaultKind, str] = {}
    for disk in disks:
        if disk.total_bytes and disk.free_bytes < free_bytes_min(disk.total_bytes):
            faults.setdefault(
                FaultKind.DISK_FULL,
                f"only {disk.free_bytes // _MIB} MiB are free at {disk.path}: remove unused "
                "images (`dray system prune --all`), or use a larger disk",
            )
        if disk.inodes_total and disk.inodes_free < disk.inodes_total * INODES_FREE_MIN_FRACTION:
            faults.setdefault(
                FaultKind.INODES_LOW,
                f"only {disk.inodes_free} inodes are free at {disk.path}: remove small files "
                "that are not needed",
            )
    return faults


@dataclass(frozen=True, slots=True)
class ContainerCounters:
    """What the kernel has counted for one container. `cgroup` is the path of its cgroup."""

    cgroup: str = ""
    cpu_s: float = 0.0
    cpu_user_s: float = 0.0
    cpu_system_s: float = 0.0
    cpu_periods: int = 0
    throttled_periods: int = 0
    throttled_s: float = 0.0
    memory_bytes: int = 0
    working_set_bytes: int = 0
    rss_bytes: int = 0
    cache_bytes: int = 0
    oom_kills: int = 0
    threads: int = 0
    read_bytes: int = 0
    written_bytes: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
