"""Drafts the writes that add and revoke deploy keys, and that record their use."""

from __future__ import annotations

import dataclasses
from typing import Final

from dray.errors import AlreadyExists, FailedPrecondition, InvalidRequest, NotFound
from dray.model import StoreRevision
from dray.scheduler.access.core.ca_rotation import active_cas, ca_id_of
from dray.scheduler.access.core.deploy_keys import list_valid_keys
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CA_KEY, deploy_key_key, user_key
from dray.scheduler.store.core.records import DeployKeyRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Put, Txn
from dray.views import CreateDeployKeyResponse, DeployKey, RemoveDeployKeyResponse

KEYS_MAX: Final = 200  # each is a CA that the schedulers name in every handshake
_KEYS_PER_USER_MAX: Final = 20  # they are deleted in the transaction that removes the user
_DESCRIPTION_CHARS_MAX: Final = 100
_LAST_USE_PRECISION_S: Final = 60.0


def add_key(snapshot: Snapshot, key: DeployKey, certificate: bytes, call: WriteContext) -> Draft:
    """Add a deploy key that pins the signing CA, and delete keys that have lost their user.

    Raises:
        InvalidRequest: The description is malformed.
        NotFound: The user does not exist.
        AlreadyExists: The certificate is already trusted.
        FailedPrecondition: There are too many keys.
    """
    assert snapshot.authority is not None, "certificates without a CA"
    if len(key.description) > _DESCRIPTION_CHARS_MAX or not key.description.isprintable():
        raise InvalidRequest(
            f"a description is one line of at most {_DESCRIPTION_CHARS_MAX} characters"
        )
    user = snapshot.users.get(key.user)
    if user is None:
        raise NotFound("there is no such user", hint="`dray user add` adds them first")
    if key.key_id in snapshot.deploy_keys or key.key_id in snapshot.tokens:
        raise AlreadyExists("this certificate already belongs to a deploy key or a token")
    valid = {record.key.key_id: record for record in list_valid_keys(snapshot)}
    own_count = sum(record.key.user == user.name for record in valid.values())
    if len(valid) >= KEYS_MAX or own_count >= _KEYS_PER_USER_MAX:
        raise FailedPrecondition(
            f"a user can have {_KEYS_PER_USER_MAX} deploy keys, and a cluster {KEYS_MAX}",
            hint="revoke unused ones: `dray deploy-key ls`, `dray deploy-key rm`",
        )
    ca = active_cas(snapshot.authority, call.now_unix_s)[0]
    key = dataclasses.replace(
        key, authority_id=ca_id_of(ca), created_unix_s=call.now_unix_s, created_by=call.user
    )
    record = DeployKeyRecord(key, certificate, user.created_unix_s)
    orphans = sorted(snapshot.deploy_keys.keys() - valid.keys())[:_KEYS_PER_USER_MAX]
    path = deploy_key_key(key.key_id)
    return Draft(
        _require_unchanged(snapshot, path, user_key(user.name), CA_KEY),
        (Put(path, encode(record)), *(Delete(deploy_key_key(key_id)) for key_id in orphans)),
        dataclasses.replace(snapshot, deploy_keys={**valid, key.key_id: record}),
        CreateDeployKeyResponse(key=key, authority=ca.certificate),
    )


def remove_key(snapshot: Snapshot, key_id: str) -> Draft:
    """Revoke a deploy key. There is no condition, so that logins cannot delay it.

    Raises:
        NotFound: There is none with this id.
    """
    remaining = dict(snapshot.deploy_keys)
    if remaining.pop(key_id, None) is None:
        raise NotFound("there is no such deploy key", hint="`dray deploy-key ls` lists them")
    after = dataclasses.replace(snapshot, deploy_keys=remaining)
    return Draft((), (Delete(deploy_key_key(key_id)),), after, RemoveDeployKeyResponse())


def delete_keys_of_user(snapshot: Snapshot, name: str) -> list[Delete]:
    """Return the operations that delete a user's deploy keys."""
    ids = [key_id for key_id, record in snapshot.deploy_keys.items() if record.key.user == name]
    return [Delete(deploy_key_key(key_id)) for key_id in ids[:_KEYS_PER_USER_MAX]]


def record_use(snapshot: Snapshot, record: DeployKeyRecord, now_unix_s: float) -> Txn | None:
    """Return the write that records a login; None if a recent one is recorded.

    Its condition keeps it from restoring a key that was revoked meanwhile.
    """
    if abs(now_unix_s - record.key.used_unix_s) < _LAST_USE_PRECISION_S:
        return None
    used = dataclasses.replace(record, key=dataclasses.replace(record.key, used_unix_s=now_unix_s))
    path = deploy_key_key(record.key.key_id)
    return Txn(_require_unchanged(snapshot, path), (Put(path, encode(used)),))


def _require_unchanged(snapshot: Snapshot, *paths: str) -> tuple[Compare, ...]:
    return tuple(
        Compare(path, CompareField.MOD_REVISION, snapshot.mod_revisions.get(path, StoreRevision(0)))
        for path in paths
    )
