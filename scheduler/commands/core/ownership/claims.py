"""Lists the cluster-wide names that projects use, and finds the owner of each.

The first project that defines a name owns it. Later users store that owner in their own record, so
it stays the owner while it is removed and deployed again.
"""

from __future__ import annotations

import enum
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Final, NamedTuple

from dray.compose.schema.xdray_keys import LIST_LENGTH_MAX
from dray.errors import ResourceExhausted
from dray.model import IngressRoute, ProjectSpec, ServiceSpec
from dray.scheduler.access.core.permissions import matches_project_patterns, may_change, may_see
from dray.scheduler.access.core.policy.enforcement import build_preview_tenant
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import has_placeholders, swarm_service_name
from dray.views import Role, User

# For Docker's clients, which cannot send `x-dray`.
_SHARED_WITH_LABEL: Final = "dray.shared_with"
_COMPARISONS_MAX: Final = 1_000_000  # of names in one write, about a second
_LEADING_SERVICE_NAME: Final = re.compile(r"{{\s*\.(Service|Task)\.Name\s*}}")


class ClaimKind(enum.StrEnum):
    """The kinds of cluster-wide names. The values are stored."""

    NETWORK = "network"
    VOLUME = "volume"
    CONFIG = "config"
    SECRET = "secret"  # noqa: S105 - a kind
    HOST = "host"


@dataclass(frozen=True, slots=True)
class Claim:
    """A project's use of a name.

    Attributes:
        kind: What the name is of.
        name: The full name. In a volume's, `*` is a placeholder; in a host's, one label.
        key: The entry's key, or the route's service; empty: a volume's data on a node.
        is_external: The project does not define it.
        shared_with: Patterns of the projects that it consents to.
        route: The route of a host name.
    """

    project: str
    kind: ClaimKind
    name: str
    key: str = ""
    is_external: bool = False
    shared_with: tuple[str, ...] = ()
    route: IngressRoute | None = None

    @property
    def field(self) -> str:
        """Its path in the Compose file."""
        return f"services.{self.key}.x-dray.ingress" if self.route else f"{self.kind}s.{self.key}"

    @property
    def is_pattern(self) -> bool:
        """Whether it stands for many names."""
        return "*" in self.name and self.kind in (ClaimKind.VOLUME, ClaimKind.HOST)

    def is_shared_with(self, project: str) -> bool:
        """Return whether it consents to a project."""
        return matches_project_patterns(project, self.shared_with)


class Owner(NamedTuple):
    """A project, and the name or pattern that it owns."""

    project: str
    name: str


def list_resource_claims(spec: ProjectSpec) -> Iterator[Claim]:
    """Yield the claims of a project's networks, volumes, configs and secrets."""
    for kind, entries in (
        (ClaimKind.NETWORK, spec.networks),
        (ClaimKind.VOLUME, spec.volumes),
        (ClaimKind.CONFIG, spec.configs),
        (ClaimKind.SECRET, spec.secrets),
    ):
        for entry in entries:
            name = entry.name
            if kind is ClaimKind.VOLUME and has_placeholders(name):
                name = _convert_template_to_pattern(spec.name, name)
            labeled = dict(entry.labels).get(_SHARED_WITH_LABEL, "").replace(",", " ").split()
            shared_with = (*entry.shared_with, *labeled[:LIST_LENGTH_MAX])
            yield Claim(spec.name, kind, name, entry.key, entry.external, shared_with)


def list_host_claims(project: str, services: Iterable[ServiceSpec]) -> Iterator[Claim]:
    """Yield a claim for each host name of each route."""
    for service in services:
        for route in service.dray.ingress:
            for host in route.hosts:
                yield Claim(
                    project, ClaimKind.HOST, host, service.name, False, route.shared_with, route
                )


def _convert_template_to_pattern(project: str, template: str) -> str:
    """Return "PREFIX*SUFFIX", which matches every expansion: labels can make a placeholder any."""
    prefix, suffix = template.partition("{{")[0], template.rpartition("}}")[2]
    if _LEADING_SERVICE_NAME.match(template, len(prefix)):
        prefix += swarm_service_name(project, "")
    return f"{prefix.strip()}*{suffix.strip()}"


class ClaimIndex:
    """The stored claims of all projects."""

    def __init__(self, snapshot: Snapshot, writer: str) -> None:
        """Index them for the project `writer`. A preview's host names hold only among previews."""
        self._projects = snapshot.projects
        self._pins = snapshot.volume_pins
        self._claims: defaultdict[tuple[ClaimKind, str], list[Claim]] = defaultdict(list)
        self._names_by_group: defaultdict[str, set[str]] = defaultdict(set)
        self._patterns_by_group: defaultdict[str, set[str]] = defaultdict(set)
        self._declared: dict[tuple[str, ClaimKind, str, bool], list[Claim]] = {}
        self._find_owner = cache(self._choose_owner)
        self._comparisons = 0
        is_for_preview = snapshot.is_preview(writer)
        self._lenders = {
            (project, borrowed.kind, borrowed.name): borrowed.owner
            for project, record in snapshot.projects.items()
            for borrowed in record.borrowed
        }
        for claim in _list_stored_claims(snapshot):
            if claim.route and snapshot.is_preview(claim.project) and not is_for_preview:
                continue
            self._claims[claim.kind, claim.name].append(claim)
            if claim.key:
                key = (claim.project, claim.kind, claim.name, claim.is_external)
                self._declared.setdefault(key, []).append(claim)
            for group in (_get_group(claim), claim.kind):
                self._names_by_group[group].add(claim.name)
            # A template such as `{{.Node.ID}}` must not make a project the owner of all volumes.
            if claim.is_pattern and (claim.route or not claim.name.startswith("*")):
                self._patterns_by_group[_get_group(claim)].add(claim.name)

    def find_overlapping(self, claim: Claim) -> list[Claim]:
        """Return other projects' claims that may mean the same object as this one."""
        return [
            other
            for name in self._find_overlapping_names(claim)
            for other in self._claims.get((claim.kind, name), ())
            if other.project != claim.project
        ]

    def find_definitions(self, kind: ClaimKind, owner: Owner) -> list[Claim]:
        """Return the entries or routes by which a project defines a name now."""
        return self._declared.get((owner.project, kind, owner.name, False), [])

    def is_stored(self, claim: Claim) -> bool:
        """Return whether the project already declares this name, in the same way."""
        return (claim.project, claim.kind, claim.name, claim.is_external) in self._declared

    def get_lender(self, claim: Claim) -> str:
        """Return the owner that the project has stored for a name; empty: none."""
        return self._lenders.get((claim.project, claim.kind, claim.name), "")

    def find_owners(self, claim: Claim) -> list[Owner]:
        """Return the owners of what a claim means; a pattern can overlap with several."""
        if self._find_owner(claim.kind, claim.name) == claim.project:
            return [Owner(claim.project, claim.name)]  # whatever has overlapped with it since
        names = self._find_overlapping_names(claim)
        owners = (Owner(self._find_owner(claim.kind, name), name) for name in names)
        return [owner for owner in owners if owner.project]

    def count_comparisons(self, claim: Claim, count: int) -> None:
        """Bound the work of comparing every new claim with every one that it may overlap.

        Raises:
            ResourceExhausted: The write needs too much.
        """
        self._comparisons += count
        if self._comparisons > _COMPARISONS_MAX:
            raise ResourceExhausted(
                f"{claim.field}: too many {claim.kind} names overlap to check their owners",
                hint="add fewer at a time",
                context={"field": claim.field},
            )

    def _choose_owner(self, kind: ClaimKind, name: str) -> str:
        claims = self._claims.get((kind, name), ())
        lenders = {self.get_lender(claim) for claim in claims} - {""}
        candidates = [
            claim for claim in claims if not (claim.is_external or self.get_lender(claim))
        ]

        # There are several only in records that earlier releases wrote, and with leftover data.
        def rank(claim: Claim) -> tuple[object, ...]:
            record = self._projects.get(claim.project)
            pin = None if claim.key else self._pins[VolumeKey(claim.project, name)]
            return (
                claim.project not in lenders,
                not name.startswith(f"{claim.project}_"),
                not claim.key,
                bool(claim.route and claim.route.path),
                pin.since_unix_s if pin else 0.0,
                record.created_unix_s if record else 0.0,
                claim.project,
            )

        return min(candidates, key=rank).project if candidates else min(lenders, default="")

    def _find_overlapping_names(self, claim: Claim) -> list[str]:
        """Return the claim's own name, then the others that overlap with it."""
        by_group = self._names_by_group if claim.is_pattern else self._patterns_by_group
        names = {*by_group.get(_get_group(claim), ()), *self._patterns_by_group.get(claim.kind, ())}
        self.count_comparisons(claim, len(names))
        others = (name for name in names if name != claim.name and overlaps(name, claim.name))
        return [claim.name, *sorted(others)]


def _list_stored_claims(snapshot: Snapshot) -> Iterator[Claim]:
    for record in snapshot.projects.values():
        yield from list_resource_claims(record.spec)
    for key, service in snapshot.services.items():
        if service.spec.dray.ingress:
            yield from list_host_claims(key.project, (service.spec,))
    for pin in snapshot.volume_pins.values():  # they outlive a project, as its data does
        if not (pin.volume.startswith("/") or pin.is_external):
            yield Claim(pin.project, ClaimKind.VOLUME, pin.volume)


def _get_group(claim: Claim) -> str:
    """Return a key that overlapping claims share; just the kind, if it can overlap with any."""
    if claim.route:
        return f".{claim.name.partition('.')[2]}"  # a wildcard matches only one label
    first_word = claim.name.partition("_")[0]
    return claim.kind if claim.is_pattern and "*" in first_word else f"{claim.kind} {first_word}"


def overlaps(one: str, other: str) -> bool:
    """Return whether two different names, at least one a pattern, can mean the same."""
    pattern, name = (one, other) if "*" in one else (other, one)
    prefix, suffix = pattern.partition("*")[0], pattern.rpartition("*")[2]
    if "*" not in name:
        return name.startswith(prefix) and name.endswith(suffix)
    start, end = name.partition("*")[0], name.rpartition("*")[2]
    has_common_start = bool(prefix and start) and (
        start.startswith(prefix) or prefix.startswith(start)
    )
    return has_common_start and (end.endswith(suffix) or suffix.endswith(end))


class WriterRights:
    """The rights of a user who is already authorized to change `project`."""

    def __init__(self, snapshot: Snapshot, project: str, user: str) -> None:
        """An empty `user` is any caller of a cluster without a CA; an unknown one was removed."""
        self._user = snapshot.users.get(user) or User(user, Role.DEPLOYER if user else Role.ADMIN)
        users = list(snapshot.users.values())
        if snapshot.is_preview(project):
            self._user = build_preview_tenant(project)
            users.append(self._user)
        self.project = project
        self.is_tenant = self._user.role is Role.TENANT
        self.is_node_login = bool(self._user.node_id)
        # A node's login is no team: an import must not change what others may deploy.
        self.scoped_users = [
            other
            for other in users
            if other.role.is_project_scoped and (not other.node_id or other is self._user)
        ]

    def may_use(self, owner: str) -> bool:
        """Return whether the user needs no consent of a project."""
        return owner == self.project or may_change(self._user, owner)

    def may_see(self, owner: str) -> bool:
        """Return whether messages may name a project."""
        return may_see(self._user, owner)

    def describe(self, owner: str) -> str:
        """Return "project bank", or "another project" if the user may not see it."""
        return f"project {owner}" if self.may_see(owner) else "another project"

    def is_of_another_team(self, other: str) -> bool:
        """Return whether some user may change the other project, but not this one."""
        return any(
            may_change(user, other) and not may_change(user, self.project)
            for user in self.scoped_users
        )
