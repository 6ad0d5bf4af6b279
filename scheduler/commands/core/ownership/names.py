"""Refuses names that another project owns, unless the user has rights to it or it consents."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from itertools import groupby
from typing import Final

from dray.errors import AlreadyExists, PermissionDenied
from dray.model import ContentKind, ContentRef, ProjectSpec
from dray.names import is_project_name
from dray.scheduler.access.core.permissions import matches_project_patterns
from dray.scheduler.access.core.policy.enforcement import check_tenant_volume
from dray.scheduler.commands.core.ownership.claims import (
    Claim,
    ClaimIndex,
    ClaimKind,
    Owner,
    WriterRights,
    list_resource_claims,
    overlaps,
)
from dray.scheduler.commands.core.ownership.routes import (
    check_new_route,
    check_not_shadowed,
    identify_route,
)
from dray.scheduler.store.core.records import BorrowedName
from dray.scheduler.store.core.snapshot import Snapshot

_ROUTE_COST: Final = 25  # comparing two routes takes as long as this many pairs of names


class NameOwnership:
    """Decides about the names in one user's write to one project."""

    def __init__(self, snapshot: Snapshot, project: str, user: str) -> None:
        self._snapshot = snapshot
        self._project = project
        self._user = user
        self._rights = WriterRights(snapshot, project, user)

    @cached_property
    def _index(self) -> ClaimIndex:
        return ClaimIndex(self._snapshot, self._project)

    def check_claims(self, claims: Iterable[Claim]) -> None:
        """Refuse names that the project may not use.

        Raises:
            PermissionDenied: One is another project's, or a tenant names what no project owns.
            AlreadyExists: Another project uses one, and would get this project's data or requests.
        """
        by_name: dict[tuple[object, ...], list[Claim]] = {}
        for claim in claims:
            by_name.setdefault((claim.kind, claim.name, claim.is_external), []).append(claim)
        for same_name in by_name.values():
            self._check_name(same_name)

    def _check_name(self, claims: Sequence[Claim]) -> None:
        claim = claims[0]
        is_stored, owners = self._index.is_stored(claim), self._index.find_owners(claim)
        own = self._index.find_definitions(claim.kind, Owner(self._project, claim.name))
        stored = {identify_route(old) for old in own if old.route}
        new_routes = [new for new in claims if new.route and identify_route(new) not in stored]
        is_unchanged = is_stored and not new_routes
        # A node's scripts keep what an admin has imported, and Docker lets them join any network.
        is_kept = self._rights.is_node_login and (
            is_unchanged or (claim.kind is ClaimKind.NETWORK and claim.is_external)
        )
        for project, names in groupby(sorted(owners), key=lambda owner: owner.project):
            if not (is_kept or self._rights.may_use(project)) and not self._has_consent(
                claim.kind, names, is_unchanged=is_unchanged
            ):
                raise self._build_refusal(claim, project)
        if is_unchanged:
            return
        is_owner = bool(owners) and all(owner.project == self._project for owner in owners)
        if not claim.route:
            if all(owner.name != claim.name for owner in owners):
                self._check_prefix(claim, owners)
            if not claim.is_external and not is_owner:
                self._check_earlier_users(claims, is_unowned=not owners)
        elif self._rights.scoped_users:  # else every writer has rights to every project
            others = self._index.find_overlapping(claim)
            self._index.count_comparisons(claim, _ROUTE_COST * len(new_routes) * len(others))
            for route in new_routes:
                check_new_route(route, stored, others, self._rights, is_owner=is_owner)
                if not (is_owner or is_stored):
                    check_not_shadowed(route, others, self._rights)

    def check_volume_write(self, volume: str) -> None:
        """Refuse to move or replace another project's volume; its consent covers only mounts.

        Raises:
            PermissionDenied: The user has no rights to the owner, or is a tenant who may not use
                the volume.
        """
        check_tenant_volume(self._snapshot, self._user, self._project, volume)
        for owner in self._index.find_owners(Claim(self._project, ClaimKind.VOLUME, volume)):
            if not self._rights.may_use(owner.project):
                raise PermissionDenied(
                    f"volume {volume} belongs to {self._rights.describe(owner.project)}",
                    hint="only a user of that project can move or restore it",
                )

    def list_borrowed(self, claims: Iterable[Claim]) -> tuple[BorrowedName, ...]:
        """Return the owners to store with a project that has these claims."""
        by_name = {(claim.kind.value, claim.name): claim for claim in claims}
        lenders = {key: self._find_lender(claim) for key, claim in by_name.items()}
        return tuple(BorrowedName(*key, owner) for key, owner in sorted(lenders.items()) if owner)

    def can_race(self, claim: Claim) -> bool:
        """Return whether a concurrent write to another project could invalidate the check."""
        is_unambiguous = claim.name.rpartition("_")[0] == self._project == claim.name.split("_")[0]
        is_safe = is_unambiguous and not self._rights.scoped_users
        return not is_safe and not self._index.is_stored(claim)

    def find_content_sources(self, spec: ProjectSpec) -> list[tuple[str, ContentRef]]:
        """Return the project and content to copy for each external config and secret.

        Without a source, a project keeps the copy that it has.

        Raises:
            PermissionDenied: It has no copy, and may not get one.
        """
        sources = []
        for claim in list_resource_claims(spec):
            if not claim.is_external or claim.kind not in (ClaimKind.CONFIG, ClaimKind.SECRET):
                continue
            if not self._index.is_stored(claim):
                self._check_name([claim])
            if source := self._choose_source(claim):
                wanted = (ContentKind[claim.kind.name], source.key)
                refs = self._snapshot.projects[source.project].contents
                sources += [(source.project, ref) for ref in refs if (ref.kind, ref.key) == wanted]
        return sources

    def _choose_source(self, claim: Claim) -> Claim | None:
        """Return the owner's entry; if that is gone, one of a project that the user may change."""
        others = self._index.find_overlapping(claim)
        for owner in self._index.find_owners(claim):
            definitions = self._index.find_definitions(claim.kind, owner)
            if definitions and owner.project != self._project:
                has_rights = self._rights.may_use(owner.project)
                shared = (entry for entry in definitions if entry.is_shared_with(self._project))
                return definitions[-1] if has_rights else next(shared, None)
        has_copy = self._index.is_stored(claim)
        usable = (
            other
            for other in others
            if self._rights.may_use(other.project) and not (has_copy and other.is_external)
        )
        return min(usable, key=lambda other: (other.is_external, other.project), default=None)

    def _has_consent(self, kind: ClaimKind, names: Iterable[Owner], *, is_unchanged: bool) -> bool:
        """Return whether a project shares all of its names that a claim overlaps with."""
        definitions = {owner.name: self._index.find_definitions(kind, owner) for owner in names}
        if not any(definitions.values()):
            # A removed owner consents to nothing new, but has not withdrawn its consent either.
            return is_unchanged
        shared = [
            name
            for name, entries in definitions.items()
            if any(entry.is_shared_with(self._project) for entry in entries)
        ]
        patterns = [name for name in shared if "*" in name]
        return all(
            name in shared if entries else any(overlaps(pattern, name) for pattern in patterns)
            for name, entries in definitions.items()
        )

    def _find_lender(self, claim: Claim) -> str:
        owners = [
            owner
            for owner in self._index.find_owners(claim)
            if owner.name == claim.name or not claim.is_pattern
        ]
        if not owners or owners[0].project == self._project:
            return ""
        lender = owners[0].project
        is_defined = any(self._index.find_definitions(claim.kind, owner) for owner in owners)
        takes_over = not (is_defined or claim.is_external) and self._rights.may_use(lender)
        return "" if takes_over else lender

    def _check_prefix(self, claim: Claim, owners: Collection[Owner]) -> None:
        """Refuse a new name `PROJECT_...` of another project, and for a tenant all but its own.

        The scheduler does not know all volumes on the nodes, but an admin chose a tenant's prefix.
        """
        if not claim.is_pattern and any(owner.project != self._project for owner in owners):
            return  # it matches a template that the project may use
        prefix = self._find_reserved_prefix(claim.name)
        if prefix and not self._rights.may_use(prefix):
            raise self._build_refusal(claim, prefix)
        if self._rights.is_tenant and (not prefix or (claim.is_external and not owners)):
            raise self._build_refusal(claim, "")

    def _find_reserved_prefix(self, name: str) -> str:
        """Return the longest project that a name starts with: a deployed one, or some user's."""
        patterns = [
            pattern
            for user in self._rights.scoped_users
            for pattern in user.projects
            if pattern[:1].isalnum()  # `*` would reserve every name
        ]
        prefix, reserved = "", ""
        for part in name.split("_")[:-1]:
            prefix += part
            if not is_project_name(prefix):
                break
            is_named = prefix in (self._project, *patterns) or prefix in self._snapshot.projects
            if is_named or (not reserved and matches_project_patterns(prefix, patterns)):
                reserved = prefix
            prefix += "_"
        return reserved

    def _check_earlier_users(self, claims: Sequence[Claim], *, is_unowned: bool) -> None:
        """Refuse, even to an admin, to share by accident with a project that had the name first."""
        claim = min(claims, key=lambda entry: entry.name != f"{entry.project}_{entry.key}")
        if not is_unowned and not claim.name.startswith(f"{self._project}_"):
            return  # it names another project's object on purpose
        for other in self._index.find_overlapping(claim):
            is_collision = not other.is_external and all(
                entry.name == f"{entry.project}_{entry.key}" for entry in (claim, other)
            )
            is_trusted = self._rights.may_use(other.project) and not (
                self._rights.is_of_another_team(other.project)
            )
            if is_collision or not (is_trusted or claim.is_shared_with(other.project)):
                sharing = "" if is_collision else ", or list that project in `x-dray.shared_with`"
                raise AlreadyExists(
                    f"{claim.field} would be called {claim.name}, which "
                    f"{self._rights.describe(other.project)} has already",
                    hint=f"give it another `name:`{sharing}",
                    context={"field": claim.field},
                )

    def _build_refusal(self, claim: Claim, owner: str) -> PermissionDenied:
        """Return the error; a tenant cannot tell from it whether a resource exists."""
        subject = f"{claim.field}: {claim.kind} {claim.name[:255]}"
        key = "`shared_with` of its route" if claim.route else "its `x-dray.shared_with`"
        hint = f"the owner must list {self._project} in {key}"
        if claim.route or (owner and self._rights.may_see(owner)):
            message = f"{subject} belongs to {self._rights.describe(owner)}"
        else:
            message = f"{subject} is neither yours nor shared with project {self._project}"
        if not claim.route and not claim.is_external:
            hint = f"use another name that starts with {self._project}_; or {hint}"
        return PermissionDenied(message, hint=hint, context={"field": claim.field})
