"""Defines the stored form of a project's release; docs/concepts/releases.md has the model."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model import ContentRef, ProjectSource, ProjectSpec, ServiceRevision
from dray.views import ReleaseState, TagPin


@dataclass(frozen=True, slots=True)
class ReleasedService:
    """A service of a release, and the revision that brought its content."""

    service: str
    service_revision: ServiceRevision


@dataclass(frozen=True, slots=True)
class ReleaseRecord:
    """One numbered version of a project. Its content never changes.

    Attributes:
        number: The release's number, from 1.
        parts: The project's networks, volumes, configs and backup policies.
        services: The project's services, sorted by name.
        contents: The contents of its configs.
        images: What the project's image names meant.
        source: Its commit, and the files that it was last deployed from; None: unknown.
        created_unix_s: When it was stored.
        by: The user who made it; empty: unknown.
        project_created_unix_s: Tells it from the releases of a removed project of the same name.
        reverted_from: The release whose content it has restored; 0: none.
        changes: What differs from the release before, for people.
        state: How it ended; `DEPLOYING` while it is the newest.
        failed_services: The first services that have failed in it, sorted.
        is_reverted: A user has returned from it, or from one of its services.
        snapshot_id: The snapshot of the replicated volumes from its end; empty: there is none.
        is_incidental: It changes no service: it has only what a run needs, or images that no
            service runs.
    """

    number: int
    parts: ProjectSpec
    services: tuple[ReleasedService, ...] = ()
    contents: tuple[ContentRef, ...] = ()
    images: tuple[TagPin, ...] = ()
    source: ProjectSource | None = None
    created_unix_s: float = 0.0
    by: str = ""
    project_created_unix_s: float = 0.0
    reverted_from: int = 0
    changes: tuple[str, ...] = ()
    state: ReleaseState = ReleaseState.DEPLOYING
    failed_services: tuple[str, ...] = ()
    is_reverted: bool = False
    snapshot_id: str = ""
    is_incidental: bool = False
