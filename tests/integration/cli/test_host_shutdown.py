"""dray detects a host shutdown with systemctl, and asks systemd for more time."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from dray.node.daemon.shutdown import HostShutdownKind, detect_host_shutdown, extend_stop_timeout


@pytest.fixture
def systemctl(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Put a `systemctl` on the path that does what the parameter says."""
    program = tmp_path / "systemctl"
    program.write_text(f"#!/bin/sh\n{request.param}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")


@pytest.mark.usefixtures("systemctl")
@pytest.mark.parametrize(
    ("systemctl", "stop"),
    [("echo 12 reboot.target start waiting", HostShutdownKind.RESTART), ("exit 1", None)],
    ids=["reboot", "no systemd runs"],
    indirect=["systemctl"],
)
async def test_systemctl_output_reveals_a_host_shutdown(stop: HostShutdownKind | None) -> None:
    """What `systemctl` prints counts; one that fails means that nothing is known."""
    assert await detect_host_shutdown() is stop


async def test_no_shutdown_is_detected_without_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing is known, and nothing fails."""
    monkeypatch.setenv("PATH", str(tmp_path))
    assert await detect_host_shutdown() is None


async def test_a_timeout_extension_is_sent_to_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The unit's socket gets the message that puts the end of its patience off."""
    path = tmp_path / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(path))
        systemd.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", str(path))
        async with extend_stop_timeout(), asyncio.timeout(5.0):
            said = await asyncio.get_running_loop().sock_recv(systemd, 100)
    assert said == b"EXTEND_TIMEOUT_USEC=60000000"
