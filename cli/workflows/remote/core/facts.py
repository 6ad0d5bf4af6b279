"""Parses what a remote host reports about itself, and finds what keeps it from becoming a node."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.bundle.manifest import ARCHITECTURES_BY_MACHINE
from dray.cluster.mesh import is_mesh_address
from dray.machine.core.capabilities import CAPABILITIES, Use, list_programs
from dray.machine.core.distributions import find_distribution
from dray.machine.core.firewall_rules import FIREWALL_TOOLS
from dray.model import NodeCondition
from dray.names import dns_label
from dray.views import Node

_REQUIRED_PROGRAMS: Final = list_programs(Use.ENGINE, Use.NETWORK, Use.UNPACKING)
# Workers get git too, so that a promotion needs no packages.
_OPTIONAL_PROGRAMS: Final = list_programs(
    Use.REPLICATION, Use.SYNC, Use.FLOATING_ADDRESSES, Use.RESTRICTED_PORTS
)
# If their packages exist they must install, or a bad mirror would make a cluster unencrypted.
_ENCRYPTION_PROGRAMS: Final = list_programs(Use.ENCRYPTION, Use.USERSPACE_ENCRYPTION)
PROGRAMS: Final = (*_REQUIRED_PROGRAMS, *_ENCRYPTION_PROGRAMS, *_OPTIONAL_PROGRAMS)
"""What a host gets besides the bundle; wireguard-go only if its kernel lacks WireGuard."""
FREE_BYTES_MIN: Final = 2 * 10**9  # Docker's packages, and the bundle packed, unpacked and copied
_DIRECTORIES: Final = ("/opt", "/var/lib")  # in the order of the fact `free_kib`
_SETTINGS_FILES: Final = frozenset(
    f"/etc/dray/{name}" for name in ("node.toml", "node.env", "scheduler.toml", "scheduler.env")
)
_BY_HAND: Final = "or install dray there by hand (docs/guides/install.md)"


@dataclass(frozen=True, slots=True)
class RemoteFacts:
    """The state of a host before it is changed; what is unknown is empty.

    Attributes:
        system: `uname -s`.
        machine: `uname -m`.
        name: The node name that follows from its host name.
        os_ids: `ID` and `ID_LIKE` of /etc/os-release.
        glibc: The version of its glibc.
        boot_id: The same for two addresses of one host.
        firewalls: Those of `FIREWALL_TOOLS` that are active.
        missing_programs: Those of `PROGRAMS` that it lacks.
        free_bytes: Free space by directory.
        is_opt_noexec: /opt is mounted with `noexec`.
        has_web_server: A program listens on port 80 or 443.
        files: Which of dray's and systemd's files exist.
        unfinished_command: "dray init" or "dray join", if one has begun and not finished.
        cluster_id: The cluster that has admitted that node.
        is_login_pending: `dray init HOST` has created its cluster, but has not logged in.
        leaving_cluster_id: The cluster from which `dray node rm HOST` has begun to remove it.
        api_clients: The addresses and networks to which dray has opened the API's port.
    """

    system: str
    machine: str
    name: str
    os_ids: tuple[str, ...]
    glibc: str
    boot_id: str
    firewalls: tuple[str, ...]
    missing_programs: frozenset[str]
    free_bytes: Mapping[str, int]
    is_opt_noexec: bool
    has_web_server: bool
    files: frozenset[str]
    unfinished_command: str
    node_id: str
    cluster_id: str
    is_login_pending: bool
    leaving_cluster_id: str = ""
    api_clients: tuple[str, ...] = ()

    @property
    def architecture(self) -> str:
        """The architecture of its bundle; empty if there is none."""
        return ARCHITECTURES_BY_MACHINE.get(self.machine, "")

    @property
    def is_member(self) -> bool:
        """Whether it is set up as a part of some cluster."""
        return not self.unfinished_command and bool(self.files & _SETTINGS_FILES)

    @property
    def is_manager(self) -> bool:
        """Whether it has a scheduler."""
        return "/etc/dray/scheduler.toml" in self.files

    @property
    def has_cluster_state(self) -> bool:
        """Whether it is a member, has begun to become one, or holds a restored backup."""
        has_etcd = "/var/lib/dray/manager/etcd" in self.files
        return self.is_member or bool(self.unfinished_command) or has_etcd

    def has_release(self, version: str) -> bool:
        """Return whether a bundle of this version is installed."""
        return f"/opt/dray/{version}/bundle.json" in self.files


def parse_fact_lines(lines: Iterable[str]) -> dict[str, str]:
    """Return the facts that host.sh has printed; login scripts may print other lines."""
    matches = (re.match(r"fact (\w+) ?(.*)", line) for line in lines)
    return {match[1]: match[2].strip() for match in matches if match}


def parse_facts(lines: Iterable[str]) -> RemoteFacts:
    """Return the output of `print_facts` in host.sh."""
    values = parse_fact_lines(lines)

    def split(name: str) -> tuple[str, ...]:
        return tuple(values.get(name, "").split())

    def search(pattern: str, name: str) -> str:
        match = re.search(pattern, values.get(name, ""))
        return match[1] if match else ""

    return RemoteFacts(
        system=values.get("system", ""),
        machine=values.get("machine", ""),
        name=dns_label(values.get("hostname", "").partition(".")[0]),
        os_ids=split("os_ids"),
        glibc=search(r"glibc (\d{1,4}\.\d{1,4})", "libc"),
        boot_id=values.get("boot_id", ""),
        firewalls=tuple(tool for tool in FIREWALL_TOOLS if tool in split("firewalls")),
        missing_programs=frozenset(split("missing")),
        free_bytes={
            directory: int(kib) * 1024
            for directory, kib in zip(_DIRECTORIES, split("free_kib"), strict=False)
            if re.fullmatch(r"[0-9]{1,20}", kib)
        },
        is_opt_noexec="noexec" in re.split("[, ]", values.get("opt_options", "")),
        has_web_server=bool(values.get("web_server")),
        files=frozenset(split("files")),
        unfinished_command=values.get("unfinished", ""),
        node_id=search(r'"node_id": ?"(\w+)"', "identity"),
        cluster_id=search(r'"cluster_id": ?"(\w+)"', "identity"),
        is_login_pending=bool(values.get("login_pending")),
        leaving_cluster_id=values.get("leaving", ""),
        api_clients=split("api_clients"),
    )


def list_install_arguments(os_ids: Sequence[str], programs: Iterable[str]) -> tuple[str, ...]:
    """Return the arguments of `install_programs` in host.sh; none without apt or dnf."""
    family = find_distribution(os_ids)
    manager = family.install_command.split()[0] if family else ""
    if family is None or manager not in ("apt", "dnf"):
        return ()
    pairs = (
        f"{'+' if name in _OPTIONAL_PROGRAMS else ''}{name}={package}"
        for name in programs
        if (package := CAPABILITIES[name].get_package(os_ids)) or name in _REQUIRED_PROGRAMS
    )
    return (manager, *pairs)


def find_problems(facts: RemoteFacts, programs: Sequence[str]) -> Iterator[str]:
    """Yield why dray and these programs cannot be installed, each with the next step."""
    if facts.system != "Linux" or not facts.architecture:
        yield (
            f"it runs {facts.system or 'an unknown system'} on {facts.machine or 'unknown'}, and "
            "bundles exist for Linux on x86_64 and aarch64: use another host"
        )
        return
    system = facts.os_ids[0] if facts.os_ids else "this distribution"
    if not facts.glibc:
        yield f"{system} has no glibc, which the bundle needs: use another system, {_BY_HAND}"
    if "/run/systemd/system" not in facts.files:
        yield f"it does not run systemd: use another system, {_BY_HAND}"
    missing = [
        name for name in programs if name in facts.missing_programs & set(_REQUIRED_PROGRAMS)
    ]
    arguments = list_install_arguments(facts.os_ids, missing)
    if missing and not arguments:
        yield (
            f"dray installs packages only with apt and dnf, not on {system}: install "
            f"{', '.join(missing)} there first"
        )
    elif "dockerd=" in arguments:
        yield (
            f"{system} has no package of the Docker Engine: install Docker's own first "
            "(https://docs.docker.com/engine/install/rhel/)"
        )
    if facts.is_opt_noexec:
        yield "/opt is mounted with noexec, and dray runs from there: remove that mount option"
    for directory, free in facts.free_bytes.items():
        if free < FREE_BYTES_MIN:
            yield (
                f"{directory} has {free / 10**9:.1f} GB of free disk space, and the installation "
                f"needs {FREE_BYTES_MIN / 10**9:.0f} GB: free some, or enlarge the disk"
            )


def find_conflicts(
    node_name: str, node_address: str, *, name: str, address: str, is_behind_nat: bool
) -> Iterator[str]:
    """Yield the flags that ask an existing node for something else than it has.

    Args:
        node_address: Its advertised address; empty if that can still be chosen.
        name: `--name`, or empty.
        address: `--advertise`, or empty.
    """
    rejoin = "or run `dray leave` there first"
    if name not in ("", node_name):
        yield f"it is the node {node_name} already: omit --name, {rejoin}"
    if node_address and address not in ("", node_address):
        yield f"it is a node at {node_address} already: omit --advertise, {rejoin}"
    if node_address and is_behind_nat and not is_mesh_address(node_address):
        yield f"it is a node at {node_address} already: omit --behind-nat, {rejoin}"


def find_duplicates(
    hosts: Mapping[str, tuple[RemoteFacts, str]], node_ids_by_name: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield (destination, problem) for hosts that are named twice, or whose node name is taken.

    Args:
        hosts: The facts and the node name of each ssh destination.
    """
    by_boot_id: dict[str, str] = {}
    by_name: dict[str, str] = {}
    by_node_id: dict[str, str] = {}
    rename = "change its host name, or add it alone with --name"
    for destination, (facts, name) in hosts.items():
        if facts.boot_id in by_boot_id:
            yield destination, f"it is the same host as {by_boot_id[facts.boot_id]}: name it once"
        elif facts.node_id and facts.node_id in by_node_id:
            yield (
                destination,
                f"it is a clone of {by_node_id[facts.node_id]}: run `dray leave` there",
            )
        elif name in by_name:
            yield destination, f"it has the same name as {by_name[name]}, {name}: {rename}"
        elif node_ids_by_name.get(name, facts.node_id) != facts.node_id:
            yield (
                destination,
                f"the cluster has another node named {name}: {rename}; if this host replaces it, "
                f"run `dray node rm {name}`",
            )
        by_boot_id.setdefault(facts.boot_id, destination)
        by_node_id.setdefault(facts.node_id, destination)
        by_name.setdefault(name, destination)


def find_removal_problem(facts: RemoteFacts, cluster_id: str, nodes: Sequence[Node]) -> str:
    """Return why dray must stay on a host; empty if it may be removed."""
    node = next((node for node in nodes if node.record.node_id == facts.node_id), None)
    if node is None:
        owner = facts.cluster_id or facts.leaving_cluster_id
        if owner == cluster_id or not (facts.has_cluster_state or facts.node_id):
            return ""
        if owner:
            return "it belongs to another cluster: choose that one with --context"
        return "it has the files of an unknown cluster: run `dray leave` there first"
    name = node.record.name
    if node.condition is NodeCondition.READY and node.info and node.info.boot_id != facts.boot_id:
        return f"it is a clone of {name}, which runs elsewhere: run `dray leave` there first"
    if facts.is_manager and not any(
        other.record.is_manager for other in nodes if other is not node
    ):
        return f"{name} is the only manager: to destroy the cluster, run `dray leave --force` there"
    return ""
