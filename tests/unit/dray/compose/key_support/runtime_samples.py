"""Sample values of the Compose keys that the container runtime applies."""

from __future__ import annotations

from typing import Any, Final

TOLD: Final[dict[str, Any]] = {
    "annotations": {"a": "b"},
    "blkio_config": {"weight": 300},
    "cap_add": ["NET_ADMIN"],
    "cap_drop": ["ALL"],
    "cgroup": "host",
    "cgroup_parent": "m",
    "command": ["x"],
    "cpu_period": 50_000,
    "cpu_quota": 50_000,
    "cpu_rt_period": 1000,
    "cpu_rt_runtime": 1000,
    "cpu_shares": 512,
    "cpus": 0.5,
    "cpuset": "0-1",
    "device_cgroup_rules": ["c 1:3 mr"],
    "devices": [{"source": "/dev/kvm", "target": "/dev/kvm"}],
    "dns": ["9.9.9.9"],
    "dns_opt": ["ndots:2"],
    "dns_search": ["example.org"],
    "domainname": "example.org",
    "entrypoint": ["x"],
    "environment": {"A": "1"},
    "extra_hosts": ["db=10.0.0.2"],
    "group_add": ["audio"],
    "healthcheck": {"test": ["CMD", "x"]},
    "hostname": "web",
    "image": "other",
    "init": True,
    "ipc": "host",
    "labels": {"a": "b"},
    "logging": {"driver": "local"},
    "mem_limit": "8388608",
    "mem_swappiness": "5",
    "memswap_limit": -1,
    "oom_kill_disable": True,
    "oom_score_adj": 5,
    "pid": "host",
    "pids_limit": 10,
    "privileged": True,
    "read_only": True,
    "runtime": "runsc",
    "security_opt": ["no-new-privileges:true"],
    "shm_size": "1048576",
    "stdin_open": True,
    "stop_grace_period": "1m",
    "stop_signal": "SIGQUIT",
    "storage_opt": {"size": "1G"},
    "sysctls": {"net.core.somaxconn": "9"},
    "tmpfs": ["/run"],
    "tty": True,
    "ulimits": {"nproc": 5},
    "umask": 0o27,
    "user": "5",
    "userns_mode": "host",
    "uts": "host",
    "working_dir": "/srv",
}
# Not said when a container is made: the runtime's `pull` reads them, held by its contract tests.
PULLED: Final = {"pull_policy", "pull_refresh_after"}


_RATED: Final = tuple(
    f"device_{way}_{unit}" for way in ("read", "write") for unit in ("bps", "iops")
)
_CHECK: Final = {"test": ["CMD", "x"]}


def _limits(**limits: object) -> dict[str, Any]:
    return {"deploy": {"resources": {"limits": limits}}}


def _mount(**mount: object) -> dict[str, Any]:
    return {"volumes": [{"target": "/a", **mount}]}


# path: (a service, and the same with another value of the key)
NESTED: Final[dict[str, tuple[dict[str, Any], dict[str, Any]]]] = {
    "blkio_config.weight": ({}, {"blkio_config": {"weight": 300}}),
    **{
        f"blkio_config.{name}[].{path}": (
            {"blkio_config": {name: [{path: "/dev/a", value: 50}]}},
            {"blkio_config": {name: [{path: "/dev/b", value: 50}]}},
        )
        for name, value_small in (("weight_device", "weight"), *((each, "rate") for each in _RATED))
        for path, value in (("path", value_small), ("Path", value_small.title()))
    },
    **{
        f"blkio_config.{name}[].{value}": (
            {"blkio_config": {name: [{path: "/dev/a", value: 50}]}},
            {"blkio_config": {name: [{path: "/dev/a", value: 60}]}},
        )
        for name, value_small in (("weight_device", "weight"), *((each, "rate") for each in _RATED))
        for path, value in (("path", value_small), ("Path", value_small.title()))
    },
    **{
        f"blkio_config.{name}": (
            {},
            {"blkio_config": {name: [{"path": "/dev/a", "rate": 5}]}},
        )
        for name in _RATED
    },
    "blkio_config.weight_device": (
        {},
        {"blkio_config": {"weight_device": [{"path": "/dev/a", "weight": 50}]}},
    ),
    "devices[].source": (
        {"devices": [{"source": "/dev/a", "target": "/dev/a"}]},
        {"devices": [{"source": "/dev/b", "target": "/dev/a"}]},
    ),
    "devices[].target": (
        {"devices": [{"source": "/dev/a", "target": "/dev/a"}]},
        {"devices": [{"source": "/dev/a", "target": "/dev/b"}]},
    ),
    "devices[].permissions": (
        {"devices": [{"source": "/dev/a", "target": "/dev/a"}]},
        {"devices": [{"source": "/dev/a", "target": "/dev/a", "permissions": "r"}]},
    ),
    "healthcheck.disable": ({"healthcheck": _CHECK}, {"healthcheck": {"disable": True}}),
    "healthcheck.test": ({"healthcheck": _CHECK}, {"healthcheck": {"test": ["CMD", "y"]}}),
    "healthcheck.retries": ({"healthcheck": _CHECK}, {"healthcheck": {**_CHECK, "retries": 7}}),
    **{
        f"healthcheck.{name}": ({"healthcheck": _CHECK}, {"healthcheck": {**_CHECK, name: "7s"}})
        for name in ("interval", "start_interval", "start_period", "timeout")
    },
    "logging.driver": ({}, {"logging": {"driver": "local"}}),
    "logging.options": (
        {"logging": {"driver": "local"}},
        {"logging": {"driver": "local", "options": {"max-file": "3"}}},
    ),
    "ulimits.*.soft": (
        {"ulimits": {"nproc": {"soft": 5, "hard": 9}}},
        {"ulimits": {"nproc": {"soft": 6, "hard": 9}}},
    ),
    "ulimits.*.hard": (
        {"ulimits": {"nproc": {"soft": 5, "hard": 9}}},
        {"ulimits": {"nproc": {"soft": 5, "hard": 8}}},
    ),
    "deploy.resources.limits": ({}, _limits(cpus=0.5)),
    "deploy.resources.limits.cpus": (_limits(cpus=1), _limits(cpus=0.5)),
    "deploy.resources.limits.memory": ({}, _limits(memory="8388608")),
    "deploy.resources.limits.pids": ({}, _limits(pids=5)),
    "volumes[].tmpfs": (_mount(type="tmpfs"), _mount(type="tmpfs", tmpfs={"size": "4096"})),
    "volumes[].tmpfs.size": (_mount(type="tmpfs"), _mount(type="tmpfs", tmpfs={"size": "4096"})),
    "volumes[].tmpfs.mode": (_mount(type="tmpfs"), _mount(type="tmpfs", tmpfs={"mode": 0o700})),
    "volumes[].image": (
        _mount(type="image", source="a"),
        _mount(type="image", source="a", image={"subpath": "b"}),
    ),
    "volumes[].image.subpath": (
        _mount(type="image", source="a", image={"subpath": "a"}),
        _mount(type="image", source="a", image={"subpath": "b"}),
    ),
}
