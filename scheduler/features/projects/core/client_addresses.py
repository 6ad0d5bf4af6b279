"""Warns when published ports hide the addresses of their clients, or do not serve all of them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.cluster.default_addresses import choose_default_address
from dray.model import ProjectSpec, PublishMode
from dray.names import NodeId
from dray.scheduler.planning.reconcile import NodeObservation
from dray.views.text import join_truncated

_NAMES_SHOWN_MAX: Final = 5


def list_client_address_warnings(
    project: ProjectSpec, nodes: Mapping[NodeId, NodeObservation]
) -> list[str]:
    """Return a warning if a port is published on all nodes, and one of them hides addresses."""
    is_published = any(
        port.mode is PublishMode.INGRESS and not port.host_ip.startswith("127.")
        for service in project.services
        for port in service.ports
    )
    if not is_published or len(nodes) < 2:
        return []
    lacking = sorted(
        node.info.name for node in nodes.values() if node.info and node.info.lacks_return_path
    )
    if not lacking:
        return []
    return [
        f"the kernel of {join_truncated(lacking, _NAMES_SHOWN_MAX)} lacks conntrack zones, so "
        "containers may see a private address instead of a client's: boot one with "
        "CONFIG_NF_CONNTRACK_ZONES, or publish with `mode: host`"
    ]


def list_default_address_warnings(
    project: ProjectSpec, deployed: ProjectSpec | None, nodes: Mapping[NodeId, NodeObservation]
) -> list[str]:
    """Return a warning for each default address of nodes that restricts a newly published port."""
    known = {
        (service.name, published, port.target)
        for service in (deployed.services if deployed else ())
        for port in service.ports
        if not port.host_ip
        for published in (port.published, 0)  # 0: the cluster has chosen it
    }
    new = {
        f"{service.name}:{port.published or port.target}": port
        for service in project.services
        for port in service.ports
        if not port.host_ip and (service.name, port.published, port.target) not in known
    }
    if not new:
        return []
    names: dict[str, list[str]] = {}
    for node in nodes.values():
        address = choose_default_address(project.name, node.default_port_address)
        if address and node.info:
            names.setdefault(address, []).append(node.info.name)
    first = next(iter(new.values()))
    return [
        f"Docker's settings on {join_truncated(sorted(names[address]), _NAMES_SHOWN_MAX)} publish "
        f"{join_truncated([*new], _NAMES_SHOWN_MAX)} only on {address}; write a public port like "
        f'"0.0.0.0:{first.published or ""}:{first.target}"'
        for address in sorted(names)[:_NAMES_SHOWN_MAX]
    ]


def list_ipv6_client_notes(
    project: ProjectSpec, deployed: ProjectSpec | None, nodes: Mapping[NodeId, NodeObservation]
) -> list[str]:
    """Return a note for the services that newly publish a port which hides IPv6 clients."""
    if not any(node.info and node.info.has_public_ipv6 for node in nodes.values()):
        return []
    names = _list_hiding_services(project) - (
        _list_hiding_services(deployed) if deployed else set()
    )
    if not names:
        return []
    return [
        f"note: {join_truncated(sorted(names), _NAMES_SHOWN_MAX)} may see IPv6 clients as "
        "addresses in 240.0.0.0/10; for the real ones, use a route, or `enable_ipv6` and a port "
        "with `mode: host`"
    ]


def _list_hiding_services(project: ProjectSpec) -> set[str]:
    ipv6_networks = {network.key for network in project.networks if network.enable_ipv6}
    names = set()
    for service in project.services:
        # Without networks it has the host's, where it listens itself.
        networks = {attachment.network for attachment in service.task.networks}
        for port in service.ports if networks else ():
            is_open = not port.host_ip or (":" in port.host_ip and port.host_ip != "::1")
            is_kept = port.mode is PublishMode.HOST and bool(networks & ipv6_networks)
            if is_open and not is_kept:
                names.add(service.name)
    return names
