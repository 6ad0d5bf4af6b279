"""Maps the programs that dray runs to package names, per Linux distribution family."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

DEBIAN_PACKAGES_BY_PROGRAM: Final = {  # of Debian, for what the node daemon calls
    "bridge": "iproute2",
    "ip": "iproute2",
    "iptables": "iptables",
    "modprobe": "kmod",
    "nft": "nftables",
}
OPTIONAL_PACKAGES_BY_PROGRAM: Final = {"wg": "wireguard-tools"}  # only encryption needs them
_COMMON_PACKAGES: Final = {
    **DEBIAN_PACKAGES_BY_PROGRAM,
    **OPTIONAL_PACKAGES_BY_PROGRAM,
    "chronyd": "chrony",
    "dockerd": "docker",
    "etcd": "etcd",
}


@dataclass(frozen=True, slots=True)
class Distribution:
    """How a family of distributions installs programs.

    Attributes:
        install_command: The command, without the packages.
        packages_by_program: By program. One that is absent has no package.
        index_update_command: Command that fetches the list of packages, where `install_command`
            does not; empty: none.
        starts_services_on_install: Whether a service runs as soon as it is installed.
    """

    install_command: str
    packages_by_program: Mapping[str, str]
    index_update_command: str = ""
    starts_services_on_install: bool = False


_RHEL_PACKAGES: Final = {
    **{program: package for program, package in _COMMON_PACKAGES.items() if program != "dockerd"},
    "bridge": "iproute",
    "ip": "iproute",
    "iptables": "iptables-nft",
}
_RHEL_PACKAGES_WITHOUT_ETCD: Final = {
    program: package for program, package in _RHEL_PACKAGES.items() if program != "etcd"
}
_DISTRIBUTIONS_BY_OS_ID: Final = {
    "alpine": Distribution("apk add", _COMMON_PACKAGES),
    "amzn": Distribution("dnf install", {**_RHEL_PACKAGES_WITHOUT_ETCD, "dockerd": "docker"}),
    "arch": Distribution("pacman -S", _COMMON_PACKAGES),
    "debian": Distribution(
        "apt install",
        {
            **_COMMON_PACKAGES,
            "dockerd": "docker.io",
            "etcd": "etcd-server",
            "wireguard-go": "wireguard-go",
        },
        index_update_command="apt update",
        starts_services_on_install=True,
    ),
    "fedora": Distribution("dnf install", {**_RHEL_PACKAGES, "dockerd": "moby-engine"}),
    # Neither Docker nor etcd is in its repositories.
    "rhel": Distribution("dnf install", _RHEL_PACKAGES_WITHOUT_ETCD),
    "suse": Distribution("zypper install", _COMMON_PACKAGES),
}
_OS_ID_ALIASES: Final = {"centos": "rhel", "opensuse": "suse", "ubuntu": "debian"}


def find_distribution(ids: Iterable[str]) -> Distribution | None:
    """Return the family that a host belongs to; None: an unknown one.

    Args:
        ids: `ID` of /etc/os-release, then the words of `ID_LIKE`: the closest one first.
    """
    for os_id in ids:
        if family := _DISTRIBUTIONS_BY_OS_ID.get(_OS_ID_ALIASES.get(os_id, os_id)):
            return family
    return None
