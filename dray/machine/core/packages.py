"""Names the packages that bring what dray calls, for each family of distributions."""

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
_USUAL: Final = {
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


_RHEL: Final = {
    **{program: package for program, package in _USUAL.items() if program != "dockerd"},
    "bridge": "iproute",
    "ip": "iproute",
    "iptables": "iptables-nft",
}
_BY_ID: Final = {
    "alpine": Distribution("apk add", _USUAL),
    "arch": Distribution("pacman -S", _USUAL),
    "debian": Distribution(
        "apt install",
        {**PACKAGES, "chronyd": "chrony", "dockerd": "docker.io", "etcd": "etcd-server"},
        refresh="apt update",
        starts_services=True,
    ),
    "fedora": Distribution("dnf install", {**_RHEL, "dockerd": "moby-engine"}),
    # Neither Docker nor etcd is in its repositories.
    "rhel": Distribution(
        "dnf install", {program: name for program, name in _RHEL.items() if program != "etcd"}
    ),
    "suse": Distribution("zypper install", _USUAL),
}
_SAME: Final = {"centos": "rhel", "opensuse": "suse", "ubuntu": "debian"}


def distribution(ids: Iterable[str]) -> Distribution | None:
    """Return the family that a machine belongs to; None: an unknown one.

    Args:
        ids: `ID` of /etc/os-release, then the words of `ID_LIKE`: the closest one first.
    """
    for each in ids:
        if found := _BY_ID.get(_SAME.get(each, each)):
            return found
    return None
