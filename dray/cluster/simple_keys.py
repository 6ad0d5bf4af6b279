"""Lists the Compose keys that set one field of the model, which Docker takes unchanged."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias

ValueKind: TypeAlias = Literal[
    "text", "signal", "flag", "optional flag", "integer", "mask", "microseconds", "size",
    "list", "names", "text or list", "pairs", "options",
]  # fmt: skip


class SimpleKey(NamedTuple):
    """A service key that sets one field of `ContainerSpec`, which Docker takes unchanged.

    Attributes:
        kind: How a Compose file writes the value.
        field: Its path in `ContainerSpec`.
        docker: Its path in the body of Docker's create request.
        bounds: The least and the greatest integer; None: any.
        sends_false: Whether Docker gets a false flag, or nothing.
    """

    kind: ValueKind
    field: str
    docker: str
    bounds: tuple[int, int] | None = None
    sends_false: bool = True


# Drives validation, conversion, diffs, `dray config --deployed` and the node's create request.
SIMPLE_KEYS: Final = {
    "annotations": SimpleKey("pairs", "annotations", "HostConfig.Annotations"),
    "cap_add": SimpleKey("names", "security.cap_add", "HostConfig.CapAdd"),
    "cap_drop": SimpleKey("names", "security.cap_drop", "HostConfig.CapDrop"),
    "cgroup": SimpleKey("text", "security.cgroup_mode", "HostConfig.CgroupnsMode"),
    "cgroup_parent": SimpleKey("text", "security.cgroup_parent", "HostConfig.CgroupParent"),
    "cpu_period": SimpleKey("microseconds", "limits.cpu_period_us", "HostConfig.CpuPeriod"),
    "cpu_quota": SimpleKey("microseconds", "limits.cpu_quota_us", "HostConfig.CpuQuota"),
    "cpu_rt_period": SimpleKey(
        "microseconds", "limits.cpu_rt_period_us", "HostConfig.CpuRealtimePeriod"
    ),
    "cpu_rt_runtime": SimpleKey(
        "microseconds", "limits.cpu_rt_runtime_us", "HostConfig.CpuRealtimeRuntime"
    ),
    "cpu_shares": SimpleKey("integer", "limits.cpu_shares", "HostConfig.CpuShares"),
    "cpuset": SimpleKey("text", "limits.cpuset", "HostConfig.CpusetCpus"),
    "device_cgroup_rules": SimpleKey(
        "list", "security.device_cgroup_rules", "HostConfig.DeviceCgroupRules"
    ),
    "dns": SimpleKey("text or list", "dns", "HostConfig.Dns"),
    "dns_opt": SimpleKey("list", "dns_opt", "HostConfig.DnsOptions"),
    "dns_search": SimpleKey("text or list", "dns_search", "HostConfig.DnsSearch"),
    "domainname": SimpleKey("text", "domainname", "Domainname"),
    "group_add": SimpleKey("list", "group_add", "HostConfig.GroupAdd"),
    "init": SimpleKey("optional flag", "init", "HostConfig.Init"),
    "ipc": SimpleKey("text", "security.ipc_mode", "HostConfig.IpcMode"),
    "isolation": SimpleKey("text", "isolation", "HostConfig.Isolation"),
    "mem_swappiness": SimpleKey(
        "integer", "limits.memory_swappiness", "HostConfig.MemorySwappiness", bounds=(0, 100)
    ),
    "memswap_limit": SimpleKey("size", "limits.memory_swap_bytes", "HostConfig.MemorySwap"),
    "oom_kill_disable": SimpleKey(
        "flag", "limits.oom_kill_disable", "HostConfig.OomKillDisable", sends_false=False
    ),
    "oom_score_adj": SimpleKey(
        "integer", "limits.oom_score_adj", "HostConfig.OomScoreAdj", bounds=(-1000, 1000)
    ),
    "pid": SimpleKey("text", "security.pid_mode", "HostConfig.PidMode"),
    "privileged": SimpleKey("flag", "security.privileged", "HostConfig.Privileged"),
    "read_only": SimpleKey("flag", "security.read_only", "HostConfig.ReadonlyRootfs"),
    "runtime": SimpleKey("text", "runtime", "HostConfig.Runtime"),
    "shm_size": SimpleKey("size", "limits.shm_size_bytes", "HostConfig.ShmSize"),
    "stdin_open": SimpleKey("flag", "stdin_open", "OpenStdin"),
    "stop_signal": SimpleKey("signal", "stop_signal", "StopSignal"),
    "storage_opt": SimpleKey("options", "limits.storage_opt", "HostConfig.StorageOpt"),
    "sysctls": SimpleKey("pairs", "security.sysctls", "HostConfig.Sysctls"),
    "tty": SimpleKey("flag", "tty", "Tty"),
    "umask": SimpleKey("mask", "umask", "HostConfig.Umask"),
    "user": SimpleKey("text", "user", "User"),
    "userns_mode": SimpleKey("text", "security.userns_mode", "HostConfig.UsernsMode"),
    "uts": SimpleKey("text", "security.uts_mode", "HostConfig.UTSMode"),
    "working_dir": SimpleKey("text", "working_dir", "WorkingDir"),
}
