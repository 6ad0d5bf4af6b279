"""Generates the /etc/resolv.conf of containers, and parses the host's.

A container queries the node's DNS server directly, because Docker's embedded resolver would make
the latency ten times as high. The search domains are the project (`web`), then the zone
(`web.shop`), then the service's or else the host's.

A service may set its own servers (`dns`). It still queries the node first, which refuses names
outside the cluster; every C library then tries the service's servers from inside the container.
They may have addresses that only the container can reach, such as its own loopback.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dray.addresses import HostPort, is_ip
from dray.node.dns.core.names import ZONE_NAME

DNS_PORT: Final = 53
DOCKER_RESOLVER: Final = "127.0.0.11"  # in the network namespace of each container
DOCKER_RESOLVER_CLIENT: Final = "127.0.0.12"  # the node's queries from here are not redirected
NAMESERVERS_MAX: Final = 3  # that C libraries read
OPTIONS_MAX: Final = 32
SEARCH_BYTES_MAX: Final = 250  # musl reads 256 of the line
LINES_MAX: Final = 1_000
# External names may take `UPSTREAM_TIMEOUT_S`. In glibc the timeout is per attempt, and the last
# one on the line applies: five attempts, one per second. In musl it covers all attempts, and the
# first one applies: five attempts within five seconds.
_DEFAULT_RESOLVER_OPTIONS: Final = ("ndots:1", "timeout:5", "timeout:1", "attempts:5")


@dataclass(frozen=True, slots=True)
class HostResolvConf:
    """The name servers, search domains and options in the host's resolv.conf."""

    nameservers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    options: tuple[str, ...] = ()


def parse_resolv_conf(text: str) -> HostResolvConf:
    """Parse a resolv.conf, skipping invalid lines as resolvers do."""
    nameservers: list[str] = []
    options: list[str] = []
    search: tuple[str, ...] = ()
    for line in text.splitlines()[:LINES_MAX]:
        words = line.split("#")[0].split(";")[0].split()
        if len(words) > 1 and words[0] == "nameserver":
            host, percent, _ = words[1].partition("%")
            # An address with a zone is a link-local one: the zone is part of where to send.
            if is_ip(host):
                nameservers.append(words[1] if percent else str(ipaddress.ip_address(host)))
        elif len(words) > 1 and words[0] in ("search", "domain"):
            search = tuple(words[1:])
        elif words[:1] == ["options"]:
            options += words[1:]
    return HostResolvConf(
        tuple(dict.fromkeys(nameservers))[:NAMESERVERS_MAX], search, tuple(options[:OPTIONS_MAX])
    )


def select_upstreams(machine: HostResolvConf, own: Iterable[HostPort]) -> tuple[HostPort, ...]:
    """Return the upstream servers: the host's name servers, except our own addresses."""
    own_addresses = {(address.host, address.port) for address in own}
    return tuple(
        HostPort(host, DNS_PORT)
        for host in machine.nameservers
        if (host, DNS_PORT) not in own_addresses
    )


def render_container_resolv_conf(
    servers: Sequence[str],
    project: str,
    *,
    machine_search: Sequence[str] = (),
    machine_options: Sequence[str] = (),
    dns: Sequence[str] = (),
    dns_search: Sequence[str] = (),
    dns_opt: Sequence[str] = (),
) -> str:
    """Return the text of a container's resolv.conf.

    Args:
        servers: Addresses of the node's server.
        machine_search: The host's search domains, put last.
        machine_options: The host's options; each replaces ours of the same name.
        dns: Name servers that the service names, for names that are not the cluster's.
        dns_search: Search domains that the service names, in place of the host's; "." for none.
        dns_opt: Options that the service names, in place of the host's.
    """
    lines = [f"nameserver {host}" for host in (*servers, *dns)[:NAMESERVERS_MAX]]
    if tuple(dns_search) != (".",):
        domains = (f"{project}.{ZONE_NAME}", ZONE_NAME, *(dns_search or machine_search))
        search = _limit_search_domains(domain for domain in domains if domain != ".")
        lines.append(f"search {' '.join(search)}")
    # With `rotate`, the service's own servers would be asked for the cluster's names.
    options = [option for option in dns_opt or machine_options if not dns or option != "rotate"]
    overridden = {option.partition(":")[0] for option in options}
    kept = [
        option for option in _DEFAULT_RESOLVER_OPTIONS if option.partition(":")[0] not in overridden
    ]
    lines.append(f"options {' '.join((*kept, *options))}")
    return "".join(f"{line}\n" for line in lines)


def _limit_search_domains(domains: Iterable[str]) -> list[str]:
    """Return as many search domains as every C library reads, each once."""
    kept: list[str] = []
    remaining_bytes = SEARCH_BYTES_MAX
    for domain in dict.fromkeys(domains):
        remaining_bytes -= len(domain) + 1
        if remaining_bytes < 0:
            break
        kept.append(domain)
    return kept
