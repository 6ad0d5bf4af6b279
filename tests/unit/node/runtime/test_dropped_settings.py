"""Warnings of the engine become the names of Compose settings."""

from __future__ import annotations

import pytest

from dray.model import ResourceLimits
from dray.node.runtime.docker.core.answers import find_dropped_settings, parse_engine_info

NO = "Your kernel does not support "
OR = " or the cgroup is not mounted. "

# Docker 20.10.24 to 29.7.2, daemon/daemon_unix.go.
WARNINGS = (
    (f"{NO}memory limit capabilities{OR}Limitation discarded.", "mem_limit"),
    (f"{NO}swap limit capabilities{OR}Memory limited without swap.", "memswap_limit"),
    (f"{NO}memory swappiness capabilities{OR}Memory swappiness discarded.", "mem_swappiness"),
    (f"{NO}OomKillDisable. OomKillDisable discarded.", "oom_kill_disable"),
    (f"{NO}PIDs limit capabilities{OR}PIDs limit discarded.", "pids_limit"),
    (f"{NO}CPU shares{OR}Shares discarded.", "cpu_shares"),
    (f"{NO}CPU CFS scheduler. CPU period/quota discarded.", "cpu_period and cpu_quota"),
    (f"{NO}cpuset{OR}Cpuset discarded.", "cpuset"),
    (f"{NO}Block I/O weight{OR}Weight discarded.", "blkio_config.weight"),
    (f"{NO}Block I/O weight_device{OR}Weight-device discarded.", "blkio_config.weight_device"),
    (f"{NO}BPS Block I/O read limit{OR}Block I/O BPS read limit discarded.",
     "blkio_config.device_read_bps"),
    (f"{NO}BPS Block I/O write limit{OR}Block I/O BPS write limit discarded.",
     "blkio_config.device_write_bps"),
    (f"{NO}IOPS Block read limit{OR}Block I/O IOPS read limit discarded.",
     "blkio_config.device_read_iops"),
    (f"{NO}IOPS Block write limit{OR}Block I/O IOPS write limit discarded.",
     "blkio_config.device_write_iops"),
    (f"{NO}cgroup namespaces.  Cgroup namespace setting discarded.", "cgroup"),
)  # fmt: skip


@pytest.mark.parametrize(("warning", "key"), WARNINGS)
def test_an_engine_warning_maps_to_its_compose_key(warning: str, key: str) -> None:
    """Each sentence is about one key."""
    limits = ResourceLimits(memory_bytes=2**30, memory_swap_bytes=2**31, pids=9)
    assert find_dropped_settings([warning], limits) == (key,)


@pytest.mark.parametrize(
    "warning",
    [
        WARNINGS[1][0],
        f"{NO}PIDs limit capabilities{OR}PIDs limit discarded.",
        "IPv4 forwarding is disabled. Networking will not work.",
        "OOM killer is disabled for the container, but no memory limit is set, this can result in "
        "the system running out of resources.",
    ],
)
def test_a_warning_about_an_unrequested_setting_is_ignored(warning: str) -> None:
    """With a memory limit alone the engine would limit swap by itself."""
    assert find_dropped_settings([warning], ResourceLimits(memory_bytes=2**30)) == ()


def test_engine_info_lists_the_limits_that_the_kernel_does_not_support() -> None:
    """As on a Raspberry Pi whose kernel starts without the memory controller."""
    told = {
        "ServerVersion": "28.5.2",
        "OSType": "linux",
        "Architecture": "aarch64",
        "DockerRootDir": "/var/lib/docker",
        "LiveRestoreEnabled": True,
        "CgroupVersion": "2",
        "NCPU": 4,
        "MemoryLimit": False,
        "SwapLimit": False,
        "CpuCfsQuota": True,
        "CPUSet": True,
        "PidsLimit": True,
    }
    found = parse_engine_info(told)
    assert (found.unsupported_limits, found.cpus, found.cgroup_version) == (
        ("memory", "swap"),
        4,
        2,
    )
