"""The singleton guard stops containers in time, without a daemon."""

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


def test_a_container_stops_when_its_lease_expires(host: Host, tmp_path: Path) -> None:
    """With its stop signal first, then at once. Another one goes on; no daemon is there."""
    containers = [
        host.docker.containers.run(BUSYBOX.reference, ["sh", "-c", each], detach=True)
        for each in (OBEYS, DEAF, OBEYS)
    ]
    guard = Guard(tmp_path / "guard")
    try:
        now_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        soon_s = now_s + STOP_GRACE_S + 0.5
        until = zip(containers, (soon_s, soon_s, now_s + 600.0), strict=True)
        told = tuple(
            GuardedTask(TaskId(str(each.id)), SlotKey("shop", "web", 1), until_s, str(each.id), 15)
            for each, until_s in until
        )
        guard.write(told)
        assert Guard(tmp_path / "guard").read() == told
        assert [each.wait()["StatusCode"] for each in containers[:2]] == [5, 137]
        assert time.clock_gettime(time.CLOCK_BOOTTIME) >= soon_s
        containers[2].reload()
        assert containers[2].status == "running"
    finally:
        guard.write(())
        for each in containers:
            each.remove(force=True)
        wait_for(lambda: not guard.is_running(), "the guard has ended", deadline_s=5.0)
