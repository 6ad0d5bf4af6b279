"""Builds and parses names in the `dray.internal` DNS zone, and reverse (PTR) names.

A name is a tuple of lower-case labels, most specific first, without the root: ("web", "shop",
"dray", "internal"). Labels are decoded as Latin-1, so every name on the wire has exactly one form.
A name with a dot inside a label is not in the zone.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator
from typing import Final

from dray.names import dns_label

Labels = tuple[str, ...]

ZONE_NAME: Final = "dray.internal"
ZONE_LABELS: Final[Labels] = ("dray", "internal")
# Names of nodes are below it; a project of this name loses its short names.
NODE_LABEL: Final = "node"
TASKS_LABEL: Final = "tasks"  # before a service's name: all its replicas, also where it has a VIP
_IPV4_REVERSE_LABEL_COUNT: Final = 4
_IPV6_REVERSE_LABEL_COUNT: Final = 32


def format_absolute_name(labels: Labels) -> str:
    """Return an absolute name, the dot at its end included."""
    return ".".join(labels) + "."


def strip_zone_suffix(labels: Labels) -> Labels | None:
    """Return what comes before the zone's own labels, or None for a name outside of the zone."""
    return labels[:-2] if labels[-2:] == ZONE_LABELS else None


def service_short_names(service: str) -> frozenset[str]:
    """Return a service's names in its project: as in the Compose file, and as a DNS label."""
    return frozenset((service.lower(), dns_label(service)))


def split_swarm_service_name(text: str) -> Iterator[tuple[str, str]]:
    """Yield the (project, service) pairs that a Swarm-style name, `shop_web`, may stand for.

    Swarm service names contain no dots, so names with one (most external names) yield nothing.
    """
    index = text.find("_", 1) if "." not in text else -1
    while 0 < index < len(text) - 1:
        yield text[:index], text[index + 1 :]
        index = text.find("_", index + 1)


def split_project_name(labels: Labels, client_project: str) -> tuple[str, str]:
    """Return (name, project) of a full or a short name; the name is empty if it is neither."""
    relative = strip_zone_suffix(labels)
    if relative is None:
        relative = (*labels, client_project)
    if not relative or not relative[-1] or "." in "".join(relative):
        return "", ""
    return ".".join(relative[:-1]), relative[-1]


def split_network_name(text: str, networks: Iterable[str] | None) -> tuple[str, str]:
    """Split `web.shop_default`; the network is empty if the name ends in none of these."""
    suffixes = (network for network in networks or () if text.endswith(f".{network.lower()}"))
    network = min(suffixes, default="")
    return (text[: -len(network) - 1] if network else text), network


def split_slot_suffix(text: str) -> tuple[str, int]:
    """Split `shop-web-1` into its stem and its slot; ("", 0) if it does not end in a slot."""
    stem, _, number = text.rpartition("-")
    return (stem, int(number)) if stem and number.isdecimal() and number[0] != "0" else ("", 0)


def service_fqdn(project: str, service: str) -> Labels:
    """Return the full name of a service."""
    return (dns_label(service), project, *ZONE_LABELS)


def slot_fqdn(project: str, service: str, slot: int) -> Labels:
    """Return the full name of one slot."""
    return (str(slot), dns_label(service), project, *ZONE_LABELS)


def node_fqdn(name: str) -> Labels:
    """Return the full name of a node."""
    return (name, NODE_LABEL, *ZONE_LABELS)


def parse_reverse_name(labels: Labels) -> str | None:
    """Return the address that a name below in-addr.arpa or ip6.arpa stands for, or None."""
    parts = labels[-3::-1]
    if labels[-2:] == ("in-addr", "arpa") and len(parts) == _IPV4_REVERSE_LABEL_COUNT:
        text = ".".join(parts)
    elif labels[-2:] == ("ip6", "arpa") and len(parts) == _IPV6_REVERSE_LABEL_COUNT:
        text = ":".join(
            "".join(parts[index : index + 4]) for index in range(0, _IPV6_REVERSE_LABEL_COUNT, 4)
        )
    else:
        return None
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        return None
