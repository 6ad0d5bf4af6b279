"""Monitors the host, its tasks' resource usage and the Docker Engine, and reports faults."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DeadlineExceeded, Unavailable
from dray.machine.restart_settings import describe_applying_settings
from dray.model import FaultKind, NodeCapacity, NodeUsage, SlotKey, TaskUsage
from dray.names import TaskId
from dray.node.core.listeners import Listeners
from dray.node.network.linux.container_sockets import read_listeners
from dray.node.resources.core.capacity import (
    HostReading,
    compute_capacity,
    compute_node_usage,
    compute_system_reserve,
    find_disk_faults,
)
from dray.node.resources.core.memory_pressure import PressureTracker
from dray.node.resources.core.port_schedule import PortPollSchedule
from dray.node.resources.gpus import GpuReading, GpuSource
from dray.node.resources.memory_kills import MemoryKills
from dray.node.resources.proc_files import (
    CgroupFiles,
    TaskReading,
    find_cgroup,
    find_containerd_root,
    read_boot_id,
    read_disk,
    read_host_counters,
    read_task_counters,
)
from dray.node.runtime.interface import EngineInfo, Runtime
from dray.node.system.faults import FaultRegistry

PORTS_PER_TASK_MAX: Final = 64  # listening ports reported of one task
_PACKET_HEADER_BYTES: Final = 78  # of a packet without data: Ethernet, IPv4, TCP with usual options
MEASURE_INTERVAL_S: Final = 5.0
ENGINE_PING_INTERVAL_S: Final = 5.0
PING_TIMEOUT_S: Final = 5.0  # a ping takes no lock of the engine: only a hung one is so slow
FIRST_INFO_TIMEOUT_S: Final = 5.0  # the fence, leases and replication start only afterwards
ENGINE_INFO_INTERVAL_S: Final = 30.0  # the engine starts other programs to describe itself
GPU_SCAN_INTERVAL_S: Final = 300.0  # a GPU that has failed disappears from the list
LAG_CHECK_INTERVAL_S: Final = 1.0
LAG_THRESHOLD_S: Final = 1.0  # how late the event loop may run before it is a fault
LAG_FAULT_TTL_S: Final = 60.0
INSPECT_CACHE_TTL_S: Final = 30.0  # the process id of a running container does not change
_MEMORY_ROUNDING_BYTES: Final = 256 * 1024

POLL_INTERVAL_S: Final = 1.0


class HostMonitor:
    """Periodically measures the host, its tasks and its Docker Engine."""

    def __init__(
        self,
        runtime: Runtime,
        containers: Callable[[], Mapping[TaskId, str]],
        faults: FaultRegistry,
        clock: Clock,
        data_dir: Path,
        reserve: tuple[int | None, int | None] = (None, None),
        tasks_max: int = 508,
        gpus: GpuSource | None = None,
        log: Logger | None = None,
        slots: Callable[[], Mapping[TaskId, SlotKey]] = dict,
        memory_kills: MemoryKills | None = None,
        find_returnable: Callable[[str], int] = lambda _: 0,
    ) -> None:
        """Make a monitor; nothing is measured yet.

        Args:
            containers: Returns the containers of running tasks.
            data_dir: The node's data directory, whose disk is watched too.
            reserve: Reserved for the system: thousandths of a CPU and bytes of memory; None: a
                share of the host.
            tasks_max: Tasks that the node has addresses for.
            gpus: Finds GPUs; None: they are not looked for.
            slots: Returns the slots of tasks.
            find_returnable: Returns the bytes that the storage pool has merely reserved on a
                directory's disk. Blocks.
        """
        self._runtime = runtime
        self._get_container_ids = containers
        self._faults = faults
        self._clock = clock
        self._data_directory = data_dir
        self._reserve = reserve
        self.tasks_max = tasks_max
        self.engine_info: EngineInfo | None = None
        self.boot_id = ""
        self._gpu_source = gpus
        self._gpus = GpuReading()
        self._log = log
        self._get_task_slots = slots
        self._find_returnable = find_returnable
        self._host_reading: HostReading | None = None
        self._usage = NodeUsage()
        self._host_usage = NodeUsage()  # without what follows from the tasks' usage
        self._pressure = PressureTracker()
        self._memory_kills = memory_kills or MemoryKills(clock)
        self._cgroup_by_container: dict[str, CgroupFiles] = {}
        self._last_reading_by_task: dict[TaskId, tuple[str, TaskReading]] = {}
        self._port_schedule = PortPollSchedule()
        self._ports_by_container: dict[str, Listeners] = {}
        self._replied_container_ids: set[str] = set()  # containers
        self._task_usages: tuple[TaskUsage, ...] = ()

    # ---- results ---------------------------------------------------------------------------------

    def capacity(self) -> NodeCapacity:
        """Return the capacity for tasks. Call `measure_host` before."""
        assert self._host_reading is not None, "nothing was measured yet"
        reserve = compute_system_reserve(self._host_reading, *self._reserve)
        return compute_capacity(self._host_reading, reserve, self.tasks_max, self._gpus.gpus)

    def node_usage(self) -> NodeUsage:
        """Return the resource usage of the whole host."""
        return self._usage

    def task_usages(self) -> tuple[TaskUsage, ...]:
        """Return the use of each task, sorted by task id."""
        return self._task_usages

    @property
    def host_reading(self) -> HostReading | None:
        """The host's last counters; None: nothing was measured yet."""
        return self._host_reading

    def get_cgroup(self, container_id: str) -> CgroupFiles | None:
        """Return a container's cgroup; None: it has not been measured yet, or has ended."""
        return self._cgroup_by_container.get(container_id)

    # ---- measuring -------------------------------------------------------------------------------

    async def measure_host(self) -> None:
        """Measure the host once."""
        self.boot_id = self.boot_id or await asyncio.to_thread(read_boot_id)
        data = self.engine_info.data_root if self.engine_info is not None else ""
        reading = await asyncio.to_thread(read_host_counters, data, self._clock.monotonic_s())
        returnable_bytes = await asyncio.to_thread(self._find_returnable, reading.engine_disk.path)
        self._host_usage = compute_node_usage(self._host_reading, reading, returnable_bytes)
        if not self._usage.memory_total_bytes:  # the tasks have not been measured yet
            self._usage = self._host_usage
        self._host_reading = reading
        directories = [str(self._data_directory)]
        if self.engine_info is not None and self.engine_info.images_in_containerd:
            directories.insert(0, await asyncio.to_thread(find_containerd_root))
        others = await asyncio.to_thread(
            lambda: [read_disk(directory) for directory in directories]
        )
        self._faults.set_fault_messages("disks", find_disk_faults((reading.engine_disk, *others)))

    async def run(self) -> None:
        """Measure until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_engine(), name="engine")
            group.create_task(self._watch_loop_lag(), name="lateness")
            group.create_task(self._watch_gpus(), name="gpus")
            while True:
                await self.measure_host()
                await self._measure_tasks()
                await self._clock.sleep(MEASURE_INTERVAL_S)

    async def _measure_tasks(self) -> None:
        containers = dict(self._get_container_ids())
        for container_id in self._cgroup_by_container.keys() - set(containers.values()):
            del self._cgroup_by_container[container_id]
        for container_id in containers.values():
            if container_id not in self._cgroup_by_container:
                group = await self._find_container_cgroup(container_id)
                if group is not None:
                    self._cgroup_by_container[container_id] = group
        known = {
            task_id: (container_id, self._cgroup_by_container[container_id])
            for task_id, container_id in containers.items()
            if container_id in self._cgroup_by_container
        }
        at_s = self._clock.monotonic_s()
        measured = await asyncio.to_thread(
            lambda: {task: _read_same_run(group, at_s) for task, (_, group) in known.items()}
        )
        await self._measure_ports(at_s)
        self._replied_container_ids &= self._cgroup_by_container.keys()
        usages, readings = [], {}
        for task_id in sorted(measured):
            reading, container_id = measured[task_id], known[task_id][0]
            if reading is None:
                del self._cgroup_by_container[container_id]
                continue
            before = self._last_reading_by_task.get(task_id)
            readings[task_id] = (container_id, reading)
            is_same = before is not None and before[0] == container_id
            last = before[1] if is_same and before else None
            if last is not None and _has_replied(last, reading):
                self._replied_container_ids.add(container_id)
            listeners = self._ports_by_container.get(container_id, Listeners())
            usage = replace(
                _compute_task_usage(task_id, last, reading),
                listening_ports=_limit_ports(listeners.public | listeners.ipv6_only),
                loopback_ports=_limit_ports(listeners.loopback),
                has_listening_ports=container_id in self._ports_by_container,
                has_replied=container_id in self._replied_container_ids,
            )
            usages.append(usage)
        self._last_reading_by_task = readings
        self._task_usages = tuple(usages)
        await self._measure_pressure(containers)

    async def _measure_pressure(self, containers: Mapping[TaskId, str]) -> None:
        kills = await self._memory_kills.list_recent(containers)
        present = self._get_task_slots()  # a task that has left takes its need with it
        kills = [kill for kill in kills if kill.task_id in present]
        if (host := self._host_reading) is not None:
            reserve, tasks = compute_system_reserve(host, *self._reserve), self._task_usages
            self._usage = self._pressure.update(self._host_usage, host, reserve, tasks, kills)

    async def _measure_ports(self, now_s: float) -> None:
        """Read the listening ports of the containers that are due."""
        due = self._port_schedule.pop_due_containers(self._cgroup_by_container, now_s)
        self._ports_by_container = {
            name: ports
            for name, ports in self._ports_by_container.items()
            if name in self._cgroup_by_container
        }
        if due:
            pids = {name: self._cgroup_by_container[name].pid for name in due}
            self._ports_by_container |= await asyncio.to_thread(_read_listening_ports, pids)

    async def _find_container_cgroup(self, container_id: str) -> CgroupFiles | None:
        try:
            async with asyncio.timeout(PING_TIMEOUT_S):  # the others are not measured meanwhile
                container = await self._runtime.inspect(
                    container_id, seen_within_s=INSPECT_CACHE_TTL_S
                )
        except Unavailable, DeadlineExceeded, TimeoutError:  # the next sample tries again
            return None
        if container is None or not container.pid:
            return None
        group = await asyncio.to_thread(find_cgroup, container.pid)
        # With cgroup v1 an exiting process is in the root, which counts the whole host.
        return None if group is None or group.path == "/" else group

    # ---- engine, GPUs and event loop -------------------------------------------------------------

    async def take_first_readings(self) -> None:
        """Measure what the node's first Hello reports."""
        try:
            async with asyncio.timeout(FIRST_INFO_TIMEOUT_S):
                await self.refresh_engine_info()
        except TimeoutError:
            self._report_engine_down(f"no response within {FIRST_INFO_TIMEOUT_S:g} s")
        await self.scan_gpus_quickly()
        await self.measure_host()

    async def refresh_engine_info(self) -> None:
        """Read the engine's description once, and report a fault if it is unreachable."""
        before = self.engine_info
        try:
            self.engine_info = await self._runtime.info()
        except (Unavailable, DeadlineExceeded) as error:
            self._report_engine_down(error.message)
            return
        missing = ", ".join(self.engine_info.unsupported_limits)
        if missing and self._log is not None and (before is None or before != self.engine_info):
            self._log.warning("the kernel cannot limit all resources", missing=missing)
        faults = {}
        if not self.engine_info.live_restore:
            faults[FaultKind.LIVE_RESTORE_OFF] = (
                "a restart of the Docker Engine would stop all containers: set "
                '"live-restore": true in /etc/docker/daemon.json, then run '
                f"`{describe_applying_settings(self.engine_info.version)}`"
            )
        self._faults.set_fault_messages("engine", faults)

    async def scan_gpus_quickly(self) -> None:
        """Read the GPUs quickly, without running `nvidia-smi`."""
        if self._gpu_source is not None:
            self._gpus = await self._gpu_source.read_without_smi()

    async def _watch_gpus(self) -> None:
        source = self._gpu_source
        problem = ""
        while source is not None:
            self._gpus = await source.read()
            if self._gpus.problem != problem and self._log is not None:
                problem = self._gpus.problem
                if problem:
                    self._log.warning("GPU discovery failed", error=problem)
                else:
                    self._log.info("GPU discovery recovered")
            await self._clock.sleep(GPU_SCAN_INTERVAL_S)

    async def _watch_engine(self) -> None:
        described_at_s = -math.inf
        while True:
            now_s = self._clock.monotonic_s()
            if await self._ping_engine() and now_s - described_at_s >= ENGINE_INFO_INTERVAL_S:
                await self.refresh_engine_info()
                described_at_s = now_s
            is_down = any(
                fault.kind is FaultKind.DOCKER_AWAY for fault in self._faults.list_faults()
            )
            if is_down:
                described_at_s = -math.inf
            await self._clock.sleep(1.0 if is_down else ENGINE_PING_INTERVAL_S)

    async def _ping_engine(self) -> bool:
        """Return whether the engine responds; report a fault if it does not."""
        try:
            async with asyncio.timeout(PING_TIMEOUT_S):
                await self._runtime.ping()
        except TimeoutError:
            self._report_engine_down(f"no response within {PING_TIMEOUT_S:g} s")
        except (Unavailable, DeadlineExceeded) as error:
            self._report_engine_down(error.message)
        else:
            return True
        return False

    def _report_engine_down(self, cause: str) -> None:
        text = f"the Docker Engine does not respond ({cause}); containers keep running"
        self._faults.set_fault_messages("engine", {FaultKind.DOCKER_AWAY: text})

    async def _watch_loop_lag(self) -> None:
        clear_at_s = 0.0
        while True:
            before_s = self._clock.monotonic_s()
            self._faults.late_at_s = before_s + LAG_CHECK_INTERVAL_S + LAG_THRESHOLD_S
            await self._clock.sleep(LAG_CHECK_INTERVAL_S)
            now_s = self._clock.monotonic_s()
            late_s = now_s - before_s - LAG_CHECK_INTERVAL_S
            if late_s > LAG_THRESHOLD_S:
                clear_at_s = now_s + LAG_FAULT_TTL_S
                text = f"the daemon's event loop was {late_s:.1f} s late: the node is overloaded"
                self._faults.set_fault_messages("lateness", {FaultKind.DAEMON_LATE: text})
            elif now_s >= clear_at_s:
                self._faults.set_fault_messages("lateness", {})


def _read_listening_ports(pids: Mapping[str, int]) -> dict[str, Listeners]:
    """Return the listening ports of containers, without those that have just ended."""
    ports = {}
    for container_id, pid in pids.items():
        with contextlib.suppress(Unavailable):  # the container has exited
            ports[container_id] = read_listeners(pid)
    return ports


def _limit_ports(ports: frozenset[int]) -> tuple[int, ...]:
    return tuple(sorted(ports)[:PORTS_PER_TASK_MAX])


def _has_replied(before: TaskReading, now: TaskReading) -> bool:
    """Return whether a container accepted a connection and sent more than packet headers.

    The kernel accepts and acknowledges for a program that hangs, but sends no data for it.
    """
    headers_bytes = _PACKET_HEADER_BYTES * (now.network_tx_packets - before.network_tx_packets)
    has_sent_data = now.network_tx_bytes - before.network_tx_bytes > headers_bytes
    return now.connections > before.connections and has_sent_data


def _read_same_run(group: CgroupFiles, at_s: float) -> TaskReading | None:
    """Read a container's counters; None: it has ended. Its next run has the same cgroup."""
    return read_task_counters(group, at_s) if os.path.exists(f"/proc/{group.pid}") else None


def _compute_task_usage(task_id: TaskId, before: TaskReading | None, now: TaskReading) -> TaskUsage:
    """Return the use of a task, rounded so that noise causes no reports."""
    cpu_millis = connections_millis = 0
    if before is not None and now.at_s > before.at_s:
        elapsed_s = now.at_s - before.at_s
        cpu_millis = round(max(0, now.cpu_ns - before.cpu_ns) / elapsed_s / 1e6)
        accepted = max(0, now.connections - before.connections)
        connections_millis = round(1000 * accepted / elapsed_s)
    return TaskUsage(
        task_id,
        cpu_millis=cpu_millis,
        memory_bytes=round(now.memory_bytes / _MEMORY_ROUNDING_BYTES) * _MEMORY_ROUNDING_BYTES,
        network_rx_bytes=now.network_rx_bytes,
        network_tx_bytes=now.network_tx_bytes,
        block_read_bytes=now.block_read_bytes,
        block_write_bytes=now.block_write_bytes,
        pids=now.pids,
        connections_millis=connections_millis,
        cache_bytes=now.cache_bytes // _MEMORY_ROUNDING_BYTES * _MEMORY_ROUNDING_BYTES,
    )


async def report_engine_changes(
    engine: Callable[[], EngineInfo | None], reconnect: Callable[[], Awaitable[None]], clock: Clock
) -> None:
    """Open a new stream after each change, until cancelled: only its Hello describes the engine.

    Args:
        engine: Returns the engine as last seen; None: it has not responded yet.
    """
    reported = _reported_fields(engine())
    while True:
        await sleep_in_step(clock, POLL_INTERVAL_S)
        if (now := _reported_fields(engine())) != reported:
            reported = now
            await reconnect()


def _reported_fields(engine: EngineInfo | None) -> object:
    """Return the engine fields that a Hello reports."""
    if engine is None:
        return None
    return (engine.version, engine.os, engine.architecture, engine.labels)
