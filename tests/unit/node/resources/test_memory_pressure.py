"""A node's memory pressure, its kills for memory, and what it uses outside its tasks."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dray.cluster.memory import GIB, MIB
from dray.model import MemoryKill, TaskUsage
from dray.node.resources import proc_files
from dray.node.resources.core.capacity import (
    DiskReading,
    HostReading,
    SystemReserve,
    compute_node_usage,
)
from dray.node.resources.core.memory_pressure import RECOVERING, PressureTracker
from dray.node.resources.memory_kills import KernelKill, MemoryKills, parse_kills
from dray.node.resources.monitor import HostMonitor
from dray.node.resources.proc_files import CgroupFiles, read_task_counters

CONTAINER = "c0" * 32


class _Host:
    def __init__(self, total=10 * GIB):
        self.tracker, self.total, self.now_s = PressureTracker(), total, 0

    def monotonic_s(self):
        return self.now_s

    def run(self, seconds, available, *, tasks=(), kills=(), stall=0, swapped=0):
        for _ in range(seconds // 5):
            self.now_s += 5
            disk = DiskReading("/", 0, 0)
            reading = HostReading(self.now_s, 2, 0, self.total, available, 1, 9, disk, 0, stall)
            reading = replace(reading, swapped_bytes=swapped)
            usage, reserve = compute_node_usage(None, reading), SystemReserve(50, GIB)
            usage = self.tracker.update(usage, reading, reserve, tasks, kills)
        return usage


def test_sustained_low_memory_is_a_fault_that_clears_a_minute_after_recovery():
    """A short peak is none, and nothing has to move during the recovery."""
    host = _Host()
    assert not host.run(10, 100 * MIB).memory_fault
    assert not host.run(5, 5 * GIB).memory_fault
    low = host.run(20, 280 * MIB)
    assert "280 MiB of 10.0 GiB" in low.memory_fault
    assert low.memory_missing_bytes == 1000 * MIB
    recovering = host.run(55, 5 * GIB)
    assert (recovering.memory_fault, recovering.memory_missing_bytes) == (RECOVERING, 0)
    assert not host.run(5, 5 * GIB).memory_fault


def test_a_512_gib_host_with_6_gib_free_has_no_memory_fault():
    """A tenth of it would be 51 GiB."""
    assert not _Host(512 * GIB).run(60, 6 * GIB).memory_fault


@pytest.mark.parametrize("is_over_limit", [False, True])
def test_an_oom_kill_is_a_fault_only_if_the_node_ran_out_of_memory(is_over_limit):
    """A container over its own limit says nothing about its node."""
    usage = _Host().run(5, 5 * GIB, kills=[MemoryKill("t", GIB, is_over_limit)])
    assert bool(usage.memory_fault) is not is_over_limit


def test_memory_pressure_stalls_are_a_fault_only_while_free_memory_is_low():
    """A container at its limit stalls too."""
    assert not _Host().run(60, 5 * GIB, stall=600).memory_fault
    assert _Host().run(60, 1500 * MIB, stall=600).memory_fault


def test_non_task_memory_excludes_the_reserve_and_ignores_brief_changes():
    """Small changes and single readings are not reported."""
    host, tasks = _Host(), [TaskUsage("t", memory_bytes=5 * GIB, cache_bytes=3 * GIB)]
    assert host.run(10, 4 * GIB, tasks=tasks).other_memory_bytes == 3 * GIB
    assert host.run(10, 4 * GIB + 20 * MIB, tasks=tasks).other_memory_bytes == 3 * GIB
    assert host.run(5, 4 * GIB).other_memory_bytes == 3 * GIB  # the task is not measured once
    assert host.run(5, 7 * GIB, tasks=tasks).other_memory_bytes == 0


def test_swapping_does_not_change_the_usage_of_other_programs():
    """The host's swap holds pages of both, and a task's usage includes its part."""
    host, tasks = _Host(), [TaskUsage("t", memory_bytes=2 * GIB)]
    assert host.run(10, 4 * GIB, tasks=tasks).other_memory_bytes == 3 * GIB
    assert host.run(10, 7 * GIB, tasks=tasks, swapped=3 * GIB).other_memory_bytes == 3 * GIB


def test_the_hosts_swap_excludes_pages_that_are_also_in_memory(monkeypatch):
    """They would count twice."""
    meminfo = "SwapCached:  100 kB\nSwapTotal:  4000 kB\nSwapFree:  1000 kB\n"
    monkeypatch.setattr(proc_files, "_read_text", lambda path: meminfo * (path == "/proc/meminfo"))
    assert proc_files.read_host_counters("", 0).swapped_bytes == 2900 * 1024


@pytest.mark.parametrize(
    ("is_v2", "stat"),
    [
        (True, "anon 600\nswapcached 100\nactive_file 400\n"),
        (False, "total_rss 600\nswap 7\ntotal_swap 4900\n"),
    ],
)
def test_a_task_needs_the_memory_that_is_in_swap(tmp_path, is_v2, stat):
    """Otherwise a service looks smaller the fuller its node is."""
    files = {"cpu": "0", "memory": "1000", "stat": stat, "memory.swap.current": "5000\n"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    paths = (tmp_path / name for name in ("cpu", "memory", "stat", "pids", "io"))
    reading = read_task_counters(CgroupFiles(0, *paths, is_v2), 0)
    assert (reading.memory_bytes, reading.cache_bytes) == (5900, 400)


@pytest.mark.parametrize(
    ("is_v2", "stat"),
    [
        (True, "anon 200\ninactive_file 300\nactive_file 350\nslab_reclaimable 50\n"),
        (False, "total_rss 200\ntotal_rss_huge 0\ntotal_shmem 100\ntotal_inactive_file 300\n"),
    ],
)
def test_task_readings_report_page_cache_separately_from_memory(tmp_path, is_v2, stat):
    """Shared memory is needed; cached files are not."""
    for name, text in (("cpu", "0"), ("memory", "1000"), ("stat", stat)):
        (tmp_path / name).write_text(text)
    paths = (tmp_path / name for name in ("cpu", "memory", "stat", "pids", "io"))
    reading = read_task_counters(CgroupFiles(0, *paths, is_v2), 0)
    assert (reading.memory_bytes, reading.cache_bytes) == (700, 400)


@pytest.mark.parametrize("path", ["/", "/docker/a"])
async def test_a_process_in_the_root_cgroup_is_not_measured_as_a_container(
    monkeypatch, tmp_path, path
):
    """Its service would be estimated at the node's size for a week."""
    monkeypatch.setattr(proc_files, "_read_text", lambda _: f"4:memory:{path}\n3:cpuacct:{path}\n")
    runtime = SimpleNamespace(inspect=AsyncMock(return_value=SimpleNamespace(pid=7)))
    monitor = HostMonitor(runtime, dict, None, _Host(), tmp_path)
    assert (await monitor._find_container_cgroup("a") is None) is (path == "/")


@pytest.mark.parametrize("cgroup", [f"/docker/{CONTAINER}", f"/a.slice/docker-{CONTAINER}.scope"])
@pytest.mark.parametrize(
    ("full", "is_over_limit"),
    [("global_oom", False), ("oom_memcg=/docker", False), ("oom_memcg={}", True)],
)
def test_kernel_log_oom_kills_distinguish_cgroup_limits_from_a_full_node(
    cgroup, full, is_over_limit
):
    """With both cgroup drivers; kills outside containers are ignored."""
    head = f"oom-kill:constraint=X,nodemask=(null),cpuset={CONTAINER},mems_allowed=0"
    sizes = "total-vm:9000kB, anon-rss:2000kB, file-rss:4kB, shmem-rss:48kB, UID:0"
    records = [
        f"6,7,1,-;{head},{full.format(cgroup)},task_memcg={cgroup},task=dd,pid=42,uid=0\n",
        f"3,8,2,-;Out of memory: Killed process 42 (dd) {sizes}\n",
        f"6,9,3,-;{head},global_oom,task_memcg=/user.slice,task=vi,pid=43,uid=0\n",
        f"3,10,4,-;Out of memory: Killed process 43 (vi) {sizes.replace('2000', '1')}\n",
    ]
    assert parse_kills(records) == [KernelKill(7, CONTAINER, is_over_limit, 2 * MIB)]


async def test_a_kernel_logged_oom_kill_overrides_the_presumed_cause_and_expires():
    """A container with a limit can be the victim of a full node."""
    clock, logged = _Host(), [[KernelKill(1, CONTAINER, False, MIB), KernelKill(2, "other", False)]]
    kills = MemoryKills(clock, lambda: logged.pop() if logged else [])
    assert await kills.list_recent({}) == []
    kill = await kills.explain_exit("t", CONTAINER, MemoryKill("t", 0, is_over_limit=True))
    assert await kills.list_recent({}) == [kill] == [MemoryKill("t", MIB)]
    assert await kills.explain_exit("u", "stopped by hand", None) is None
    clock.now_s = 61
    assert await kills.list_recent({"t": CONTAINER}) == []
