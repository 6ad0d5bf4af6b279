"""Leaves out of the proxy's configuration only the routes and certificates that it rejects.

Caddy loads a configuration whole or not at all, and its errors name no project. So a rejected one
is split into parts, the routes of one service or one certificate, and the offenders are found by
bisection with dry runs.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from dray.cluster.node_messages import (
    IngressCertificate,
    IngressConfig,
    IngressTarget,
    LoadedRoutes,
)
from dray.cluster.route_locks import is_restricted
from dray.model import IngressScheme, ServiceKey

# With so many offenders, a project's other failing parts are rejected in groups. This bounds the
# dry runs for which other projects wait.
OFFENDERS_PER_PROJECT_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class Part:
    """All routes of one service, or one certificate.

    A service's routes stay together: without `/admin` and its password, `/` would serve that path.

    Attributes:
        services: The service of the routes, or those that the certificate is for.
    """

    targets: tuple[IngressTarget, ...] = ()
    certificate: IngressCertificate | None = None
    services: frozenset[ServiceKey] = frozenset()

    @property
    def name(self) -> ServiceKey | str:
        """Identifies the part across configurations."""
        return self.certificate.host if self.certificate else self.targets[0].service


Search: TypeAlias = Generator[IngressConfig, str | None, dict[Part, str]]
"""Yields configurations for dry runs, gets each one's error or None, and returns the offenders."""


def split_config(config: IngressConfig) -> list[Part]:
    """Return the parts of a configuration."""
    routes: defaultdict[ServiceKey, list[IngressTarget]] = defaultdict(list)
    users: defaultdict[str, set[ServiceKey]] = defaultdict(set)
    suppliers: defaultdict[str, set[ServiceKey]] = defaultdict(set)
    for target in config.targets:
        routes[target.service].append(target)
        for host in target.route.hosts if target.route.scheme is IngressScheme.HTTPS else ():
            (suppliers if target.route.certificate else users)[host].add(target.service)
    return [
        *(Part(tuple(targets), None, frozenset({key})) for key, targets in routes.items()),
        *(
            Part((), certificate, frozenset(suppliers[certificate.host] or users[certificate.host]))
            for certificate in config.certificates
        ),
    ]


def _join_parts(config: IngressConfig, parts: Sequence[Part]) -> IngressConfig:
    return replace(
        config,
        targets=tuple(target for part in parts for target in part.targets),
        certificates=tuple(part.certificate for part in parts if part.certificate),
    )


def omit_rejected(
    wanted: IngressConfig, loaded: IngressConfig, rejected: Mapping[Part, str]
) -> IngressConfig:
    """Return the configuration to load; a rejected part keeps its loaded version, if it can."""
    if not rejected:
        return wanted
    previous = {part.name: part for part in split_config(loaded) if part not in rejected}
    parts = []
    for part in split_config(wanted):
        if part not in rejected:
            parts.append(part)
        elif (old := previous.get(part.name)) and _can_stand_in(old, part):
            parts.append(old)
    return _join_parts(wanted, parts)


def _can_stand_in(old: Part, new: Part) -> bool:
    """Return whether an old part is as closed, and uses no name or address of another project."""
    old_claims, new_claims = (
        {(target.vip, claim) for target in part.targets for claim in target.route.claims}
        for part in (old, new)
    )
    return old_claims <= new_claims and old.services <= new.services and _is_as_closed(old, new)


def _is_as_closed(old: Part, new: Part) -> bool:
    """Return whether an old part has each restriction of the new one."""
    old_restrictions, new_restrictions = (
        {
            (target.route.url, target.route.allow, target.route.forward_auth, target.auth_vip)
            for target in part.targets
            if is_restricted(target.route)
        }
        for part in (old, new)
    )
    return new_restrictions <= old_restrictions


def omit_newly_closed(loaded: IngressConfig, wanted: IngressConfig) -> IngressConfig:
    """Return the loaded configuration without the services whose restrictions have changed."""
    newest = {part.name: part for part in split_config(wanted)}
    parts = (
        part for part in split_config(loaded) if _is_as_closed(part, newest.get(part.name, part))
    )
    return _join_parts(loaded, list(parts))


def find_rejected_parts(config: IngressConfig, loaded: IngressConfig) -> Search:
    """Search a rejected configuration for its offenders.

    Each dry run adds parts to those that have passed, and loaded parts go first. So of two that are
    rejected only together, the newer one is the offender.
    """
    known = set(split_config(loaded))
    parts = sorted(split_config(config), key=lambda part: sorted(part.services))
    groups = [[part for part in parts if (part in known) is is_old] for is_old in (False, True)]
    passed: list[Part] = []
    rejected: dict[Part, str] = {}
    counts: Counter[frozenset[str]] = Counter()
    while groups:
        if not (group := groups.pop()):
            continue
        error = yield _join_parts(config, [*passed, *group])
        projects = frozenset(key.project for part in group for key in part.services)
        is_over_limit = len(projects) == 1 and counts[projects] >= OFFENDERS_PER_PROJECT_MAX
        if error is None:
            passed += group
        elif len(group) == 1 or is_over_limit:
            rejected |= dict.fromkeys(group, error)
            counts[projects] += 1
        else:
            groups += [group[len(group) // 2 :], group[: len(group) // 2]]
    return rejected


def list_loaded_routes(
    wanted: IngressConfig, rejected: Mapping[Part, str]
) -> tuple[LoadedRoutes, ...]:
    """Return each service's result, once the proxy has loaded all but the rejected parts."""
    errors = {
        key: f"the certificate of {part.name}: {error}" if part.certificate else error
        for part in (split_config(wanted) if rejected else ())
        if (error := rejected.get(part))
        for key in part.services
    }
    digests = {target.service: target.digest for target in wanted.targets}
    return tuple(LoadedRoutes(key, digest, errors.get(key, "")) for key, digest in digests.items())
