"""Decides whether a change of a user takes a right away, which ends that user's open streams."""

from __future__ import annotations

from dray.scheduler.access.core.permissions import RIGHTS_BY_ROLE, matches_project_patterns
from dray.views import Role, User

__all__ = ["has_lost_rights"]


def has_lost_rights(before: User, after: User) -> bool:
    """Return whether `before` has a right, project or allowance that `after` lacks."""
    if not RIGHTS_BY_ROLE[before.role] <= RIGHTS_BY_ROLE[after.role]:
        return True
    if after.role is Role.TENANT and (
        before.role is not Role.TENANT or not set(before.allowed) <= set(after.allowed)
    ):
        return True  # such as a shell in a privileged container
    if not after.role.is_project_scoped or before.projects == after.projects:
        return False
    # `*` is the only wildcard, so a pattern that matches the text of another one covers it.
    return not all(matches_project_patterns(old, after.projects) for old in before.projects)
