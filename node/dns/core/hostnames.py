"""Carries a container's host name among the aliases of its endpoint.

A receiver rejects a gossip fact with an unknown field, but accepts an alias on a network that no
client is on. Endpoints with equal aliases share their bytes in a fact, so wildcards stand for the
slot and the task id in a templated host name.
"""

from __future__ import annotations

import re
from typing import Final

from dray.model import Endpoint

HOSTNAME_NETWORK: Final = ""
TENANT_ALIAS: Final = (HOSTNAME_NETWORK, "!")  # marks the endpoints of a tenant's project
NO_SERVICE_NAME: Final = "!"  # an alias that says that the service's name is not on its network
_SLOT_WILDCARD: Final = "#"
_TASK_WILDCARD: Final = "*"
_HOSTNAME_PATTERN: Final = re.compile(r"[a-z0-9_.-]{1,253}")


def normalize_hostname(hostname: str) -> str:
    """Return a host name as clients query it; empty if it is no DNS name."""
    name = hostname.lower().removesuffix(".")
    return name if _HOSTNAME_PATTERN.fullmatch(name) else ""


def insert_wildcards(hostname: str, slot: int, task_id: str) -> str:
    """Return the form of a normalized host name that the replicas of a service share."""
    return hostname.replace(task_id, _TASK_WILDCARD).replace(str(slot), _SLOT_WILDCARD)


def read_hostname(endpoint: Endpoint) -> str:
    """Return the host name that an endpoint publishes; empty if it has the default one."""
    for alias in endpoint.aliases:
        if alias[0] == HOSTNAME_NETWORK and alias != TENANT_ALIAS:
            name = alias[1].replace(_SLOT_WILDCARD, str(endpoint.slot.slot))
            return normalize_hostname(name.replace(_TASK_WILDCARD, endpoint.task_id))
    return ""
