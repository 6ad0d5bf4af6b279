"""Lists every outside program and kernel feature that dray uses, with its probe and its remedy.

Nodes report the names of the rows that they lack, so a name never changes.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from dray.cluster.ports import TUNNEL_PORT
from dray.machine.core.distributions import find_distribution


class Use(enum.Enum):
    """What dray needs a capability for; the value is its name in messages and in the manual."""

    NETWORK = "container networking"
    ENGINE = "containers"
    MANAGER = "managers"
    UNPACKING = "set-up over ssh"
    CLOUD_INIT = "cloud-init"
    ENCRYPTION = "encryption"
    USERSPACE_ENCRYPTION = "encryption on a kernel without WireGuard"
    IPV6 = "IPv6"
    RESTRICTED_PORTS = "a node that restricts its published ports"
    FLOATING_ADDRESSES = "floating addresses"
    REPLICATION = "replicated volumes"
    BACKUPS = "backups"
    SFTP_TARGETS = "SFTP backup targets"
    NODE_TARGETS = "node:// backup targets"
    BACKUP_CLEANUP = "backups that stop when the daemon crashes"
    SYNC = "syncs from git"
    SSH_SYNC = "syncs over ssh"
    TENANT_SYNC = "tenants' syncs over HTTPS"
    SOPS = "files that sops has encrypted"
    BUILDS = "builds on your computer"
    SYNC_BUILDS = "builds of syncs"
    BUILDKIT = "BuildKit for builds of syncs, from Docker 23 on"
    BASE = "checks and helper processes"
    IF_PRESENT = "nothing: used if present"


MANAGER_USES: Final = (Use.SYNC, Use.SSH_SYNC, Use.TENANT_SYNC)
NODE_USES: Final = (Use.REPLICATION, Use.BACKUPS, Use.SFTP_TARGETS, Use.BACKUP_CLEANUP)
REPORTED_USES: Final = (*NODE_USES, *MANAGER_USES)
"""Nodes work without these, and report what they lack for them."""


@dataclass(frozen=True, slots=True)
class Probe:
    """Tests a capability: it is there if `path` exists, or else if `argv` succeeds.

    Attributes:
        path: Relative to the root directory.
        output: A text that the command must print.
        is_isolated: The command runs in a network namespace of its own, which needs root.
    """

    argv: tuple[str, ...] = ()
    path: str = ""
    output: str = ""
    is_isolated: bool = False


@dataclass(frozen=True, slots=True)
class Capability:
    """A program, an option of one, or a feature of the kernel.

    Attributes:
        package: Its usual package; empty: there is none.
        packages: The exceptions, by distribution family.
        advice: The remedy without a package, by family; the key "" is for all others.
        probe: None: `name` is a program, which is looked up.
        service: What must be started after the package is installed.
    """

    name: str
    uses: tuple[Use, ...]
    package: str = ""
    packages: Mapping[str, str] = field(default_factory=dict)
    advice: Mapping[str, str] = field(default_factory=dict)
    probe: Probe | None = None
    service: str = ""

    def get_package(self, os_ids: Sequence[str]) -> str:
        """Return its package on a host; empty if there is none, or the distribution is unknown."""
        return _choose(self.packages, os_ids, self.package) if find_distribution(os_ids) else ""

    def get_advice(self, os_ids: Sequence[str]) -> str:
        """Return the remedy for a host without a package; empty if there is no special one."""
        return _choose(self.advice, os_ids, self.advice.get("", ""))

    def describe_remedy(self, os_ids: Sequence[str]) -> str:
        """Return how a host gets it."""
        if (family := find_distribution(os_ids)) and (package := self.get_package(os_ids)):
            return f"{family.install_command} {package}"
        return self.get_advice(os_ids) or f"install {self.package or self.name}"


def _choose(by_family: Mapping[str, str], os_ids: Sequence[str], default: str) -> str:
    family = find_distribution(os_ids)
    keys = family.os_ids if family else ()
    return next((by_family[key] for key in keys if key in by_family), default)


def _make_link_probe(*kind: str) -> Probe:
    return Probe(("ip", "link", "add", "try", "type", *kind), is_isolated=True)


def _make_module_probe(module: str, path: str) -> Probe:
    return Probe(("modprobe", "-D", module), path)  # a dry run


_NETWORK: Final = (Use.NETWORK,)
_REPLICATION: Final = (Use.REPLICATION,)
_OTHER_KERNEL: Final = {"": "boot a kernel that has it"}
_OPENSSH: Final = {"arch": "openssh", "fedora": "openssh-clients", "suse": "openssh-clients"}
_ETCD_RELEASES: Final = {"": "see https://github.com/etcd-io/etcd/releases"}
_DOCKER_RELEASES: Final = {"": "see https://docs.docker.com/engine/install/"}
_NO_BTRFS: Final = {
    "amzn": "Amazon Linux 2023 has no btrfs-progs: use backups, or another distribution",
    "ol": "boot Oracle's UEK kernel",
    "rhel": "RHEL and Rocky Linux have no btrfs: use backups, or another distribution",
}
_BTRFS_PACKAGES: Final = {"ol": "btrfs-progs", "rhel": "", "suse": "btrfsprogs"}

_ROWS: Final = (
    Capability(
        "dockerd",
        (Use.ENGINE,),
        "docker",
        {"amzn": "docker", "debian": "docker.io", "fedora": "moby-engine", "rhel": ""},
        _DOCKER_RELEASES,
        service="docker",
    ),
    Capability("bridge", _NETWORK, "iproute2", {"fedora": "iproute"}),
    Capability("ip", _NETWORK, "iproute2", {"fedora": "iproute"}),
    Capability("iptables", _NETWORK, "iptables", {"fedora": "iptables-nft"}),
    Capability("iptables-restore", _NETWORK, "iptables", {"fedora": "iptables-nft"}),
    Capability("modprobe", _NETWORK, "kmod"),
    Capability("nft", _NETWORK, "nftables"),
    *(
        Capability(name, _NETWORK, advice=_OTHER_KERNEL, probe=probe)
        for name, probe in {
            "bridges": _make_link_probe("bridge"),
            "veth": _make_link_probe("veth"),
            "VXLAN": _make_link_probe("vxlan", "id", "1", "dstport", str(TUNNEL_PORT)),
            "nftables expressions": Probe(("nft", "-f", "-"), is_isolated=True),
            "iptables' tables": Probe(("iptables", "-S"), is_isolated=True),
            "the module br_netfilter": _make_module_probe(
                "br_netfilter", "proc/sys/net/bridge/bridge-nf-call-iptables"
            ),
        }.items()
    ),
    Capability(
        "etcd", (Use.MANAGER,), "etcd", {"debian": "etcd-server", "rhel": ""}, _ETCD_RELEASES
    ),
    Capability("wg", (Use.ENCRYPTION,), "wireguard-tools"),
    Capability(
        "WireGuard",
        (Use.ENCRYPTION,),
        advice={"": "boot Linux 5.6 or later, or install wireguard-go"},
        probe=_make_link_probe("wireguard"),
    ),
    Capability(
        "wireguard-go",
        (Use.USERSPACE_ENCRYPTION,),
        packages={"debian": "wireguard-go"},
        advice={"": "see https://www.wireguard.com/install/"},
    ),
    Capability(
        "/dev/net/tun",
        (Use.USERSPACE_ENCRYPTION,),
        advice={"": "modprobe tun"},
        probe=Probe(path="dev/net/tun"),
    ),
    Capability("ip6tables", (Use.IPV6,), "iptables", {"fedora": "iptables-nft"}),
    Capability("ip6tables-restore", (Use.IPV6,), "iptables", {"fedora": "iptables-nft"}),
    Capability("tc", (Use.RESTRICTED_PORTS,), "iproute2", {"fedora": "iproute-tc"}),
    Capability("keepalived", (Use.FLOATING_ADDRESSES,), "keepalived"),
    Capability("rm", (Use.BASE,), "coreutils"),
    Capability("btrfs", _REPLICATION, "btrfs-progs", _BTRFS_PACKAGES, _NO_BTRFS),
    Capability("mkfs.btrfs", _REPLICATION, "btrfs-progs", _BTRFS_PACKAGES, _NO_BTRFS),
    Capability(
        "the module btrfs",
        _REPLICATION,
        advice=_OTHER_KERNEL | _NO_BTRFS,
        probe=_make_module_probe("btrfs", "sys/fs/btrfs"),
    ),
    Capability(
        "loop devices",
        _REPLICATION,
        advice={"": "run `modprobe loop` (Linux 5.8 or later), or set --pool to a btrfs directory"},
        probe=_make_module_probe("loop", "dev/loop-control"),
    ),
    Capability("restic", (Use.BACKUPS,), "restic", {"rhel": ""}, {"": "use dray's bundle"}),
    Capability(
        "setpriv --pdeathsig",
        (Use.BACKUP_CLEANUP,),
        advice={"": "backups work without it; util-linux 2.33 has it"},
        probe=Probe(("setpriv", "--pdeathsig", "INT", "--", "true")),
    ),
    Capability("sftp", (Use.SFTP_TARGETS,), "openssh-client", _OPENSSH),
    Capability("ssh", (Use.SFTP_TARGETS, Use.SSH_SYNC), "openssh-client", _OPENSSH),
    Capability(
        "rclone", (Use.NODE_TARGETS,), "rclone", {"rhel": ""}, {"": "see https://rclone.org"}
    ),
    Capability("git", (Use.SYNC,), "git"),
    Capability("prlimit", (Use.SYNC,), "util-linux"),
    Capability("timeout", (Use.SYNC, Use.SYNC_BUILDS), "coreutils"),
    Capability(
        "git's http.curloptResolve",
        (Use.TENANT_SYNC,),
        advice={"": "install git 2.37 or later"},
        probe=Probe(("git", "help", "--config"), output="http.curloptResolve"),
    ),
    Capability("sops", (Use.SOPS,), advice={"": "install it from https://getsops.io"}),
    Capability("docker", (Use.BUILDS, Use.SYNC_BUILDS), advice=_DOCKER_RELEASES),
    Capability(
        "docker buildx",
        (Use.BUILDKIT,),
        advice={"": "install docker-buildx, or docker-buildx-plugin from Docker's repository"},
        probe=Probe(("docker", "buildx", "version")),
    ),
    Capability("tar", (Use.UNPACKING, Use.CLOUD_INIT, Use.SYNC_BUILDS), "tar"),
    Capability("zstd", (Use.UNPACKING, Use.CLOUD_INIT), "zstd"),
    Capability("curl", (Use.CLOUD_INIT,), "curl"),
    *(Capability(name, (Use.BASE,), "coreutils") for name in ("du", "env", "nice", "tee", "true")),
    *(Capability(name, (Use.BASE,), "util-linux") for name in ("nsenter", "unshare")),
    Capability("sh", (Use.BASE,), "bash", {"debian": "dash"}),
    Capability("chronyd", (Use.IF_PRESENT,), "chrony", service="chronyd"),
    *(
        Capability(name, (Use.IF_PRESENT,))
        for name in (
            *("choom", "etcdctl", "etcdutl", "firewall-cmd", "journalctl", "nvidia-smi"),
            *("dpkg-divert", "setpriv", "systemctl", "systemd-run", "ufw"),
        )
    ),
)
CAPABILITIES: Final[Mapping[str, Capability]] = {row.name: row for row in _ROWS}


def list_capabilities(*uses: Use) -> tuple[Capability, ...]:
    """Return the rows that any of these uses needs."""
    return tuple(row for row in _ROWS if any(use in row.uses for use in uses))


def list_programs(*uses: Use) -> tuple[str, ...]:
    """Return the programs that any of these uses needs."""
    return tuple(row.name for row in list_capabilities(*uses) if row.probe is None)


@dataclass(frozen=True, slots=True)
class Gap:
    """What a host lacks for one use, and the remedy."""

    use: Use
    names: tuple[str, ...]
    remedy: str

    def describe(self, place: str) -> str:
        """Return it as a sentence; `place` is "this host", or the names of nodes."""
        names = ", ".join(self.names)
        return f"{self.use.value} are unavailable on {place} (missing: {names}): {self.remedy}"


def find_gaps(
    missing: Collection[str], os_ids: Sequence[str], uses: Iterable[Use]
) -> Iterator[Gap]:
    """Yield the uses that a host cannot serve; names from a later release are ignored."""
    for use in uses if missing else ():
        if rows := [row for row in list_capabilities(use) if row.name in missing]:
            remedies = dict.fromkeys(row.describe_remedy(os_ids) for row in rows)
            yield Gap(use, tuple(row.name for row in rows), "; ".join(remedies))
