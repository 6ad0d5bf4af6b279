"""Warns about a project that asks for IPv6 in a cluster where it is off."""

from __future__ import annotations

from dray.model import ClusterRecord, ProjectSpec

__all__ = ["list_ipv6_warnings"]


def list_ipv6_warnings(cluster: ClusterRecord, project: ProjectSpec) -> list[str]:
    """Return a warning that names the first key without effect, if there is one."""
    keys = [f"networks.{spec.key}.enable_ipv6" for spec in project.networks if spec.enable_ipv6]
    keys += [
        f"the IPv6 address in services.{service.name}.ports"
        for service in project.services
        if any(":" in port.host_ip for port in service.ports)
    ]
    if cluster.range6_cidr or not keys:
        return []
    return [f"{keys[0]} has no effect while the cluster's IPv6 is off: `dray network ipv6 on`"]
