"""A process that outlives the daemon is started outside of the daemon's unit."""

from __future__ import annotations

from pathlib import Path

import pytest

from dray.node.system.systemd import wrap_in_systemd_scope

COMMAND = ("python3", "-m", "dray.node.dns.child")


@pytest.mark.parametrize(
    ("cgroup", "leaves"),
    [
        ("0::/system.slice/dray-node.service\n", True),
        ("9:memory:/system.slice\n1:name=systemd:/system.slice/dray-node.service\n", True),
        ("0::/user.slice/user-0.slice/session-3.scope\n", False),
        ("0::/\n", False),
    ],
    ids=["cgroup v2", "cgroup v1", "a terminal", "no systemd"],
)
def test_a_long_lived_process_starts_outside_the_daemons_unit(
    cgroup: str, leaves: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is in a service's control group would be killed with it, so that is left."""
    (tmp_path / "cgroup").write_text(cgroup)
    (tmp_path / "systemd-run").write_text("#!/bin/sh\n")
    (tmp_path / "systemd-run").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    found = wrap_in_systemd_scope(COMMAND, "dray-names", "names", tmp_path / "cgroup")
    assert found[-len(COMMAND) :] == COMMAND
    assert (found[0] == str(tmp_path / "systemd-run")) is leaves
    assert ("--scope" in found) is leaves
    monkeypatch.setenv("PATH", "")
    assert wrap_in_systemd_scope(COMMAND, "dray-names", "names", tmp_path / "cgroup") == COMMAND
