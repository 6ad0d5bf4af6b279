"""Applies a project that has backup policies."""

from __future__ import annotations

from tests.unit.scheduler.commands.cluster import Cluster


class Shop(Cluster):
    """A cluster with the project shop."""

    def apply(self, spec, user="root", **options):
        """Apply a project, and return the kinds of its services' changes."""
        draft = self.draft(user, spec, **options)
        self.snapshot = draft.snapshot_after
        return {change.kind for change in draft.reply.services}

    @property
    def backups(self):
        """The stored policies."""
        return self.snapshot.projects["shop"].spec.backups
