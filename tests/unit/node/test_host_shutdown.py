"""A shutdown of the machine is told apart from a stop of the daemon, and waits only briefly."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from dray.errors import DeadlineExceeded
from dray.node.daemon import shutdown
from dray.node.daemon.shutdown import HostShutdownKind, parse_shutdown_job
from tests.simulation.scheduler.virtual_time_loop import run_virtual

REBOOT = """\
1217 dray-node.service     stop    running
1301 systemd-reboot.service start   waiting
1300 reboot.target         start   waiting
1296 docker.service        stop    waiting
"""


@pytest.mark.parametrize(
    ("jobs", "stop"),
    [
        (REBOOT, HostShutdownKind.RESTART),
        (REBOOT.replace("reboot", "kexec"), HostShutdownKind.RESTART),
        (REBOOT.replace("reboot", "poweroff"), HostShutdownKind.OFF),
        ("1217 dray-node.service restart running\n", None),
        ("1217 reboot.target stop waiting\n", None),
        ("", None),
    ],
    ids=["reboot", "kexec", "power off", "restart of the daemon", "called off", "no job"],
)
def test_only_systemds_shutdown_jobs_mean_a_host_shutdown(
    jobs: str, stop: HostShutdownKind | None
) -> None:
    """Only what systemd starts on its way down means that the machine goes down."""
    assert parse_shutdown_job(jobs) is stop


def run_shutdown(*, has_leader=True, stop_error=None, stop_s=1, **waits_s):
    """Reboot a node in virtual time; return when each step began, and the end.

    The waits `visitors`, `handover` and `writes` take so many seconds, unless they time out.
    """
    times_s = {}

    async def run(loop):
        def step(name, result=lambda is_done: is_done):
            async def wait(timeout_s=0.0):
                times_s[name] = loop.time()
                await asyncio.sleep(min(waits_s.get(name, 0), timeout_s))
                return result(waits_s.get(name, 0) <= timeout_s)

            return wait

        async def stop_all(order_timeout_s):
            times_s.update(stop=loop.time(), signal=loop.time() + order_timeout_s)
            await asyncio.sleep(stop_s)
            if stop_error:
                raise stop_error

        node = AsyncMock(log=Mock(), settings=Mock(shutdown_timeout_s=40.0))
        node.clock.monotonic_s = loop.time
        node.session.connection, node.session.announce_reboot = has_leader or None, Mock()
        node.handover.select_remaining = node.replicas.last_snapshots.begin = list
        node.replicas.list_replicated.return_value = ["shop_data"]
        node.handover.wait, node.fence.stop = step("handover"), step("fence")
        node.replicas.last_snapshots.wait = step("writes", lambda done: [] if done else ["data"])
        node.agent.stop_all_containers = stop_all
        await shutdown._stop_containers(node, HostShutdownKind.RESTART, step("visitors"))
        times_s["end"] = loop.time()

    run_virtual(run)
    return times_s


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ({"has_leader": False}, set()),
        ({}, {"writes", "fence"}),
        ({"stop_error": DeadlineExceeded("hangs")}, {"writes"}),
        ({"writes": 1_000}, {"writes"}),
    ],
    ids=["the only manager", "all have stopped", "a container still runs", "a replica is behind"],
)
def test_what_a_reboot_does_after_its_containers_stop(conditions, expected):
    """Without a leader it waits for nothing. It gives up its leases only if nothing can write."""
    assert run_shutdown(**conditions).keys() & {"writes", "fence"} == expected


@pytest.mark.parametrize(
    ("durations_s", "stop_s", "end_s"),
    [
        ({}, 0, 1),
        ({"visitors": 70}, 10, 11),
        ({"visitors": 70, "handover": 15}, 15, 16),
        ({"handover": 30}, 20, 30),
        ({"visitors": 1_000, "handover": 1_000, "writes": 1_000}, 20, 40),
        ({"stop_s": 120, "writes": 1_000}, 0, 125),
    ],
    ids=["quick", "DNS", "DNS and data", "slow handover", "all hang", "long grace period"],
)
def test_a_shutdown_keeps_its_budget(durations_s, stop_s, end_s):
    """The handover begins at once, and every container has its signal 10 s before the end."""
    times_s = run_shutdown(**durations_s)
    assert [times_s[key] for key in ("handover", "stop", "signal", "end")] == pytest.approx(
        [0, stop_s, 30, end_s], abs=0.01
    )
