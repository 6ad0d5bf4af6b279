"""Derives the ingress routes, and the certificates that they need, from the stored services.

A certificate has one of three sources: the ACME CA named in `dray ingress enable`, for public
names; the cluster's local CA, for other names; or a project secret.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final

from dray.cluster.ingress import PROXY, Acme, acme_of, is_public
from dray.cluster.node_messages import IngressCertificate, IngressTarget
from dray.cluster.route_locks import is_restricted, keep_restrictions, lock_route
from dray.cluster.web import WEB_SERVICE
from dray.cluster.webhooks import WEBHOOK_SERVICE
from dray.model import (
    ContentKind,
    ContentRef,
    Healthcheck,
    HealthcheckKind,
    IngressRoute,
    IngressScheme,
    ServiceKey,
    ServiceRevision,
    ServiceSpec,
)
from dray.scheduler.access.core.web_sessions import find_enabled_web
from dray.scheduler.planning.rollout import target_revision
from dray.scheduler.state.core.ingress.webhooks import list_webhook_routes
from dray.scheduler.state.core.symptoms import ProblemKey
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.revisions import find_last_equivalent
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState, RouteStatus

LOCAL_ISSUER: Final = "local"
"""The issuer for non-public names: the cluster's local CA."""
CERTIFICATES_BYTES_MAX: Final = 2_700_000  # of one message, whose limit is 4 MiB: about 1,000
ROUTES_BYTES_MAX: Final = 1_400_000  # of the same message: 10,000 usual routes
ROUTES_PER_MESSAGE_MAX: Final = 10_000  # items of one list on the wire
_ALLOW_ENTRY_BYTES: Final = 100  # more than it takes here, since a proxy compiles a pattern of it
_DIGEST_PREFIX_CHARS: Final = 12
_LONGEST_VIP: Final = "255.255.255.255"

START_MIN_S: Final = 30.0  # allowed for any container to be created and to listen
DEAD_WAIT_S: Final = 1  # the shortest that a proxy can be given
WAIT_MAX_S: Final = 300  # browsers give up then
_WEB_BODY_BYTES_MAX: Final = 65_536
_DOCKER_HEALTH_INTERVAL_S: Final = 30.0
_DOCKER_HEALTH_RETRIES: Final = 3


@dataclass(frozen=True, slots=True)
class RequiredCertificate:
    """A certificate that a route needs.

    Attributes:
        host: The host name.
        issuer: The issuer, in the format of `IngressKey.issuer`.
        project: The project whose secret should hold it; empty: it does not come from a secret.
        secret: That secret; None: it is missing, or not used.
    """

    host: str
    issuer: str
    project: str = ""
    secret: ContentRef | None = None


def acme_settings(snapshot: Snapshot) -> Acme | None:
    """Return the ACME settings; None if ingress is not enabled."""
    record = snapshot.projects.get(PROXY.project)
    return None if record is None or record.is_removing else acme_of(record.spec)


def acme_issuer(acme: Acme) -> str:
    """Return the issuer string that is stored with certificates from an ACME CA."""
    return f"acme {acme.url}"


def list_routes(snapshot: Snapshot, key: ServiceKey) -> tuple[IngressRoute, ...]:
    """Return a service's routes; after a rollback, with the ports of the restored revision.

    They keep an earlier release's restrictions for as long as its tasks run, or may run again.
    """
    record = snapshot.services[key]
    routes, target = record.spec.dray.ingress, target_revision(record, snapshot.rollouts.get(key))
    if routes and (earlier := _find_closed_predecessor(snapshot, key)):
        routes = keep_restrictions(routes, earlier.dray.ingress, overrides=False)
    if target == record.revision or not (restored := find_last_equivalent(snapshot, key, target)):
        return routes
    ports = {route.url: route.port for route in restored.spec.dray.ingress}
    return tuple(replace(route, port=ports.get(route.url, route.port)) for route in routes)


def _find_closed_predecessor(snapshot: Snapshot, key: ServiceKey) -> ServiceSpec | None:
    """Return the release that an unfinished or failed update replaces, if it has a closed route."""
    record, rollout = snapshot.services[key], snapshot.rollouts.get(key)
    is_planned = rollout is not None and rollout.to_revision == record.revision
    if rollout is not None and rollout.state is not RolloutState.COMPLETED:
        earlier = find_last_equivalent(snapshot, key, rollout.from_revision)
    elif is_planned:
        return None
    else:
        earlier = snapshot.service_revision(key, ServiceRevision(record.revision - 1))
    if earlier is None or not any(route.is_closed for route in earlier.spec.dray.ingress):
        return None
    if record.spec.keeps_tasks_of(earlier.spec):
        return None
    # The leader plans an update only if there are tasks to replace.
    is_due = is_planned or any(
        task.slot.service_key == key and task.service_revision <= earlier.revision and not task.stop
        for assignment in snapshot.assignments.values()
        for task in assignment.tasks
    )
    return earlier.spec if is_due else None


def _iter_service_routes(snapshot: Snapshot) -> Iterator[tuple[ServiceKey, IngressRoute]]:
    """Yield all routes. The dashboard's hides a stored one that has its host name.

    Likewise, any other project's route hides a preview's.
    """
    web = find_enabled_web(snapshot)
    if web is not None:
        yield (
            WEB_SERVICE,
            IngressRoute(web.host, 0, body_bytes_max=_WEB_BODY_BYTES_MAX, allow=web.allow),
        )
    keys = sorted(key for key, record in snapshot.services.items() if record.spec.dray.ingress)
    routes = [(key, route) for key in keys for route in list_routes(snapshot, key)]
    previews = {key for key in keys if snapshot.is_preview(key.project)}
    taken = {host for key, route in routes if key not in previews for host in route.hosts}
    for key, route in routes:
        is_hidden = key in previews and not taken.isdisjoint(route.hosts)
        if not is_hidden and (web is None or web.host not in route.hosts):
            yield key, route


def ingress_targets(snapshot: Snapshot) -> tuple[IngressTarget, ...]:
    """Return the routes of all services with their virtual IPs, as many as fit in one message."""
    digest = functools.cache(functools.partial(digest_service_routes, snapshot))
    problems = list_open_route_problems(snapshot)

    def build_target(key: ServiceKey, route: IngressRoute) -> IngressTarget:
        if key == WEB_SERVICE:
            return IngressTarget(key, "", route, digest=digest_web_route(snapshot))
        record = snapshot.services[key]
        is_dead = build_dead_port_key(key, route.port) in problems
        wait_s = DEAD_WAIT_S if is_dead else request_wait_s(record.spec)
        if route.shared_with:  # proxies do not need it, and it counts toward no limit
            route = replace(route, shared_with=())
        auth = route.forward_auth
        auth_record = snapshot.services.get(auth.resolve_service(key.project)) if auth else None
        auth_vip = auth_record.vip if auth_record else ""
        is_stopped = record.spec.is_stopped
        return IngressTarget(key, record.vip, route, wait_s, digest(key), is_stopped, auth_vip)

    all_targets = [build_target(key, route) for key, route in _iter_service_routes(snapshot)]
    all_targets += (
        IngressTarget(WEBHOOK_SERVICE, "", route)
        for _, sync in sorted(snapshot.syncs.items())
        for route in list_webhook_routes(snapshot, sync)
    )
    fitting = _take_smallest_within_bytes(all_targets, target_size_bytes, ROUTES_BYTES_MAX)
    targets = fitting[:ROUTES_PER_MESSAGE_MAX]
    # Without its closed `/admin`, a service's `/` would serve that path.
    omitted = set(all_targets) - set(targets) if len(targets) < len(all_targets) else ()
    exposed = {target.service for target in omitted if is_restricted(target.route)}
    return tuple(target for target in targets if target.service not in exposed)


def build_dead_port_key(service: ServiceKey, port: int) -> ProblemKey:
    """Return what identifies the problem that no task listens on a route's port."""
    return f"dead port {port}", f"{service.project}/{service.service}"


def list_open_route_problems(snapshot: Snapshot) -> set[ProblemKey]:
    """Return the stored problems of routes that have not ended."""
    return {
        (item.topic, item.problem.subject)
        for item in (snapshot.problem_log.problems if snapshot.problem_log else ())
        if item.problem.kind == "route" and not item.problem.ended_unix_s
    }


def digest_service_routes(snapshot: Snapshot, service: ServiceKey) -> bytes:
    """Return what identifies a service's routes and its own certificates; empty: it has none."""
    keys = (snapshot.ingress_keys.get(own.host) for own in list_own_certificates(snapshot, service))
    chains = tuple(key.public for key in keys if key)
    spec = snapshot.services[service].spec
    return digest_routes(list_routes(snapshot, service), chains, is_stopped=spec.is_stopped)


def digest_web_route(snapshot: Snapshot) -> bytes:
    """Return what identifies the dashboard's route and certificate, and its server's settings."""
    web = find_enabled_web(snapshot)
    if web is None:
        return b""
    key = snapshot.ingress_keys.get(web.host, IngressKey(web.host))
    text = repr((web.key_id, web.provider, web.allow, key.public))
    return hashlib.sha256(text.encode()).digest()[:8]


@functools.lru_cache(ROUTES_PER_MESSAGE_MAX)
def digest_routes(
    routes: tuple[IngressRoute, ...], chains: tuple[bytes, ...] = (), *, is_stopped: bool = False
) -> bytes:
    """Return what identifies routes and certificate chains to this leader; empty: no routes."""
    text = repr((routes, chains, is_stopped))
    return hashlib.sha256(text.encode()).digest()[:8] if routes else b""


def list_own_certificates(snapshot: Snapshot, service: ServiceKey) -> list[RequiredCertificate]:
    """Return the certificates that a service's routes take from secrets."""
    return [
        _required_certificate_from_secret(snapshot, service.project, host, route.certificate)
        for route in snapshot.services[service].spec.dray.ingress
        if route.certificate and route.scheme is IngressScheme.HTTPS
        for host in route.hosts
    ]


def target_size_bytes(target: IngressTarget) -> int:
    """Return an upper bound on a route's encoded size; only its page may not be ASCII."""
    service, route = target.service, lock_route(target.route)
    pairs = chain.from_iterable((*route.users, *route.headers))
    texts = [service.project, service.service, target.vip, route.path, route.certificate]
    if auth := route.forward_auth:
        texts += (auth.service, str(auth.port), auth.path, *auth.headers, _LONGEST_VIP)
    page_bytes = 5 + len(route.unavailable_page.encode()) if route.unavailable_page else 0
    fixed_bytes = 50 + _ALLOW_ENTRY_BYTES * len(route.allow)
    return fixed_bytes + page_bytes + sum(5 + len(text) for text in (*texts, *route.hosts, *pairs))


def required_certificates(snapshot: Snapshot) -> dict[str, RequiredCertificate]:
    """Return the certificates that routes need, by host name; none without proxies."""
    acme = acme_settings(snapshot)
    if acme is None:
        return {}
    by_host: dict[str, RequiredCertificate] = {}
    guests = {
        (project, borrowed.name)
        for project, record in snapshot.projects.items()
        for borrowed in record.borrowed
        if borrowed.kind == "host"
    }
    for key, route in _iter_service_routes(snapshot):
        if route.scheme is not IngressScheme.HTTPS:
            continue
        for host in route.hosts:
            if (key.project, host) in guests and host in by_host and by_host[host].project:
                continue  # the owner's certificate comes first
            if route.certificate:  # a name's own certificate counts for all of its routes
                by_host[host] = _required_certificate_from_secret(
                    snapshot, key.project, host, route.certificate
                )
            elif host not in by_host:
                by_host[host] = RequiredCertificate(
                    host, acme_issuer(acme) if is_public(host) else LOCAL_ISSUER
                )
    return by_host


def order_by_project_turns(
    snapshot: Snapshot, due: Iterable[RequiredCertificate], ongoing_hosts: Iterable[str]
) -> list[RequiredCertificate]:
    """Reorder certificates so that projects take turns; an ongoing attempt counts as a turn."""
    routes = _iter_service_routes(snapshot)
    owners = {host: key.project for key, route in routes for host in route.hosts}
    turns = Counter(owners.get(host) for host in ongoing_hosts)
    ranked = []
    for certificate in due:
        owner = owners.get(certificate.host)
        turns[owner] += 1
        ranked.append((turns[owner], certificate))
    return [certificate for _, certificate in sorted(ranked, key=lambda pair: pair[0])]


def route_statuses(snapshot: Snapshot) -> tuple[RouteStatus, ...]:
    """Return the status of all routes and their certificates, as the API reports it."""
    required, keys, statuses = required_certificates(snapshot), snapshot.ingress_keys, []
    for service, route in _iter_service_routes(snapshot):
        failed = (name for name in route.hosts if name in keys and keys[name].problem)
        host = next(failed, route.host)  # each redirecting host has its own certificate
        needed = required.get(host) if route.scheme is IngressScheme.HTTPS else None
        key = keys.get(host) if needed else None
        if needed is None or key is None:
            statuses.append(RouteStatus(service, route, needed.issuer if needed else ""))
        else:
            statuses.append(RouteStatus(service, route, key.issuer, key.ends_unix_s, key.problem))
    return tuple(statuses[:ROUTES_PER_MESSAGE_MAX])


def _required_certificate_from_secret(
    snapshot: Snapshot, project: str, host: str, name: str
) -> RequiredCertificate:
    record = snapshot.projects.get(project)
    secret = next(
        (
            content
            for content in (record.contents if record else ())
            if content.kind is ContentKind.SECRET and content.key == name
        ),
        None,
    )
    digest = "" if secret is None else secret.digest.hex()[:_DIGEST_PREFIX_CHARS]
    issuer = f"secret {project}/{name} {digest}".rstrip()
    return RequiredCertificate(host, issuer, project, secret)


def select_served_keys(snapshot: Snapshot) -> Iterator[IngressKey]:
    """Yield the stored certificates that routes need.

    A certificate is served until its replacement is issued, but one from a project's secret only
    while that project has a route on the name.
    """
    routes = _iter_service_routes(snapshot)
    routed = {(service.project, host) for service, route in routes for host in route.hosts}
    for host in required_certificates(snapshot):
        key = snapshot.ingress_keys.get(host)
        if key is None:
            continue
        source, _, secret = (key.certificate_issuer or key.issuer).partition(" ")
        if source != "secret" or (secret.partition("/")[0], host) in routed:
            yield key


def certificates_within_size_limit(keys: Iterable[IngressKey]) -> tuple[IngressCertificate, ...]:
    """Return as many certificates as fit in one message, with their decrypted keys."""
    certificates = [IngressCertificate(key.public, key.private_key, key.name) for key in keys]
    return _take_smallest_within_bytes(
        certificates,
        lambda certificate: (
            len(certificate.chain) + len(certificate.private_key) + len(certificate.host)
        ),
        CERTIFICATES_BYTES_MAX,
    )


def _take_smallest_within_bytes[T](
    items: Iterable[T], size_bytes: Callable[[T], int], bytes_max: int
) -> tuple[T, ...]:
    """Return as many items as fit, smallest first, so that a large one cannot crowd out others."""
    taken: list[T] = []
    for item in sorted(items, key=size_bytes):
        bytes_max -= size_bytes(item)
        if bytes_max < 0:
            break
        taken.append(item)
    return tuple(taken)


def request_wait_s(spec: ServiceSpec) -> int:
    """Return the time that the service may need to stop a container and start the next one.

    That is the longest gap in a stop-first update or a restart, and covers scaling from zero.
    """
    container = spec.task.container
    start_s = max(START_MIN_S, _time_until_unhealthy_s(container.healthcheck))
    return math.ceil(min(container.stop_grace_s + start_s, WAIT_MAX_S))


def _time_until_unhealthy_s(check: Healthcheck | None) -> float:
    """Return how long a new container may fail its health check; an image's own is unknown."""
    if check is None or check.kind is HealthcheckKind.DISABLED:
        return 0.0
    interval_s = check.interval_s or _DOCKER_HEALTH_INTERVAL_S
    return (check.start_period_s or 0.0) + interval_s * (check.retries or _DOCKER_HEALTH_RETRIES)
