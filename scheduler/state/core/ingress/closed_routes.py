"""Checks that a cluster can close routes, and warns of the ways around a closed route."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import ip_network

from dray.addresses import is_loopback
from dray.cluster.ingress import PROXY, proxy_options_of
from dray.cluster.revisions import find_serving_route
from dray.cluster.route_locks import is_restricted
from dray.errors import FailedPrecondition
from dray.model import IngressRoute, NetworkMode, NodeCondition, ServiceSpec
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.wire_versions import WireMinor


def check_new_closed_routes(
    state: ClusterState, project: str, services: Iterable[ServiceSpec]
) -> None:
    """Refuse to close further routes in a cluster that cannot; see `check_can_close_routes`."""
    stored = (record.spec for record in services_of(state.snapshot, project).values())
    if added := _list_closed_urls(services) - _list_closed_urls(stored):
        check_can_close_routes(state, min(added))


def check_can_close_routes(state: ClusterState, url: str) -> None:
    """Refuse while a manager or a proxy's node would refuse the admitted clients, too.

    Only the leader knows the nodes' releases. Elsewhere, the wait for the routes reports them.

    Raises:
        FailedPrecondition: One runs an earlier release.
    """
    older = [
        f"the manager at {scheduler.address}"
        for scheduler in state.snapshot.schedulers.values()
        if scheduler.wire_minor < WireMinor.CLOSED_ROUTES
    ]
    if leader := state.leader_state:
        for placed in state.task_index.tasks_of_service(PROXY):
            node = leader.observed.nodes.get(placed.node_id)
            if node and node.info and 0 < node.info.wire_minor < WireMinor.CLOSED_ROUTES:
                older.append(f"node {node.info.name}")
    if older:
        raise FailedPrecondition(
            f"{url} cannot be closed: {max(older)} runs an earlier release of dray",
            hint="finish `dray cluster upgrade` first",
        )


def _list_closed_urls(services: Iterable[ServiceSpec]) -> set[str]:
    return {route.url for spec in services for route in spec.dray.ingress if is_restricted(route)}


def list_route_warnings(before: Snapshot, after: Snapshot, project: str) -> Iterator[str]:
    """Yield what a write leaves open that was closed, or that looks closed."""
    old = {name: record.spec for name, record in services_of(before, project).items()}
    for name, record in services_of(after, project).items():
        known = dict(_find_bypasses(old[name])) if name in old else {}
        # Another port, such as that of SSH, is usually open on purpose, so it is named only once.
        for text, is_same_port in dict(_find_bypasses(record.spec)).items():
            if is_same_port or text not in known:
                yield text
        for closed in filter(is_restricted, old[name].dray.ingress if name in old else ()):
            serving = find_serving_route(record.spec.dray.ingress, closed)
            if serving and not is_restricted(serving):
                yield f"{closed.url} is no longer closed by allow or forward_auth"
        for route in record.spec.dray.ingress:
            yield from list_balancer_warnings(after, route.url, route.allow)


def list_stale_proxy_warnings(before: Snapshot, state: ClusterState, project: str) -> Iterator[str]:
    """Yield the lost nodes that cannot learn of a new restriction; no deployment waits for them."""
    old, new = (
        {
            (route.url, route.allow, route.forward_auth)
            for record in services_of(snapshot, project).values()
            for route in record.spec.dray.ingress
            if route.is_closed
        }
        for snapshot in (before, state.snapshot)
    )
    if state.leader_state is None or not (urls := [url for url, _, _ in new - old]):
        return
    for node_id in sorted({item.node_id for item in state.task_index.tasks_of_service(PROXY)}):
        node, record = state.leader_state.observed.nodes.get(node_id), before.nodes.get(node_id)
        if record and node and node.condition in (NodeCondition.DOWN, NodeCondition.UNREACHABLE):
            yield (
                f"node {record.name} is {node.condition.name.lower()}: if its proxy still runs, "
                f"it serves {min(urls)} without the new restriction until the node is back"
            )


def list_balancer_warnings(snapshot: Snapshot, url: str, allow: Iterable[str]) -> Iterator[str]:
    """Yield the entries of an address list that admit nobody, as they are balancers' addresses."""
    if (proxies := snapshot.projects.get(PROXY.project)) is None:
        return
    options = proxy_options_of(proxies.spec)
    for entry in allow:
        if _is_within(entry, (*options.trusted_proxies, *options.proxy_protocol_from)):
            yield (
                f"{url} refuses {entry} despite allow: a load balancer is never taken for a "
                "client; narrow --trusted-proxies or --proxy-protocol of `dray ingress enable`"
            )


def _find_bypasses(service: ServiceSpec) -> Iterator[tuple[str, bool]]:
    """Yield each way around a closed route, and whether it leads to the same container port."""
    routes = service.dray.ingress
    for closed in (route for route in routes if route.is_closed):
        reaches = f"reaches {service.name} without the restriction of {closed.url}"
        if service.task.network_mode is NetworkMode.HOST:
            yield f"with network_mode: host, its own port {reaches}", True
        for port in service.ports:
            if not is_loopback(port.host_ip):
                number = port.published or port.target
                is_same = port.target <= closed.port <= max(port.target, port.target_end)
                yield f"published port {number} {reaches}; remove it from `ports`", is_same
        for other in routes:
            if _can_reach_same_paths(other, closed) and not _is_as_strict(other, closed):
                yield f"{other.url} {reaches}", other.port == closed.port


def _can_reach_same_paths(other: IngressRoute, closed: IngressRoute) -> bool:
    """Return whether a route may send the service a path that the closed one is meant to guard."""
    if other.strip_path or closed.strip_path:
        return True
    if (other.host, other.scheme) == (closed.host, closed.scheme):
        return False  # the longest path decides
    one, two = f"{other.path.lower()}/", f"{closed.path.lower()}/"
    return one.startswith(two) or two.startswith(one)


def _is_as_strict(other: IngressRoute, closed: IngressRoute) -> bool:
    if closed.forward_auth and not other.forward_auth:
        return False
    return not closed.allow or (
        bool(other.allow) and all(_is_within(entry, closed.allow) for entry in other.allow)
    )


def _is_within(entry: str, networks: Iterable[str]) -> bool:
    inner = ip_network(entry)
    return any(
        outer.prefixlen <= inner.prefixlen and inner.network_address in outer
        for outer in map(ip_network, networks)
    )
