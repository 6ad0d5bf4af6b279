"""Looks up ingress host names, and finds those whose DNS records do not point at the cluster."""

from __future__ import annotations

import ipaddress
import socket
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, TypeAlias

LOOKUP_TIMEOUT_S: Final = 1.0  # for all names together; slower lookups produce no warning

AddressesByHost: TypeAlias = Mapping[str, frozenset[str]]
"""Addresses by host name. Empty: there is no such name; an absent one is unknown."""


def find_dns_problems(
    found: AddressesByHost, machines: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield the names that do not resolve to the cluster, each with the reason.

    Nodes with private addresses may be reachable under other addresses, so those are not compared.
    Nor is a private response: only the manager's network gets it, and a tenant must not learn it.
    """
    are_addresses_public = bool(machines) and all(
        ipaddress.ip_address(address).is_global for address in machines
    )
    for host, addresses in found.items():
        public = [address for address in addresses if ipaddress.ip_address(address).is_global]
        if not addresses:
            yield host, f"{host} does not exist in DNS: point it at a node that runs a proxy"
        elif are_addresses_public and public and addresses.isdisjoint(machines):
            yield host, f"{host} resolves to {min(public)}, which is not a node of this cluster"


def resolve_host_names(hosts: Iterable[str]) -> AddressesByHost:
    """Look names up with the host's resolver; none is waited for beyond `LOOKUP_TIMEOUT_S`."""
    resolved: dict[str, frozenset[str]] = {}

    def look_up(host: str) -> None:
        try:
            infos = socket.getaddrinfo(host, 443, type=socket.SOCK_STREAM)
            resolved[host] = frozenset(str(info[4][0]) for info in infos)
        except socket.gaierror as error:
            if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
                resolved[host] = frozenset()
        except OSError, UnicodeError:  # without a result, the name gets no warning
            return

    # Daemon threads, so that a slow lookup does not delay the exit.
    threads = [threading.Thread(target=look_up, args=(host,), daemon=True) for host in hosts]
    for thread in threads:
        thread.start()
    deadline_s = time.monotonic() + LOOKUP_TIMEOUT_S
    for thread in threads:
        thread.join(max(0.0, deadline_s - time.monotonic()))
    return dict(resolved)
