"""Decides from gossip alone whether a node is cut off from everything that visitors use."""

from __future__ import annotations

from dray.cluster.ingress import PROXY
from dray.model import FactView
from dray.names import GUEST_PROJECT
from dray.node.core.usable_endpoints import EndpointStatus, classify_endpoint, has_ready_endpoint


def has_lost_all_sites(view: FactView) -> bool:
    """Return whether the sites ran on nodes that this one cannot reach, and none runs elsewhere.

    Gossip has neither routes nor host-mode ports. So every service with a declared port counts as
    a site, and with dray's proxies every service does.
    """
    has_proxies = view.service_settings(PROXY) is not None
    is_any_lost = False
    for service in view.services():
        endpoints = view.endpoints(service)
        is_site = has_proxies or any(item.endpoint.ports for item in endpoints)
        if service == PROXY or service.project == GUEST_PROJECT or not is_site:
            continue
        if has_ready_endpoint(endpoints):
            return False
        statuses = {classify_endpoint(endpoint)[0] for endpoint in endpoints}
        is_any_lost |= statuses == {EndpointStatus.ON_DEAD_NODE}
    return is_any_lost
