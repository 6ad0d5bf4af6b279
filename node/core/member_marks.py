"""Marks the endpoints of a set's members in gossip, whose format has no field for that.

The mark is an alias without a network, as in `dns/core/hostnames.py`, and sorts after a host name.
A member without a container has a *placeholder*: an endpoint whose address is only in its mark. So
its names resolve, but no VIP or published port leads to it.
"""

from __future__ import annotations

import ipaddress
from dataclasses import replace
from typing import Final

from dray.model import Endpoint, Health

_MARK_PREFIX: Final = "~"
_ONLY_REPLICA_MARK: Final = "~1"
_REPLICA_MARK: Final = "~n"


def make_member_alias(*, is_only_replica: bool) -> tuple[str, str]:
    """Return the alias that marks a member's endpoint."""
    return ("", _ONLY_REPLICA_MARK if is_only_replica else _REPLICA_MARK)


def is_member(endpoint: Endpoint) -> bool:
    """Return whether an endpoint belongs to a member of a set."""
    return bool(_read_mark(endpoint))


def owns_service_name(endpoint: Endpoint) -> bool:
    """Return whether it is a member to which its service's name resolves, instead of the VIP."""
    return _read_mark(endpoint).startswith(_ONLY_REPLICA_MARK)


def is_placeholder(endpoint: Endpoint) -> bool:
    """Return whether it stands for a member without a container."""
    return not endpoint.address and is_member(endpoint)


def make_placeholder(endpoint: Endpoint) -> Endpoint:
    """Return a member's endpoint as a placeholder."""
    mark = ("", _read_mark(endpoint))
    aliases = tuple(
        ("", alias[1] + endpoint.address) if alias == mark else alias for alias in endpoint.aliases
    )
    return Endpoint(
        endpoint.slot,
        endpoint.task_id,
        endpoint.epoch,
        health=Health.STARTING,
        networks=endpoint.networks,
        aliases=aliases,
    )


def restore_address(endpoint: Endpoint) -> Endpoint:
    """Return a placeholder with its member's address, if it has one; other endpoints unchanged."""
    if endpoint.address:
        return endpoint
    try:
        address = ipaddress.IPv4Address(_read_mark(endpoint)[len(_REPLICA_MARK) :])
    except ValueError:
        return endpoint
    return replace(endpoint, address=str(address))


def _read_mark(endpoint: Endpoint) -> str:
    for network, alias in endpoint.aliases:
        if not network and alias.startswith(_MARK_PREFIX):
            return alias
    return ""
