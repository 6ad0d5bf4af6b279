"""What the lab tells its helper program (inside.py): the JSON documents, as types."""

from typing import TypedDict


class CgroupMount(TypedDict):
    """One cgroup hierarchy as a host shall see it."""

    point: str
    fstype: str
    options: str


class ReleaseSpec(TypedDict):
    """What a host of another Debian release has instead of the machine's file system.

    Attributes:
        root: The release's file system, which is never written to.
        environment: Where the machine's virtual environment is; the host has its own there.
    """

    root: str
    environment: str


class HostSpec(TypedDict):
    """Everything the first process of a host needs to build the host around itself."""

    name: str
    directory: str
    release: ReleaseSpec | None
    shared: list[str]  # directories of the machine that the host sees as they are
    cgroup_roots: list[str]
    cgroup_leaves: list[str]
    cgroup_mounts: list[CgroupMount]
    cgroup_links: dict[str, str]
    ip_forward: bool
    boot_id: str
    commands: list[list[str]]
    engine: list[str]
    path: str


class SwitchSpec(TypedDict):
    """Everything the process that holds the switch's network namespace needs."""

    cgroups: list[str]
    sysctls: dict[str, str]


class RunSpec(TypedDict):
    """One program to run, where, and whose death ends it."""

    argv: list[str]
    cwd: str
    cgroups: list[str]
    target_pid: int
    namespaces: list[str]
    owner_pid: int
    session: bool
