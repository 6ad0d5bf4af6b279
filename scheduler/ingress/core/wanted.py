"""Reads from the store which routes there are, and which certificates they need.

A certificate comes from one of three: the authority that `dray ingress enable` names (ACME), for
names that are public; the cluster's own, for others; or a secret of the project.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final, TypeVar

from dray.ingress import PROXY, Acme, acme_of, is_public
from dray.model import ContentKind, ContentRef, IngressRoute, IngressScheme, ServiceKey
from dray.node_messages import IngressCertificate, IngressTarget
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RouteStatus

__all__ = [
    "CERTIFICATES_BYTES_MAX",
    "LOCAL",
    "TARGETS_BYTES_MAX",
    "TARGETS_MAX",
    "Wanted",
    "acme_issuer",
    "acme_settings",
    "fitting",
    "route_statuses",
    "target_size_bytes",
    "targets",
    "wanted",
]

_T = TypeVar("_T")

LOCAL: Final = "local"
"""What issues certificates for names that are not public: the cluster's own authority."""
CERTIFICATES_BYTES_MAX: Final = 2_700_000  # of one message, whose limit is 4 MiB: about 1,000
TARGETS_BYTES_MAX: Final = 1_400_000  # of the same message: 10,000 usual routes
TARGETS_MAX: Final = 10_000  # items of one list on the wire
_DIGEST_DIGITS: Final = 12


@dataclass(frozen=True, slots=True)
class Wanted:
    """A certificate that a route needs.

    Attributes:
        host: The name that it is for.
        issuer: Who is to issue it, as `IngressKey.issuer` has it.
        project: Whose secret has it, or is said to; empty: no secret has.
        secret: That secret; None: it is not there, or no secret has it.
    """

    host: str
    issuer: str
    project: str = ""
    secret: ContentRef | None = None


def acme_settings(snapshot: Snapshot) -> Acme | None:
    """Return the authority for public names; None: the cluster has no proxies."""
    record = snapshot.projects.get(PROXY.project)
    return None if record is None or record.is_removing else acme_of(record.spec)


def acme_issuer(acme: Acme) -> str:
    """Return what a record says of certificates from an authority."""
    return f"acme {acme.url}"


def _routes(snapshot: Snapshot) -> Iterator[tuple[ServiceKey, IngressRoute]]:
    for key in sorted(key for key, record in snapshot.services.items() if record.spec.dray.ingress):
        for route in snapshot.services[key].spec.dray.ingress:
            yield key, route


def targets(snapshot: Snapshot) -> tuple[IngressTarget, ...]:
    """Return the routes of all services, and where they lead, as many as one message holds."""
    found = [
        IngressTarget(key, snapshot.services[key].vip, route) for key, route in _routes(snapshot)
    ]
    return _fitting(found, target_size_bytes, TARGETS_BYTES_MAX)[:TARGETS_MAX]


def target_size_bytes(target: IngressTarget) -> int:
    """Return what a route takes of a message, at most; all of its texts are ASCII."""
    service, route = target.service, target.route
    pairs = chain.from_iterable((*route.users, *route.headers))
    texts = (service.project, service.service, target.vip, route.path, route.certificate)
    return 40 + sum(5 + len(each) for each in (*texts, *route.hosts, *pairs))


def wanted(snapshot: Snapshot) -> dict[str, Wanted]:
    """Return the certificates that routes need, by host name; none without proxies."""
    acme = acme_settings(snapshot)
    if acme is None:
        return {}
    found: dict[str, Wanted] = {}
    for key, route in _routes(snapshot):
        if route.scheme is not IngressScheme.HTTPS:
            continue
        for host in route.hosts:
            if route.certificate:  # a name's own certificate counts for all of its routes
                found[host] = _from_secret(snapshot, key.project, host, route.certificate)
            elif host not in found:
                found[host] = Wanted(host, acme_issuer(acme) if is_public(host) else LOCAL)
    return found


def route_statuses(snapshot: Snapshot) -> tuple[RouteStatus, ...]:
    """Return all routes with their certificates, for people."""
    asked, keys, found = wanted(snapshot), snapshot.ingress_keys, []
    for service, route in _routes(snapshot):
        failed = (each for each in route.hosts if each in keys and keys[each].problem)
        host = next(failed, route.host)  # one that sends clients to the first has its own
        needed = asked.get(host) if route.scheme is IngressScheme.HTTPS else None
        key = keys.get(host) if needed else None
        if needed is None or key is None:
            found.append(RouteStatus(service, route, needed.issuer if needed else ""))
        else:
            found.append(RouteStatus(service, route, key.issuer, key.ends_unix_s, key.problem))
    return tuple(found[:TARGETS_MAX])


def _from_secret(snapshot: Snapshot, project: str, host: str, name: str) -> Wanted:
    record = snapshot.projects.get(project)
    secret = next(
        (
            each
            for each in (record.contents if record else ())
            if each.kind is ContentKind.SECRET and each.key == name
        ),
        None,
    )
    digest = "" if secret is None else secret.digest.hex()[:_DIGEST_DIGITS]
    issuer = f"secret {project}/{name} {digest}".rstrip()
    return Wanted(host, issuer, project, secret)


def fitting(keys: Iterable[IngressKey]) -> tuple[IngressCertificate, ...]:
    """Return certificates for proxies, as many as one message holds; keys in the clear."""
    found = [IngressCertificate(key.public, key.private_key) for key in keys]
    return _fitting(
        found, lambda each: len(each.chain) + len(each.private_key), CERTIFICATES_BYTES_MAX
    )


def _fitting(
    items: Iterable[_T], size_bytes: Callable[[_T], int], bytes_max: int
) -> tuple[_T, ...]:
    """Return as many items as fit, the smallest first: a large one is in nobody's way."""
    found: list[_T] = []
    for item in sorted(items, key=size_bytes):
        bytes_max -= size_bytes(item)
        if bytes_max < 0:
            break
        found.append(item)
    return tuple(found)
