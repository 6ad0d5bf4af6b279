"""Says which other projects the author of a project's write may use, and may be told about."""

from __future__ import annotations

from dray.scheduler.access.core.permissions import may_change, may_see
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role, User

__all__ = ["WriterRights"]


class WriterRights:
    """The rights of a user who is already authorized to change `project`."""

    def __init__(self, snapshot: Snapshot, project: str, user: str) -> None:
        """An empty `user` is any caller of a cluster without a CA; an unknown one was removed."""
        self._user = snapshot.users.get(user) or User(user, Role.DEPLOYER if user else Role.ADMIN)
        self.project = project
        self.is_tenant = self._user.role is Role.TENANT
        self.scoped_users = [
            other for other in snapshot.users.values() if other.role.is_project_scoped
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
