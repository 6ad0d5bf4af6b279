"""Decides who may change single options of a sync, and which credentials it then keeps."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from dray.errors import PermissionDenied
from dray.scheduler.features.sync.core.remote import parse_remote
from dray.scheduler.features.sync.core.rights import authorize_sync, is_admin
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.utils.partial_update import merge_changes
from dray.views import SyncCredentials, SyncSpec

_NO_CREDENTIALS: Final = SyncCredentials()
_SERVER_CREDENTIALS: Final = ("username", "password", "ca_certificates", "ssh_key", "known_hosts")


@dataclass(frozen=True, slots=True)
class SyncChange:
    """The fields of `UpdateSyncRequest`."""

    spec: SyncSpec
    credentials: SyncCredentials
    changed: Collection[str]
    user: str = ""


@dataclass(frozen=True, slots=True)
class SyncSettings:
    """What a user sets of a sync.

    Attributes:
        credentials_user: As in `SyncRecord`.
    """

    spec: SyncSpec
    credentials: SyncCredentials
    user: str
    credentials_user: str


def merge_sync(
    snapshot: Snapshot, old: SyncRecord, stored: SyncCredentials, change: SyncChange, caller: str
) -> SyncSettings:
    """Return a sync's settings after a change. Another server gets none of the old one's login.

    Raises:
        PermissionDenied: The caller would use the rights or the credentials of another user.
    """
    if caller and not (caller in snapshot.users and is_admin(snapshot.users[caller])):
        _check_is_own(old, stored, caller)
    if not change.user or old.user == caller == change.user:
        authorize_sync(snapshot, old)  # a new user with a removed one's name inherits nothing
    spec = merge_changes(old.spec, change.spec, change.changed)
    if parse_remote(spec.url) != parse_remote(old.spec.url):
        stored = merge_changes(stored, _NO_CREDENTIALS, _SERVER_CREDENTIALS)
    given = merge_changes(_NO_CREDENTIALS, change.credentials, change.changed)
    return SyncSettings(
        spec,
        merge_changes(stored, change.credentials, change.changed),
        change.user or old.user,
        caller if _grants_access(given) else old.credentials_user,
    )


def has_lost_login(before: SyncCredentials, after: SyncCredentials, change: SyncChange) -> bool:
    """Return whether a change of the server has left a sync without the login that it had."""
    had, has = (bool(login.password or login.ssh_key) for login in (before, after))
    return had and not has and not {"password", "ssh_key"} & set(change.changed)


def _grants_access(credentials: SyncCredentials) -> bool:
    """Return whether credentials give access to anything but the sync itself."""
    return bool(
        credentials.password
        or credentials.ssh_key
        or credentials.age_key
        or credentials.registry_logins
    )


def _check_is_own(sync: SyncRecord, stored: SyncCredentials, caller: str) -> None:
    hint = "ask an admin, or replace it with your own: `dray sync add --replace`"
    if sync.user != caller:
        raise PermissionDenied(f"the sync of {sync.project} deploys as another user", hint=hint)
    # With another URL, branch or file, they would open what their owner never offered.
    if _grants_access(stored) and sync.credentials_user != caller:
        raise PermissionDenied(
            f"the sync of {sync.project} may have another user's credentials", hint=hint
        )
