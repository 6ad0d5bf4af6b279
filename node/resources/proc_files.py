"""Reads the resource counters of the host and of its containers.

psutil reads the host's CPUs, memory and processes. It has no pressure stall information, inode
counts, cgroup counters or counters of another network namespace, so those are read here.
"""

from __future__ import annotations

import os
import re
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from dray.machine.etcd_disk import is_etcd_disk_full
from dray.node.resources.core.capacity import ContainerCounters, DiskReading, HostReading
from dray.node.resources.core.mounts import parse_network_mounts

_PRESSURE_PATTERN = re.compile(r"some avg10=([0-9.]+)")
_ZFS_PATTERN = re.compile(r"^(size|c_min) +\d+ +(\d+)$", re.MULTILINE)
_SWAP_PATTERN = re.compile(r"^Swap(Total|Free|Cached): +(\d+) kB$", re.MULTILINE)
_FILE_BYTES_MAX: Final = 65_536
_MOUNTINFO_BYTES_MAX: Final = 4_194_304  # a container has several, of 300 B each
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_CONTAINERD_CONFIG: Final = Path("/etc/containerd/config.toml")
_CONTAINERD_DIRECTORY: Final = "/var/lib/containerd"


def read_host_counters(engine_data: str, at_s: float) -> HostReading:
    """Read the host's counters. Blocks for about a millisecond.

    Args:
        engine_data: Docker's data directory; empty: not known, the root file system is read.
        at_s: Now, monotonic.
    """
    memory, times = psutil.virtual_memory(), psutil.cpu_times()
    # `user` and `nice` include the time of guests.
    busy_s = times.user + times.nice + times.system + times.irq + times.softirq + times.steal
    return HostReading(
        at_s=at_s,
        cpus=psutil.cpu_count() or 1,
        cpu_busy_s=busy_s,
        memory_total_bytes=memory.total,
        memory_available_bytes=min(memory.total, memory.available + _read_zfs_cache_bytes()),
        pids=len(psutil.pids()),
        pids_max=int(_read_text("/proc/sys/kernel/pid_max") or "32768"),
        engine_disk=read_disk(engine_data or "/"),
        cpu_pressure_millis=_read_pressure("cpu"),
        memory_pressure_millis=_read_pressure("memory"),
        io_pressure_millis=_read_pressure("io"),
        etcd_disk_full=is_etcd_disk_full(),
        mounts=parse_network_mounts(_read_mountinfo()),
        swapped_bytes=_read_host_swapped_bytes(),
    )


def _read_host_swapped_bytes() -> int:
    """Return the size of the pages that are only in swap; psutil also counts the cached ones."""
    kib = {name: int(size) for name, size in _SWAP_PATTERN.findall(_read_text("/proc/meminfo"))}
    return 1024 * max(0, kib.get("Total", 0) - kib.get("Free", 0) - kib.get("Cached", 0))


def _read_zfs_cache_bytes() -> int:
    """Return what ZFS would give up of its cache, which the kernel does not count as available."""
    stats = dict(_ZFS_PATTERN.findall(_read_text("/proc/spl/kstat/zfs/arcstats")))
    return max(0, int(stats.get("size", 0)) - int(stats.get("c_min", 0)))


def read_boot_id() -> str:
    """Return the kernel's boot id, which changes with every boot of the host."""
    return _read_text("/proc/sys/kernel/random/boot_id").strip()


def read_disk(path: str) -> DiskReading:
    """Read the file system of a path; its size is 0 if it cannot be read."""
    try:
        status = os.statvfs(path)
    except OSError:  # 0 means unknown
        return DiskReading(path, 0, 0)
    return DiskReading(
        path,
        status.f_blocks * status.f_frsize,
        status.f_bavail * status.f_frsize,
        status.f_files,
        status.f_favail,
    )


def find_containerd_root(config: Path = _CONTAINERD_CONFIG) -> str:
    """Return the data directory of the host's containerd: configured, or the default."""
    try:
        root = tomllib.loads(config.read_text(encoding="utf-8")).get("root")
    except OSError, ValueError:  # the file is optional
        root = None
    return root if isinstance(root, str) and root else _CONTAINERD_DIRECTORY


def _read_pressure(what: str) -> int:
    """Return a PSI average in thousandths; 0 if the kernel has none."""
    match = _PRESSURE_PATTERN.match(_read_text(f"/proc/pressure/{what}"))
    return round(float(match[1]) * 10) if match is not None else 0


# ---- one container -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CgroupFiles:
    """The files with the cgroup counters of one container.

    Attributes:
        pid: Its main process, whose network counters count.
        cpu: CPU time.
        memory: Memory in use.
        memory_stat: Details of the memory, with cached files.
        pids: Number of processes.
        io: Bytes read and written.
        is_v2: Whether the files have the format of cgroup v2.
        path: The cgroup's path below the root of its hierarchy.
        throttling: With cgroup v1, the effect of the CPU limit; None: there is no such controller.
    """

    pid: int
    cpu: Path
    memory: Path
    memory_stat: Path
    pids: Path
    io: Path
    is_v2: bool
    path: str = ""
    throttling: Path | None = None


@dataclass(frozen=True, slots=True)
class TaskReading:
    """Counters of one container at one moment."""

    at_s: float
    cpu_ns: int
    memory_bytes: int
    pids: int
    network_rx_bytes: int
    network_tx_bytes: int
    block_read_bytes: int
    block_write_bytes: int
    connections: int = 0
    network_tx_packets: int = 0
    cache_bytes: int = 0


def find_cgroup(pid: int) -> CgroupFiles | None:
    """Return the cgroup files of a container's main process; None: it has ended."""
    directories: dict[str, Path] = {}
    paths: dict[str, str] = {}
    for line in _read_text(f"/proc/{pid}/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        for controller in controllers.split(","):
            directory = _CGROUP_ROOT / controller if controller else _CGROUP_ROOT
            directories[controller] = directory / path.lstrip("/")
            paths[controller] = path
    if "memory" in directories and "cpuacct" in directories:
        pids = directories.get("pids", directories["memory"])
        return CgroupFiles(
            pid,
            directories["cpuacct"] / "cpuacct.usage",
            directories["memory"] / "memory.usage_in_bytes",
            directories["memory"] / "memory.stat",
            pids / "pids.current",
            directories.get("blkio", directories["memory"]) / "blkio.throttle.io_service_bytes",
            is_v2=False,
            path=paths["memory"],
            throttling=directories["cpu"] / "cpu.stat" if "cpu" in directories else None,
        )
    if "" not in directories:
        return None
    unified = directories[""]
    return CgroupFiles(
        pid,
        unified / "cpu.stat",
        unified / "memory.current",
        unified / "memory.stat",
        unified / "pids.current",
        unified / "io.stat",
        is_v2=True,
        path=paths[""],
    )


def read_task_counters(group: CgroupFiles, at_s: float) -> TaskReading | None:
    """Read the counters of a container; None: it has ended."""
    try:
        cpu = _read_bytes(group.cpu)
        memory = int(_read_bytes(group.memory))
        stat = _read_bytes(group.memory_stat)
        cpu_ns = _parse_counter(cpu, b"usage_usec") * 1000 if group.is_v2 else int(cpu)
    except OSError, ValueError:  # the container has exited
        return None
    unused = _parse_counter(stat, b"inactive_file" if group.is_v2 else b"total_inactive_file")
    working_set_bytes = max(0, memory - unused)
    received, sent, sent_packets = _read_network_counters(group.pid)
    read, written = _read_block_io(group)
    return TaskReading(
        at_s,
        cpu_ns,
        working_set_bytes + _read_swapped_bytes(group, stat),
        int(_read_or_empty(group.pids) or 0),
        received,
        sent,
        read,
        written,
        _read_accepted_connections(group.pid),
        sent_packets,
        _compute_cache_bytes(stat, working_set_bytes, is_v2=group.is_v2),
    )


def _read_swapped_bytes(group: CgroupFiles, stat: bytes) -> int:
    """Return the size of a container's pages that are only in swap; 0 without swap accounting."""
    if not group.is_v2:
        return _parse_counter(stat, b"total_swap")
    # With cgroup v2, a page that is in both memory and swap counts for both.
    swap_bytes = int(_read_or_empty(group.memory.with_name("memory.swap.current")) or 0)
    return max(0, swap_bytes - _parse_counter(stat, b"swapcached"))


def _compute_cache_bytes(stat: bytes, working_set_bytes: int, *, is_v2: bool) -> int:
    """Return the reclaimable part of a working set; shared memory and tmpfs files are not."""
    if is_v2:
        cache_bytes = sum(
            _parse_counter(stat, key) for key in (b"active_file", b"slab_reclaimable")
        )
        return min(cache_bytes, working_set_bytes)
    needed_bytes = sum(_parse_counter(stat, key) for key in (b"total_rss", b"total_shmem"))
    return max(0, working_set_bytes - needed_bytes) if needed_bytes else 0


def read_container_counters(group: CgroupFiles) -> ContainerCounters | None:
    """Read all that the metrics of a container need; None: it has ended."""
    try:
        cpu = _read_bytes(group.cpu)
        memory = int(_read_bytes(group.memory))
        stat = _read_bytes(group.memory_stat)
        cpu_s = _parse_counter(cpu, b"usage_usec") / 1e6 if group.is_v2 else int(cpu) / 1e9
    except OSError, ValueError:  # the container has exited
        return None
    if group.is_v2:
        user_s, system_s = (
            _parse_counter(cpu, key) / 1e6 for key in (b"user_usec", b"system_usec")
        )
        throttling, throttled_s = cpu, _parse_counter(cpu, b"throttled_usec") / 1e6
        memory_keys, events_file = (b"anon", b"file", b"inactive_file"), "memory.events"
    else:
        ticks = _read_or_empty(group.cpu.with_name("cpuacct.stat"))
        user_s, system_s = (
            _parse_counter(ticks, key) / _TICKS_PER_S for key in (b"user", b"system")
        )
        throttling = _read_or_empty(group.throttling) if group.throttling else b""
        throttled_s = _parse_counter(throttling, b"throttled_time") / 1e9
        memory_keys = (b"total_rss", b"total_cache", b"total_inactive_file")
        events_file = "memory.oom_control"
    rss, cache, inactive = (_parse_counter(stat, key) for key in memory_keys)
    received, sent, _ = _read_network_counters(group.pid)
    read, written = _read_block_io(group)
    return ContainerCounters(
        cgroup=group.path,
        cpu_s=cpu_s,
        cpu_user_s=user_s,
        cpu_system_s=system_s,
        cpu_periods=_parse_counter(throttling, b"nr_periods"),
        throttled_periods=_parse_counter(throttling, b"nr_throttled"),
        throttled_s=throttled_s,
        memory_bytes=memory,
        working_set_bytes=max(0, memory - inactive),
        rss_bytes=rss,
        cache_bytes=cache,
        oom_kills=_parse_counter(_read_or_empty(group.memory.with_name(events_file)), b"oom_kill"),
        threads=int(_read_or_empty(group.pids) or 0),
        read_bytes=read,
        written_bytes=written,
        received_bytes=received,
        sent_bytes=sent,
    )


def _read_bytes(path: Path) -> bytes:
    """Return the content of a small file, with as few system calls as possible."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, _FILE_BYTES_MAX)
    finally:
        os.close(descriptor)


def _parse_counter(data: bytes, name: bytes) -> int:
    """Return the number after a name in a file of `name number` lines; 0: it is missing."""
    start = (b"\n" + data).find(b"\n" + name + b" ")
    return int(data[start + len(name) :].split(b"\n", 1)[0]) if start >= 0 else 0


def _read_network_counters(pid: int) -> tuple[int, int, int]:
    """Return bytes received, bytes sent and packets sent in a process' namespace, without `lo`."""
    received = sent = packets = 0
    for line in _read_or_empty(Path(f"/proc/{pid}/net/dev")).splitlines()[2:]:
        name, _, numbers = line.partition(b":")
        columns = numbers.split()
        if name.strip() != b"lo" and len(columns) >= 10:
            received += int(columns[0])
            sent += int(columns[8])
            packets += int(columns[9])
    return received, sent, packets


def _read_accepted_connections(pid: int) -> int:
    """Return how many TCP connections a process' network namespace has taken."""
    names, _, rest = (
        _read_or_empty(Path(f"/proc/{pid}/net/snmp")).partition(b"\nTcp: ")[2].partition(b"\n")
    )
    numbers = rest.partition(b"\n")[0].split()[1:]
    return int(dict(zip(names.split(), numbers, strict=False)).get(b"PassiveOpens", 0))


def _read_block_io(group: CgroupFiles) -> tuple[int, int]:
    read = written = 0
    for line in _read_or_empty(group.io).splitlines():
        words = line.split()
        if group.is_v2:
            values = dict(word.split(b"=") for word in words[1:] if b"=" in word)
            read += int(values.get(b"rbytes", 0))
            written += int(values.get(b"wbytes", 0))
        elif len(words) == 3:
            read += int(words[2]) if words[1] == b"Read" else 0
            written += int(words[2]) if words[1] == b"Write" else 0
    return read, written


def _read_or_empty(path: Path) -> bytes:
    """Return the content of a small file; empty if it cannot be read."""
    try:
        return _read_bytes(path)
    except OSError:  # not every kernel has it, and processes exit
        return b""


def _read_mountinfo() -> str:
    """Return the kernel's list of mounts; empty if it cannot be read whole."""
    try:
        with open("/proc/self/mountinfo", encoding="utf-8", errors="replace") as file:
            text = file.read(_MOUNTINFO_BYTES_MAX)
    except OSError:  # not every kernel has it, and processes exit
        return ""
    return text if len(text) < _MOUNTINFO_BYTES_MAX else ""


def _read_text(path: str | Path) -> str:
    """Return the text of a small file; empty if it cannot be read."""
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            return file.read(_FILE_BYTES_MAX)
    except OSError:  # not every kernel has it, and processes exit
        return ""
