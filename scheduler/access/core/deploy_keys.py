"""Decides which deploy keys are valid, and which retired CAs they still depend on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import parse_qsl, urlencode

from dray.access.certificate_info import read_issuer_id
from dray.access.identity import Identity, IdentityKind
from dray.errors import FailedPrecondition, PermissionDenied
from dray.scheduler.access.core.permissions import Caller
from dray.scheduler.store.core.records import DeployKeyRecord
from dray.scheduler.store.core.snapshot import Snapshot

_CROSS_SIGNATURES_MAX: Final = 32  # all are sent in every handshake


def list_valid_keys(snapshot: Snapshot) -> list[DeployKeyRecord]:
    """Return the deploy keys whose users exist."""
    return [record for record in snapshot.deploy_keys.values() if _has_user(snapshot, record)]


def require_valid_key(snapshot: Snapshot, key_id: str) -> DeployKeyRecord:
    """Return a deploy key, or raise PermissionDenied if it or its user was removed."""
    record = snapshot.deploy_keys.get(key_id)
    if record is None or not _has_user(snapshot, record):
        raise PermissionDenied(
            f"the deploy key {key_id} was revoked, or its user was removed",
            hint="an admin creates a new one: `dray deploy-key add USER`",
            context={"caller": key_id},
        )
    return record


def build_session_identity(key_id: str, job_fields: Mapping[str, str]) -> Identity:
    """Return the identity for a login's certificate; any scheduler can log the job from it."""
    return Identity(IdentityKind.DEPLOY_KEY, urlencode({"deploy_key": key_id, **job_fields}))


def authenticate_session(snapshot: Snapshot, identity: Identity, *, has_expired: bool) -> Caller:
    """Return the user that a login's certificate acts as.

    Raises:
        PermissionDenied: Its key was revoked, or it has expired.
    """
    fields = dict(parse_qsl(identity.name))
    name = require_valid_key(snapshot, fields.get("deploy_key", "")).key.user
    if has_expired:
        raise PermissionDenied(
            "this login with a deploy key has expired",
            hint="run the command again",
            context={"caller": name},
        )
    return Caller(Identity(IdentityKind.USER, name), snapshot.users[name], key_login=fields)


def select_needed_cross_signatures(snapshot: Snapshot, chain: Sequence[bytes]) -> tuple[bytes, ...]:
    """Return the start of a chain, back to the oldest CA that a deploy key pins.

    Args:
        chain: Certificates in which each CA signs its successor, newest first.

    Raises:
        FailedPrecondition: The chain would be too long.
    """
    lengths = {read_issuer_id(link): length for length, link in enumerate(chain, start=1)}
    needs = (
        (lengths.get(record.key.authority_id, 0), record.key.key_id)
        for record in list_valid_keys(snapshot)
    )
    length, key_id = max(needs, default=(0, ""))
    if length > _CROSS_SIGNATURES_MAX:
        raise FailedPrecondition(
            f"the deploy key {key_id} cannot outlast {_CROSS_SIGNATURES_MAX} CA rotations",
            hint=f"give its pipeline a new key, then `dray deploy-key rm {key_id}`",
        )
    return tuple(chain[:length])


def _has_user(snapshot: Snapshot, record: DeployKeyRecord) -> bool:
    # Stored keys may have outlived their user. A new user of that name must not get them.
    user = snapshot.users.get(record.key.user)
    return user is not None and user.created_unix_s == record.user_created_unix_s
