"""Preflight checks read the state of ordinary and unusual hosts."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dray.errors import DeadlineExceeded, FailedPrecondition, Unavailable
from dray.host import checks
from dray.host.core.preflight import EncryptionNeed, report
from dray.host.layout import HostLayout
from dray.machine.tools import CommandFailed
from dray.node.network.core.table import ruleset

RANGES = ("10.192.0.0/11", "10.224.0.0/16")
Answer = Callable[[], Any]


def engine(answer: Answer) -> Callable[[str, float], Any]:
    """Return an `engine_info` whose engine answers in a way of its own."""

    async def info(_docker_host: str, answer_timeout_s: float) -> Any:
        assert answer_timeout_s > 0
        found = answer()
        return dict(await found if asyncio.iscoroutine(found) else found)

    return info


def fails(error: Exception) -> Answer:
    """Return an answer that is an error."""

    def answer() -> Any:
        raise error

    return answer


@pytest.fixture(autouse=True)
def machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Be root on a machine with all programs, where every trial works."""
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(checks, "run_tool", lambda *_argv, text="": "etcd Version: 3.5.1\n" + text)
    monkeypatch.setattr(shutil, "which", lambda program, path: f"/nowhere/{program}")
    monkeypatch.setattr(checks, "list_active_firewalls", lambda: ())
    monkeypatch.setattr(checks, "_is_clock_synchronized", lambda: True)
    monkeypatch.setattr(checks, "_free_disk_bytes", lambda _folder: 10**12)
    monkeypatch.setattr(checks, "fetch_docker_info", engine(lambda: {"LiveRestoreEnabled": True}))


def said(root: Path, **options: Any) -> str:
    """Return the report about a machine."""
    asked = {"advertise": "192.0.2.1", "is_manager": True, "ranges": RANGES, **options}
    return report(asyncio.run(checks.run_preflight_checks(HostLayout(root), **asked)))


def write(root: Path, files: dict[str, str]) -> None:
    """Write files below a folder."""
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def test_missing_system_files_cause_no_findings(tmp_path: Path) -> None:
    """Files that are not there are not complained about."""
    assert said(tmp_path) == ""


def test_unreadable_system_files_cause_no_findings(tmp_path: Path) -> None:
    """Nor are those that are something else."""
    for name in ("proc/net/tcp", "proc/net/route", "proc/net/fib_trie", "etc/os-release"):
        (tmp_path / name).mkdir(parents=True)
    assert said(tmp_path) == ""
    assert checks.detect_advertise_address(tmp_path) == ""


def test_a_busy_port_is_reported_with_its_process(tmp_path: Path) -> None:
    """The process is found by its socket."""
    line = "   0: 00000000:1CE8 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 41 1 0"
    write(
        tmp_path, {"proc/net/tcp": f"head\n{line}\n", "proc/812/cmdline": "/usr/bin/caddy\0run\0"}
    )
    (tmp_path / "proc/812/fd").mkdir()
    (tmp_path / "proc/812/fd/3").symlink_to("socket:[41]")
    (tmp_path / "proc/813").mkdir()  # it has just ended
    taken = "problem  port 7400/tcp is in use by caddy (process 812), and dray needs it"
    assert said(tmp_path) == taken
    assert said(tmp_path, is_manager=False) == ""
    write(tmp_path, {"proc/812/cmdline": "python\0/usr/bin/dray\0scheduler\0run\0"})
    assert "dray scheduler run (process 812)" in said(tmp_path)
    assert said(tmp_path, is_resumed=True) == ""


def test_an_existing_dray_vxlan_interface_is_no_port_conflict(tmp_path: Path) -> None:
    """It is no other program's; one of somebody else has no process either."""
    line = "9: 00000000:12B6 00000000:0000 07 00000000:00000000 00:00000000 00000000 0 0 5 2 0"
    write(tmp_path, {"proc/net/udp": f"head\n{line}\n"})
    assert "port 4790/udp is in use by the kernel, as for another tunnel" in said(tmp_path)
    (tmp_path / "sys/class/net" / ruleset.TUNNEL_NAME).mkdir(parents=True)
    assert said(tmp_path) == ""


def test_wireguard_ports_are_checked_only_for_encryption(tmp_path: Path) -> None:
    """Only encryption needs them, and dray's own interface may hold its port."""
    line = "9: 00000000:1CF2 00000000:0000 07 00000000:00000000 00:00000000 00000000 0 0 5 2 0"
    write(tmp_path, {"proc/net/udp": f"head\n{line}\n"})
    assert said(tmp_path) == ""
    assert "port 7410/udp is in use" in said(tmp_path, encryption=EncryptionNeed.REQUIRED)
    (tmp_path / "sys/class/net/dray-wg1").mkdir(parents=True)
    assert said(tmp_path, encryption=EncryptionNeed.REQUIRED) == ""


def test_a_host_already_in_a_cluster_is_refused_unless_setup_is_resuming(tmp_path: Path) -> None:
    """It has settings, which a second try may find."""
    write(tmp_path, {"etc/dray/node.toml": ""})
    assert "belongs to a cluster already" in said(tmp_path)
    assert said(tmp_path, is_resumed=True) == ""


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (fails(Unavailable("no Docker Engine answers")), "no Docker Engine answers"),
        (fails(DeadlineExceeded("it is busy")), "did not respond within"),
        (fails(FailedPrecondition("too old", hint="upgrade it")), "too old (upgrade it)"),
        (fails(KeyError("ApiVersion")), "docker.sock is not a Docker Engine"),
        (lambda: ["?"], "docker.sock is not a Docker Engine"),
        (lambda: asyncio.Event().wait(), "did not respond within"),
        (lambda: {"FirewallBackend": {"Driver": "nftables"}}, "warning  the Docker Engine will"),
    ],
    ids=["away", "busy", "old", "strange", "list", "hangs", "nftables"],
)
def test_each_engine_failure_gives_a_one_line_finding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: Answer, text: str
) -> None:
    """However the engine behaves, there is a sentence."""
    monkeypatch.setattr(checks, "ENGINE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(checks, "fetch_docker_info", engine(answer))
    monkeypatch.setattr(checks, "is_ip_forwarding_persistent", lambda: False)
    found = said(tmp_path)
    assert text in found
    assert len(found.splitlines()) == 1


def test_no_warning_if_live_restore_is_about_to_be_enabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next step lets containers outlive their engine."""
    monkeypatch.setattr(checks, "fetch_docker_info", engine(lambda: {"LiveRestoreEnabled": False}))
    assert said(tmp_path) == ""


def test_a_non_root_user_gets_a_needs_root_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing is tried that would fail for that reason alone."""
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(checks, "fetch_docker_info", engine(fails(AssertionError("asked"))))
    assert said(tmp_path).startswith("problem  this needs root")


def test_missing_kernel_features_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What it refuses is said in its own words."""

    def run(*argv: str, text: str = "") -> str:
        if "vxlan" in argv:
            raise CommandFailed(f"{' '.join(argv)}: Error: Unknown device type.")
        if "br_netfilter" in argv:
            raise CommandFailed("modprobe: not found")
        return text

    monkeypatch.setattr(checks, "run_tool", run)
    lacks = "lacks VXLAN (Error: Unknown device type.), the module br_netfilter"
    assert said(tmp_path).endswith(lacks)
    (tmp_path / "lib/modules/1.0").mkdir(parents=True)
    assert said(tmp_path).endswith(
        "its modules are no longer on the disk, as after an upgrade of the kernel: reboot"
    )


def test_busybox_ip_counts_as_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its `ip` cannot do what the node asks for, its `modprobe` can."""
    write(tmp_path, {"bin/busybox": "", "etc/os-release": "NAME='Alpine'\nID=alpine\n"})
    (tmp_path / "lib/modules" / os.uname().release).mkdir(parents=True)
    for name in ("ip", "modprobe"):
        (tmp_path / name).symlink_to(tmp_path / "bin/busybox")
    monkeypatch.setattr(shutil, "which", lambda program, path: str(tmp_path / program))
    assert said(tmp_path).splitlines() == [
        "problem  the program ip is missing",
        "install what is missing:",
        "  apk add iproute2",
    ]


def test_the_package_check_finds_nothing_missing_in_the_test_environment() -> None:
    """This installation has what the daemons need."""
    assert not list(checks._find_missing_python_packages(is_manager=True))


def test_an_selinux_engine_is_fatal_when_enforcing_and_otherwise_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An engine that labels containers is refused only while SELinux is enforcing."""
    info = {"SecurityOptions": ["name=selinux"]}
    monkeypatch.setattr(checks, "fetch_docker_info", engine(lambda: info))
    for mode, severity in (("0", "warning"), ("1", "problem")):
        write(tmp_path, {"sys/fs/selinux/enforce": mode})
        assert said(tmp_path).startswith(f"{severity}  the Docker Engine confines containers")


def test_missing_python_packages_respect_version_and_extra_markers(monkeypatch):
    """A requirement's marker is evaluated whole, not only its extra."""
    required = [
        "absent-backport>=1; (python_version < '3') and extra == 'node'",
        "absent-library>=2; (python_version >= '3') and extra == 'node'",
        "absent-solver; extra == 'scheduler'",
        "psutil>=7; extra == 'node'",
    ]
    monkeypatch.setattr(checks.importlib.metadata, "requires", lambda name: required)

    assert list(checks._find_missing_python_packages(is_manager=False)) == ["absent-library>=2"]
    assert "absent-solver" in checks._find_missing_python_packages(is_manager=True)


def test_only_a_new_cluster_warns_about_time_sync(tmp_path: Path, monkeypatch) -> None:
    """A joining host's clock is compared with the cluster's."""
    monkeypatch.setattr(checks, "_is_clock_synchronized", lambda: False)
    assert "not synchronised" in said(tmp_path)
    assert "not synchronised" not in said(tmp_path, encryption=EncryptionNeed.UNKNOWN)
