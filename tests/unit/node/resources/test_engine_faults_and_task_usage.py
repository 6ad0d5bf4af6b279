"""Faults of the engine are reported, and cleared when they end; what tasks use is kept."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.model import FaultKind
from dray.node.resources.core.capacity import DiskReading
from dray.node.resources.monitor import HostMonitor
from dray.node.resources.proc_files import CgroupFiles, TaskReading
from dray.node.system.faults import FaultRegistry
from tests.support.builders import a_slot, task_id
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime


@pytest.fixture
def engine() -> FakeEngine:
    """Return an engine."""
    return FakeEngine(lambda: 1_700_000_000.0)


def a_watch(engine: FakeEngine, folder: Path) -> tuple[HostMonitor, FaultRegistry]:
    """Return who watches a machine, and what it has told."""
    clock = SystemClock()
    faults = FaultRegistry(clock, get_logger("faults"))
    return HostMonitor(FakeRuntime(engine), dict, faults, clock, folder), faults


def told(faults: FaultRegistry) -> dict[FaultKind, str]:
    """Return the faults that stand."""
    return {fault.kind: fault.message for fault in faults.list_faults()}


async def test_disabled_live_restore_is_a_fault_until_it_is_enabled(
    engine: FakeEngine, tmp_path: Path
) -> None:
    """Without live-restore the message says what to set and where; with it the fault is over."""
    watch, faults = a_watch(engine, tmp_path)
    engine.live_restore = False
    await watch.refresh_engine_info()
    message = told(faults)[FaultKind.LIVE_RESTORE_OFF]
    assert '"live-restore": true' in message
    assert "daemon.json" in message
    engine.live_restore = True
    await watch.refresh_engine_info()
    assert told(faults) == {}


async def test_an_unreachable_engine_is_a_fault_and_its_info_is_kept(
    engine: FakeEngine, tmp_path: Path
) -> None:
    """What was known of it stays; it is over when the engine answers."""
    watch, faults = a_watch(engine, tmp_path)
    await watch.refresh_engine_info()
    before = watch.engine_info
    assert before is not None
    engine.go_away()
    await watch.refresh_engine_info()
    assert told(faults).keys() == {FaultKind.DOCKER_AWAY}
    assert "containers keep running" in told(faults)[FaultKind.DOCKER_AWAY]
    assert watch.engine_info == before
    engine.come_back()
    await watch.refresh_engine_info()
    assert told(faults) == {}


async def test_a_full_containerd_image_disk_is_a_fault_only_if_the_engine_uses_it(
    engine: FakeEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With containerd's image store images are not below the engine's own folder."""
    full = DiskReading("/images", 100 * 2**30, 2**20)
    folders: list[str] = []

    def read(folder: str) -> DiskReading:
        folders.append(folder)
        return full if folder == "/images" else DiskReading(folder, 100 * 2**30, 50 * 2**30)

    monkeypatch.setattr("dray.node.resources.monitor.read_disk", read)
    monkeypatch.setattr("dray.node.resources.monitor.find_containerd_root", lambda: "/images")
    watch, faults = a_watch(engine, tmp_path)
    await watch.refresh_engine_info()
    await watch.measure_host()
    assert FaultKind.DISK_FULL not in told(faults)
    assert watch.engine_info is not None
    watch.engine_info = dataclasses.replace(watch.engine_info, images_in_containerd=True)
    await watch.measure_host()
    assert "free at /images" in told(faults)[FaultKind.DISK_FULL]


async def test_task_usage_has_a_cpu_rate_and_traffic_counters(
    engine: FakeEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader derives the rates of traffic from the counters."""
    readings = iter(
        TaskReading(at_s, int(at_s * 5e8), 8 << 20, 1, int(at_s * 1_000), int(at_s * 10), 0, 0)
        for at_s in (10.0, 20.0)
    )

    async def found(*_: object) -> CgroupFiles:
        return cast("CgroupFiles", SimpleNamespace(pid=1))

    monkeypatch.setattr("dray.node.resources.monitor.read_task_counters", lambda *_: next(readings))
    monkeypatch.setattr(HostMonitor, "_find_container_cgroup", found)
    clock, slot = SystemClock(), a_slot(1)
    watch = HostMonitor(
        FakeRuntime(engine),
        lambda: {task_id(1): "container"},
        FaultRegistry(clock, get_logger("faults")),
        clock,
        tmp_path,
        slots=lambda: {task_id(1): slot},
    )
    for _ in range(2):
        await watch._measure_tasks()
    (used,) = watch.task_usages()
    assert (used.cpu_millis, used.memory_bytes, used.network_rx_bytes) == (500, 8 << 20, 20_000)
