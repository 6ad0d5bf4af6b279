"""Checks that the singleton guard stops containers in time, without a daemon."""

from __future__ import annotations

import time
from pathlib import Path

from dray.model import SlotKey
from dray.names import TaskId
from dray.node.guard.guard import Guard, GuardedTask
from dray.node.guard.process import STOP_GRACE_S
from tests.lab import BUSYBOX, Host
from tests.lab.wait import wait_for

OBEYS = "trap 'exit 5' TERM; while :; do sleep 0.05; done"
DEAF = "trap '' TERM; while :; do sleep 0.05; done"


def check_lease_expiry(host: Host, tmp_path: Path) -> None:
    """Let two leases expire: one container obeys its stop signal, and one is killed."""
    containers = [
        host.docker.containers.run(BUSYBOX.reference, ["sh", "-c", script], detach=True)
        for script in (OBEYS, DEAF, OBEYS)
    ]
    guard = Guard(tmp_path / "guard")
    try:
        now_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        soon_s = now_s + STOP_GRACE_S + 0.5
        until = zip(containers, (soon_s, soon_s, now_s + 600.0), strict=True)
        tasks = tuple(
            GuardedTask(TaskId(str(item.id)), SlotKey("shop", "web", 1), until_s, str(item.id), 15)
            for item, until_s in until
        )
        guard.write(tasks)
        assert Guard(tmp_path / "guard").read() == tasks
        assert [item.wait()["StatusCode"] for item in containers[:2]] == [5, 137]
        assert time.clock_gettime(time.CLOCK_BOOTTIME) >= soon_s
        containers[2].reload()
        assert containers[2].status == "running"
    finally:
        guard.write(())
        for item in containers:
            item.remove(force=True)
        wait_for(lambda: not guard.is_running(), "the guard has ended", deadline_s=5.0)
