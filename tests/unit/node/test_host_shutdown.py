"""A shutdown of the machine is told apart from a stop of the daemon."""

from __future__ import annotations

import pytest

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
