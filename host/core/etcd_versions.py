"""Decides which etcd a new member runs, and whether it may join the members of a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from dray.cluster.upgrade_rules import parse_release
from dray.errors import FailedPrecondition

# Earlier 3.5 releases may send a joining member a stale member list, which 3.6 runs with.
SOUND_MEMBER_LIST_SINCE: Final = (3, 5, 26)


def check_etcd_can_join(own_version: str, member_versions: Iterable[str]) -> None:
    """Refuse a version that etcd would reject or does not support; unknown versions pass.

    A cluster runs at the minor version of its oldest member. A new member needs that or the next.

    Raises:
        FailedPrecondition: It cannot join.
    """
    own = parse_release(own_version)
    oldest = min(filter(None, map(parse_release, member_versions)), default=())
    if not own or not oldest or own[:2] == oldest[:2]:
        return
    is_next = own[:2] == (oldest[0], oldest[1] + 1)
    if is_next and not (3, 5, 0) <= oldest < SOUND_MEMBER_LIST_SINCE:
        return
    options = f"install etcd {oldest[0]}.{oldest[1]} here, or join as a worker"
    if own > oldest:
        options += ", or first upgrade etcd on the managers, one minor version at a time"
    raise FailedPrecondition(
        f"etcd {own_version} on this host cannot join managers that run etcd "
        f"{'.'.join(map(str, oldest))}",
        hint=options,
    )


def choose_bundled_etcd(bundled: Sequence[str], path_version: str, cluster_version: str) -> str:
    """Return the bundled minor version for a member without data; empty: the etcd on PATH.

    Args:
        bundled: The bundle's minor versions, oldest first; none without a bundle.
        path_version: The version of the etcd on PATH; empty if there is none.
        cluster_version: That of the cluster's oldest member or of a backup; empty: a new cluster.
    """
    if not bundled:
        return ""
    if not (cluster := parse_release(cluster_version)):
        return bundled[-1]
    minor = to_minor_version(cluster_version)
    if minor in bundled:
        return minor
    if minor == to_minor_version(path_version):
        return ""
    later = (name for name in bundled if parse_release(name) > cluster[:2])
    return next(later, bundled[-1])


def has_sound_member_list(version: str) -> bool:
    """Return whether a release and its tools keep the database's member list correct."""
    return parse_release(version) >= SOUND_MEMBER_LIST_SINCE


def find_oldest_version(versions: Iterable[str]) -> str:
    """Return the oldest of etcd's versions; empty if none is known."""
    return ".".join(map(str, min(filter(None, map(parse_release, versions)), default=())))


def to_minor_version(version: str) -> str:
    """Return "3.5" for "3.5.16"; empty if it is not a version."""
    return ".".join(map(str, parse_release(version)[:2]))
