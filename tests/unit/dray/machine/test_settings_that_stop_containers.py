"""Settings that will stop containers at the next restart or boot."""

from __future__ import annotations

from pathlib import Path

import pytest

from dray.machine.restart_settings import find_restart_risks, is_ip_forwarding_persistent

NFTABLES = {"LiveRestoreEnabled": True, "FirewallBackend": {"Driver": "nftables"}}


@pytest.mark.parametrize(
    ("info", "keeps", "said"),
    [
        ({"LiveRestoreEnabled": True}, False, []),
        ({"LiveRestoreEnabled": False}, True, ["containers stop whenever the Docker Engine"]),
        (NFTABLES, True, []),
        (NFTABLES, False, ["the Docker Engine will not start after the next boot"]),
        ({"FirewallBackend": {"Driver": "iptables"}}, False, []),
        ({"FirewallBackend": None}, False, []),
    ],
)
def test_live_restore_off_and_nftables_without_forwarding_are_restart_risks(
    info: dict[str, object], keeps: bool, said: list[str]
) -> None:
    """Only what is known to: engines of before 29 say nothing of a firewall."""
    found = list(find_restart_risks(info, keeps_forwarding=keeps))
    assert len(found) == len(said)
    for (problem, repair), start in zip(found, said, strict=True):
        assert problem.startswith(start)
        assert repair


def test_the_live_restore_hint_creates_daemon_json_or_first_leaves_swarm() -> None:
    """By one command on a new machine; Swarm mode has to end first."""
    off: dict[str, object] = {"LiveRestoreEnabled": False}
    ((_, new),) = find_restart_risks(off, keeps_forwarding=True, has_settings=False)
    assert new.startswith("""echo '{"live-restore": true}' >/etc/docker/daemon.json && """)
    swarm = {**off, "Swarm": {"LocalNodeState": "active"}}
    ((problem, repair),) = find_restart_risks(swarm, keeps_forwarding=True)
    assert "Swarm mode excludes it" in problem
    assert repair.startswith("docker swarm leave; add ")


@pytest.mark.parametrize(
    ("text", "is_kept"),
    [
        ("net.ipv4.ip_forward=1\n", True),
        ("# a comment\n-net/ipv4/ip_forward = 1\n", True),
        ("#net.ipv4.ip_forward=1\n", False),
        ("net.ipv4.ip_forward=0\n", False),
    ],
)
def test_persistent_ip_forwarding_is_detected_from_sysctl_files(
    tmp_path: Path, text: str, is_kept: bool
) -> None:
    """In both ways of writing a name, and not what is commented out."""
    (tmp_path / "10-office.conf").write_text(text)
    assert is_ip_forwarding_persistent([str(tmp_path)], Path("/nowhere")) is is_kept
