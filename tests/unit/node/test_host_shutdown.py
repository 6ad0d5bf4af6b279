"""A shutdown of the machine is told apart from a stop of the daemon, and waits only briefly."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from dray.errors import DeadlineExceeded
from dray.node.daemon import shutdown
from dray.node.daemon.shutdown import HostShutdownKind, parse_shutdown_job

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


@pytest.mark.parametrize(
    ("has_leader", "stop_error", "expected"),
    [
        (False, None, set()),
        (True, None, {"session.wait_for_leader", "replicas.last_snapshots.wait", "fence.stop"}),
        (
            True,
            DeadlineExceeded("hangs"),
            {"session.wait_for_leader", "replicas.last_snapshots.wait"},
        ),
    ],
    ids=["the only manager", "all have stopped", "a container still runs"],
)
async def test_what_a_reboot_does_after_its_containers_stop(has_leader, stop_error, expected):
    """Without a leader it waits for nothing. It gives up its leases only if nothing can write."""
    node = AsyncMock(log=Mock(), settings=Mock(drain_on_stop_s=0))
    node.session.connection, node.session.announce_reboot = has_leader or None, Mock()
    node.handover.select_remaining = node.replicas.last_snapshots.begin = list
    node.handover.wait.return_value = has_leader
    node.replicas.list_replicated.return_value = ["shop_data"]
    node.replicas.last_snapshots.wait.return_value = []
    node.agent.stop_all_containers.side_effect = stop_error
    await shutdown._stop_containers(node, HostShutdownKind.RESTART, node.withdraw)
    calls = [name for name, _, _ in node.mock_calls]
    assert calls.index("withdraw") < calls.index("agent.stop_all_containers")
    later = calls[calls.index("agent.stop_all_containers") :]
    assert {name for name in later if "wait" in name or "fence" in name} == expected
