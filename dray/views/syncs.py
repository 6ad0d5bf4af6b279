"""Defines the API's messages about syncs, which deploy projects from git branches."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.model.values import StringMap
from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "ListSyncsResponse",
    "PauseSyncResponse",
    "RemoveSyncResponse",
    "RunSyncResponse",
    "SetSyncResponse",
    "Sync",
    "SyncCredentials",
    "SyncSpec",
    "SyncState",
]


class SyncState(enum.Enum):
    """The state of a sync."""

    UNKNOWN = 1
    """There is no leader, so nothing is polled or observed."""
    PENDING = 2
    """A requested run has not finished, or a new commit is being prepared."""
    PROGRESSING = 3
    """The commit is applied, and its services have not converged."""
    SYNCED = 4
    """The branch's newest commit runs, and all services have converged."""
    DRIFTED = 5
    """The project differs from the commit."""
    ROLLED_BACK = 6
    """The commit was rolled back, and is not retried."""
    FAILED = 7
    """A rollout, service or job of the commit has failed."""
    ERROR = 8
    """The branch cannot be fetched, or its commit was refused."""
    PAUSED = 9
    """A user has paused it."""


@dataclass(frozen=True, slots=True)
class SyncSpec:
    """The git branch and the files that a project is deployed from.

    Attributes:
        url: The repository, without a password.
        branch: The branch; by default "main".
        files: Compose files, relative to the repository's root; empty: the usual names there.
        env_files: Files with variables instead of `.env`, relative to the repository's root.
        profiles: Active profiles.
        interval_s: Time between two polls, from 1 s to a day; by default 5 s.
        remove_orphans: Remove the services that a fast-forward commit deletes from the files.
        allow_ignored: Deploy although some keys have no effect.
    """

    url: str
    branch: str = "main"
    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()
    interval_s: float = 5.0
    remove_orphans: bool = False
    allow_ignored: bool = False


@dataclass(frozen=True, slots=True, repr=False)
class SyncCredentials:
    """The secrets of a sync: encrypted at rest, never returned, at most 64 KiB together.

    Attributes:
        username: The user for https; empty: "git".
        password: The password or access token for https.
        ca_certificates: CAs of the https server, PEM; empty: the system's.
        ssh_key: A private key without a passphrase.
        known_hosts: The ssh server's host keys, in OpenSSH's format.
        age_key: The age identities that decrypt SOPS files.
        webhook_secret: Authenticates webhooks; empty: they are refused.
        registry_logins: Entries of Docker's `auths` as JSON, by registry.
    """

    username: str = ""
    password: str = ""
    ca_certificates: str = ""
    ssh_key: str = ""
    known_hosts: str = ""
    age_key: str = ""
    webhook_secret: str = ""
    registry_logins: StringMap = ()


@dataclass(frozen=True, slots=True)
class Sync:
    """A project that follows a git branch, and its status.

    Attributes:
        project: The project.
        spec: What it follows.
        state: Its state.
        user: The user whose rights it has; empty in a cluster without users.
        commit: The last commit that was applied, or needed no change; empty: none.
        head_commit: The newest commit that was seen on the branch; empty: none.
        deployed_unix_s: When the sync last applied the project; 0: never.
        problems: Errors, and why services have not converged; at most 20.
        drift: How the project differs from `commit`; at most 20.
        warnings: Warnings about the files of `commit`; at most 20.
        revision: Store revision of the sync.
    """

    project: str
    spec: SyncSpec
    state: SyncState
    user: str = ""
    commit: str = ""
    head_commit: str = ""
    deployed_unix_s: float = 0.0
    problems: tuple[str, ...] = ()
    drift: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    revision: int = 0


@dataclass(frozen=True, slots=True)
class SetSyncResponse:
    """Confirms that a sync is stored.

    Attributes:
        header: The response header.
        revision: Store revision of the write.
    """

    header: ResponseHeader = NO_HEADER
    revision: int = 0


@dataclass(frozen=True, slots=True)
class ListSyncsResponse:
    """The syncs that the caller may see.

    Attributes:
        header: The response header.
        syncs: Sorted by project; at most 100.
    """

    header: ResponseHeader = NO_HEADER
    syncs: tuple[Sync, ...] = ()


@dataclass(frozen=True, slots=True)
class PauseSyncResponse:
    """Confirms that a sync is paused or resumed.

    Attributes:
        header: The response header.
    """

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class RunSyncResponse:
    """Confirms the request; the sync is pending until it has run.

    Attributes:
        header: The response header.
        revision: Store revision of the write.
    """

    header: ResponseHeader = NO_HEADER
    revision: int = 0


@dataclass(frozen=True, slots=True)
class RemoveSyncResponse:
    """Confirms that a sync is removed.

    Attributes:
        header: The response header.
    """

    header: ResponseHeader = NO_HEADER
