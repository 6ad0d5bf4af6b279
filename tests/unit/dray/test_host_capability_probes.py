"""Probes of capabilities, and what users are told about missing ones."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.deploy.node_gaps import describe_node_gaps
from dray.errors import DeadlineExceeded
from dray.machine.core.capabilities import REPORTED_USES, Use, find_gaps
from dray.machine.probes import Prober


@pytest.mark.parametrize(
    ("os_ids", "remedy"),
    [
        ("ubuntu debian", "apt install btrfs-progs"),
        ("ol fedora", "dnf install btrfs-progs"),
        ("opensuse-leap suse", "zypper install btrfsprogs"),
        ("rocky rhel centos fedora", "RHEL and Rocky Linux have no btrfs"),
        ("amzn fedora", "Amazon Linux 2023 has no btrfs-progs"),
        ("linux", "install btrfs-progs"),
    ],
)
def test_the_fix_for_missing_programs_matches_the_linux_distribution(os_ids, remedy):
    """Two programs of one package have one remedy."""
    (gap,) = find_gaps({"btrfs", "mkfs.btrfs"}, os_ids.split(), REPORTED_USES)
    assert gap.remedy.partition(":")[0] == remedy


def test_nodes_missing_the_same_capability_share_a_warning():
    """Nothing is said of an older node, an unknown name, or a worker without git."""
    nodes = [
        SimpleNamespace(
            record=SimpleNamespace(name=f"n{number}", is_manager=False),
            info=SimpleNamespace(missing_capabilities=missing, os_ids=("debian",)),
        )
        for number, missing in enumerate([["btrfs"], ["btrfs", "git"], [], ["later"]])
    ]
    (warning,) = describe_node_gaps([*nodes, SimpleNamespace(info=None)], REPORTED_USES)
    assert "on n0, n1 (missing: btrfs)" in warning


def test_a_probe_result_is_cached_unless_it_timed_out_or_the_program_changed(tmp_path):
    """A timeout is no evidence that something is missing."""
    outputs = [None, "http.proxy", "http.curloptResolve"]

    def run(*_argv, text):
        if (output := outputs.pop(0)) is None:
            raise DeadlineExceeded("slow")
        return output + text

    prober = Prober(tmp_path, run, f"{tmp_path}/new:{tmp_path}")
    assert prober.lacks("git")
    (tmp_path / "git").touch(0o755)
    assert [bool(prober.list_missing(Use.TENANT_SYNC)) for _ in range(3)] == [False, True, True]
    (tmp_path / "new").mkdir()
    (tmp_path / "new/git").touch(0o755)
    assert not prober.list_missing(Use.TENANT_SYNC)
