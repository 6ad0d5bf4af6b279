"""Checks that a revert opens no closed route, and warns of the ways around one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from ipaddress import ip_network
from typing import Final, NamedTuple

from dray.addresses import is_loopback
from dray.cluster.ingress import PROXY, proxy_options_of
from dray.cluster.route_locks import find_serving_route, is_restricted
from dray.errors import FailedPrecondition
from dray.model import (
    IngressRoute,
    NetworkMode,
    NodeCondition,
    ServiceKey,
    ServiceRevision,
    ServiceSpec,
)
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.ingress.routes import digest_service_routes
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views.text import join_truncated

_NAMES_SHOWN_MAX: Final = 5


class _Bypass(NamedTuple):
    """A way around a closed route.

    Attributes:
        is_serious: It is open to all, and leads to the same container port. Any other, such as the
            port of SSH, is usually intended, so it is reported only when it is new.
    """

    url: str
    way: str
    is_serious: bool


def check_revert_keeps_routes(before: Snapshot, after: Snapshot, project: str) -> None:
    """Refuse a revert that opens a closed URL, or removes the service that admits its users.

    A service's own routes keep their restrictions, but another service may get a URL back.

    Raises:
        FailedPrecondition: It does.
    """
    hint = "nothing was changed; deploy the earlier release's file with `dray up`"
    if urls := _list_opened_urls(before, after, project):
        raise FailedPrecondition(f"the revert would open {urls[0]} to everybody", hint=hint)
    for route in _list_routes(after, project):
        asked = route.forward_auth and route.forward_auth.resolve_service(project)
        if asked and asked in before.services and asked not in after.services:
            raise FailedPrecondition(
                f"the revert would remove {asked.service}, which {route.url} still asks",
                hint=hint,
            )


def _list_routes(snapshot: Snapshot, project: str) -> list[IngressRoute]:
    records = services_of(snapshot, project).values()
    return [route for record in records for route in record.spec.dray.ingress]


def _list_opened_urls(before: Snapshot, after: Snapshot, project: str) -> list[str]:
    """Return the URLs that are open now, but were closed or redirected to a closed one."""
    closed = [
        replace(route, host=host)
        for route in filter(is_restricted, _list_routes(before, project))
        for host in route.hosts
    ]
    routes = _list_routes(after, project) if closed else []
    kept = {route.url for route in routes if is_restricted(route)}
    return [
        route.url
        for route in closed
        if route.url not in kept
        and (serving := find_serving_route(routes, route))
        and not is_restricted(serving)
    ]


def list_route_warnings(before: Snapshot, after: Snapshot, project: str) -> Iterator[str]:
    """Yield what a deployment opens, or leaves open although it looks closed."""
    old = {name: record.spec for name, record in services_of(before, project).items()}
    new = {name: record.spec for name, record in services_of(after, project).items()}
    for url in _list_opened_urls(before, after, project):
        yield f"this deployment opens {url}: it drops allow or forward_auth"
    if project == PROXY.project:
        for record in after.services.values():
            for route in record.spec.dray.ingress:
                yield from list_balancer_warnings(after, route.url, route.allow)
    for name, service in new.items():
        known = set(_find_bypasses(old[name])) if name in old else set()
        ways_by_url: defaultdict[str, dict[str, None]] = defaultdict(dict)
        for bypass in _find_bypasses(service):
            if bypass.is_serious or bypass not in known:
                ways_by_url[bypass.url][bypass.way] = None
        for url, ways in ways_by_url.items():
            through = join_truncated(list(ways), _NAMES_SHOWN_MAX)
            yield f"{name} can be reached without the restriction of {url}, through {through}"
        for route in service.dray.ingress:
            yield from list_balancer_warnings(after, route.url, route.allow)


def list_lost_auth_warnings(before: Snapshot, after: Snapshot) -> Iterator[str]:
    """Yield the authentication services that a write has stopped or removed, with their users."""

    def is_running(snapshot: Snapshot, key: ServiceKey) -> bool:
        return key in snapshot.services and not snapshot.services[key].spec.is_stopped

    users_by_service: defaultdict[ServiceKey, set[str]] = defaultdict(set)
    for key, record in after.services.items():
        for auth in filter(None, (route.forward_auth for route in record.spec.dray.ingress)):
            asked = auth.resolve_service(key.project)
            if (
                is_running(after, key)
                and is_running(before, asked)
                and not is_running(after, asked)
            ):
                users_by_service[asked].add(f"{key.project}/{key.service}")
    for asked, users in users_by_service.items():
        yield (
            f"without {asked.project}/{asked.service}, routes with forward_auth respond with 503: "
            f"those of {join_truncated(sorted(users), _NAMES_SHOWN_MAX)}"
        )


def list_kept_restrictions(before: Snapshot, after: Snapshot, project: str) -> Iterator[str]:
    """Yield the routes that a revert has left as closed as they were."""
    for key, record in after.services.items():
        if key.project != project or record == before.services.get(key):
            continue
        older = before.service_revision(key, ServiceRevision(record.reverted_from))
        for route in record.spec.dray.ingress:
            if older and route.is_closed and route not in older.spec.dray.ingress:
                yield f"{route.url} keeps its current restriction; only `dray up` changes that"


def list_stale_proxies(state: ClusterState, key: ServiceKey) -> list[str]:
    """Return the lost nodes that have not confirmed a service's closed routes.

    No deployment waits for them, but one that is only cut off from the leader still has visitors.
    """
    snapshot = state.snapshot
    routes = snapshot.services[key].spec.dray.ingress
    if state.leader_state is None or not any(route.is_closed for route in routes):
        return []
    names = []
    for node_id in {item.node_id for item in state.task_index.tasks_of_service(PROXY)}:
        node, record = state.leader_state.observed.nodes.get(node_id), snapshot.nodes.get(node_id)
        if record and node and node.condition in (NodeCondition.DOWN, NodeCondition.UNREACHABLE):
            loaded = (node.routes or {}).get(key)
            if loaded is None or loaded.digest != digest_service_routes(snapshot, key):
                names.append(record.name)
    return sorted(names)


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


def _find_bypasses(service: ServiceSpec) -> Iterator[_Bypass]:
    routes = service.dray.ingress
    for closed in (route for route in routes if route.is_closed):
        if service.task.network_mode is NetworkMode.HOST:
            yield _Bypass(closed.url, "its own ports (network_mode: host)", True)
        for port in service.ports:
            if not is_loopback(port.host_ip):
                is_same = port.target <= closed.port <= max(port.target, port.target_end)
                yield _Bypass(
                    closed.url, f"published port {port.published or port.target}", is_same
                )
        for other in routes:
            if _can_reach_same_paths(other, closed) and not _is_as_strict(other, closed):
                is_open = not (other.is_closed or other.users)
                yield _Bypass(closed.url, other.url, is_open and other.port == closed.port)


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
