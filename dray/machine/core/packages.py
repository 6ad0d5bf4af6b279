"""Maps the programs that dray runs to package names, per Linux distribution family."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

__all__ = ["PACKAGES", "Distribution", "distribution"]

PACKAGES: Final = {  # of Debian, for what the node daemon calls
    "bridge": "iproute2",
    "ip": "iproute2",
    "iptables": "iptables",
    "modprobe": "kmod",
    "nft": "nftables",
}
_COMMON_PACKAGES: Final = {
    **PACKAGES,
    "chronyd": "chrony",
    "dockerd": "docker",
    "etcd": "etcd",
}


@dataclass(frozen=True, slots=True)
class Distribution:
    """How a family of distributions installs programs.

    Attributes:
        install: The command, without the packages.
        packages: By program. One that is absent has no package.
        refresh: Command that fetches the list of packages, where `install` does not; empty: none.
        starts_services: Whether a service runs as soon as it is installed.
    """

    install: str
    packages: Mapping[str, str]
    refresh: str = ""
    starts_services: bool = False


_RHEL_PACKAGES: Final = {
    **{program: package for program, package in _COMMON_PACKAGES.items() if program != "dockerd"},
    "bridge": "iproute",
    "ip": "iproute",
    "iptables": "iptables-nft",
}
_DISTRIBUTIONS_BY_OS_ID: Final = {
    "alpine": Distribution("apk add", _COMMON_PACKAGES),
    "arch": Distribution("pacman -S", _COMMON_PACKAGES),
    "debian": Distribution(
        "apt install",
        {**PACKAGES, "chronyd": "chrony", "dockerd": "docker.io", "etcd": "etcd-server"},
        refresh="apt update",
        starts_services=True,
    ),
    "fedora": Distribution("dnf install", {**_RHEL_PACKAGES, "dockerd": "moby-engine"}),
    # Neither Docker nor etcd is in its repositories.
    "rhel": Distribution(
        "dnf install",
        {program: name for program, name in _RHEL_PACKAGES.items() if program != "etcd"},
    ),
    "suse": Distribution("zypper install", _COMMON_PACKAGES),
}
_OS_ID_ALIASES: Final = {"centos": "rhel", "opensuse": "suse", "ubuntu": "debian"}


def distribution(ids: Iterable[str]) -> Distribution | None:
    """Return the family that a host belongs to; None: an unknown one.

    Args:
        ids: `ID` of /etc/os-release, then the words of `ID_LIKE`: the closest one first.
    """
    for os_id in ids:
        if family := _DISTRIBUTIONS_BY_OS_ID.get(_OS_ID_ALIASES.get(os_id, os_id)):
            return family
    return None
