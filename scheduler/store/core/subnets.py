"""Converts between a node's subnet number and its subnet in the cluster's range."""

from __future__ import annotations

import functools
import ipaddress

from dray.model import ClusterRecord


def subnet_count(cluster: ClusterRecord) -> int:
    """Return the number of subnets in the cluster's range."""
    return 1 << max(0, cluster.node_prefix_length - _parse_network(cluster.range_cidr).prefixlen)


@functools.lru_cache(maxsize=16_384)
def subnet_number(range_cidr: str, subnet: str) -> int:
    """Return the position of a subnet in the cluster's range, from 0: a node's stable number."""
    base, network = _parse_network(range_cidr), _parse_network(subnet)
    offset = int(network.network_address) - int(base.network_address)
    return offset >> (network.max_prefixlen - network.prefixlen)


def subnet_of(cluster: ClusterRecord, number: int) -> str:
    """Return the subnet of that number, CIDR."""
    base = _parse_network(cluster.range_cidr)
    step = number << (base.max_prefixlen - cluster.node_prefix_length)
    return f"{base.network_address + step}/{cluster.node_prefix_length}"


@functools.lru_cache(maxsize=16_384)
def _parse_network(cidr: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    return ipaddress.ip_network(cidr)
