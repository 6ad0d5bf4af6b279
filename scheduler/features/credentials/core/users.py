"""Drafts the writes that create, use and remove join tokens and users."""

from __future__ import annotations

import dataclasses
import re
from typing import Any, Final

from dray.access.allowances import check_allowances
from dray.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    PermissionDenied,
)
from dray.model import StoreRevision
from dray.names import NodeId
from dray.scheduler.access.core.node_logins import NAME_PREFIX
from dray.scheduler.access.core.permissions import RIGHTS_BY_ROLE, Right
from dray.scheduler.access.core.policy.limits import resolve_user_limits
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.credentials.core.deploy_keys import delete_keys_of_user
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import token_key, user_key
from dray.scheduler.store.core.records import TokenRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Operation, Put, Txn
from dray.views import (
    CreateTokenResponse,
    LoginRenewal,
    Quota,
    RemoveTokenResponse,
    RemoveUserResponse,
    Role,
    SetUserResponse,
    TokenKind,
    User,
)

TOKEN_TTL_DEFAULT_S: Final = 86_400.0
_TOKEN_TTL_MIN_S: Final = 60.0
_TOKEN_TTL_MAX_S: Final = 30 * 86_400.0
_TOKENS_MAX: Final = 100  # each is a certificate that every scheduler trusts
_TOKEN_USES_MAX: Final = 1_000
_RENEWALS_MAX: Final = 16  # logins of one user
_USERS_MAX: Final = 1_000
_PROJECT_PATTERNS_MAX: Final = 100
_USER_NAME_PATTERN: Final = re.compile(r"[a-z0-9]([a-z0-9._@-]{0,61}[a-z0-9])?")
_PROJECT_PATTERN: Final = re.compile(r"[a-z0-9*_-]{1,63}")


def add_token(
    snapshot: Snapshot,
    record: TokenRecord,
    authority: bytes,
    call: WriteContext,
    *,
    ttl_s: float | None,
    uses_max: int | None,
) -> Draft:
    """Add a join token; delete used-up ones, and expired ones if the limit is reached.

    Args:
        record: The token, without its times and uses.
        authority: The signing CA, PEM, for the response.
        ttl_s: How long it is valid; None: a day.
        uses_max: How often it can be used; None: unlimited for nodes, once for a user.

    Raises:
        InvalidRequest: A number is out of range, or a node token names a user.
        NotFound: The user does not exist.
        FailedPrecondition: There are too many tokens.
    """
    token, now = record.token, call.now_unix_s
    ttl_s = TOKEN_TTL_DEFAULT_S if ttl_s is None else ttl_s
    if not _TOKEN_TTL_MIN_S <= ttl_s <= _TOKEN_TTL_MAX_S:
        raise InvalidRequest("a token's TTL must be between 1 minute and 30 days")
    if uses_max is not None and not 1 <= uses_max <= _TOKEN_USES_MAX:
        raise InvalidRequest(f"a token can be used 1 to {_TOKEN_USES_MAX} times")
    if (token.kind is TokenKind.USER) is not bool(token.user):
        raise InvalidRequest("a user token must name a user, and a node token must not")
    if token.user and token.user not in snapshot.users:
        raise NotFound("there is no such user", hint="`dray user add` adds them first")
    if token.user and snapshot.users[token.user].node_id:
        raise InvalidRequest(f"only its node can use the login {token.user}")
    if token.user and (token.node_id or token.is_for_migration):
        raise InvalidRequest("a token is either for a user or for nodes")
    if uses_max is None and (token.user or token.node_id):
        uses_max = 1
    invalid_ids = [key for key, stored in snapshot.tokens.items() if not stored.token.admits(now)]
    if len(snapshot.tokens) - len(invalid_ids) >= _TOKENS_MAX:
        raise FailedPrecondition(
            f"there are {_TOKENS_MAX} tokens already", hint="`dray token ls`, `dray token rm`"
        )
    if len(snapshot.tokens) < _TOKENS_MAX:  # a wrong clock can make a token look expired
        invalid_ids = [key for key in invalid_ids if snapshot.tokens[key].token.uses_left == 0]
    issued = dataclasses.replace(
        token, created_unix_s=now, expires_unix_s=now + ttl_s, uses_left=uses_max
    )
    record = dataclasses.replace(record, token=issued)
    tokens = {key: stored for key, stored in snapshot.tokens.items() if key not in invalid_ids}
    operations: list[Operation] = [Put(token_key(issued.token_id), encode(record))]
    operations += [Delete(token_key(token_id)) for token_id in invalid_ids[:_TOKENS_MAX]]
    return Draft(
        (Compare(token_key(issued.token_id), CompareField.MOD_REVISION, StoreRevision(0)),),
        tuple(operations),
        dataclasses.replace(snapshot, tokens={**tokens, issued.token_id: record}),
        CreateTokenResponse(token=issued, authority=authority),
    )


def use_token(snapshot: Snapshot, token_id: str, reply: Any, call: WriteContext) -> Draft:
    """Redeem a token, and count the use.

    Raises:
        PermissionDenied: It has expired or is used up.
    """
    record = snapshot.tokens.get(token_id)
    if record is None or not record.token.admits(call.now_unix_s):
        raise PermissionDenied(
            "this token has expired or was used", hint="create a new one: `dray token`"
        )
    if record.token.uses_left is None:
        return Draft((), (), snapshot, reply)
    counted = dataclasses.replace(record.token, uses_left=record.token.uses_left - 1)
    used = dataclasses.replace(record, token=counted)
    key = token_key(token_id)
    issued_txn = certificate_issued_txn(snapshot, record.token.user, call.now_unix_s)
    return Draft(
        (
            Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key]),
            *issued_txn.compares,
        ),
        (Put(key, encode(used)), *issued_txn.operations),
        dataclasses.replace(snapshot, tokens={**snapshot.tokens, token_id: used}),
        reply,
    )


def certificate_issued_txn(
    snapshot: Snapshot, name: str, now_unix_s: float, renewal: LoginRenewal | None = None
) -> Txn:
    """Return the write that records when a user got a certificate; empty for a node."""
    user = snapshot.users.get(name)
    if user is None:
        return Txn((), ())
    key = user_key(name)
    if renewal is not None:
        others = (old for old in user.renewals if old.key_sha256 != renewal.key_sha256)
        user = dataclasses.replace(user, renewals=(renewal, *others)[:_RENEWALS_MAX])
    # A user who was added while the clock was ahead would have no valid certificate until then.
    valid_from_unix_s = min(user.valid_from_unix_s, now_unix_s)
    user = dataclasses.replace(
        user, certified_unix_s=now_unix_s, valid_from_unix_s=valid_from_unix_s
    )
    return Txn(
        (Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key]),),
        (Put(key, encode(user)),),
    )


def check_node_name(snapshot: Snapshot, node_id: str, name: str) -> None:
    """Refuse a node whose name is taken.

    Raises:
        AlreadyExists: The message says what to do.
        InvalidRequest: It has no name.
    """
    if not name or len(name) > 63:
        raise InvalidRequest("a node's name must have 1 to 63 characters")
    owner = snapshot.node_names.get(name)
    if owner is not None and owner != NodeId(node_id):
        raise AlreadyExists(
            f"another node of this cluster is named {name}",
            hint=(
                "join with --name, or remove the other one if it no longer exists: `dray node "
                f"rm {name}`"
            ),
        )


def remove_token(snapshot: Snapshot, token_id: str) -> Draft:
    """Revoke a token immediately.

    Raises:
        NotFound: There is none with this id.
    """
    if token_id not in snapshot.tokens:
        raise NotFound("there is no such token", hint="`dray token ls` lists them")
    tokens = {key: record for key, record in snapshot.tokens.items() if key != token_id}
    after = dataclasses.replace(snapshot, tokens=tokens)
    return Draft((), (Delete(token_key(token_id)),), after, RemoveTokenResponse())


def set_user(snapshot: Snapshot, wanted: User, call: WriteContext) -> Draft:
    """Add a user, or change a user's role, projects or quota.

    Raises:
        InvalidRequest: The name, a pattern or the quota is malformed, or does not belong to the
            role.
        RevisionConflict: The user exists already, or was changed.
        FailedPrecondition: Nobody would be left to administer the cluster.
    """
    _check_user(wanted)
    check_allowances(wanted)
    key = user_key(wanted.name)
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    check_revision(f"the user {wanted.name}", call.if_revision, revision)
    existing = snapshot.users.get(wanted.name)
    if existing is None and len(snapshot.users) >= _USERS_MAX:
        raise FailedPrecondition(f"there are {_USERS_MAX} users already")
    if existing is not None and existing.role is Role.ADMIN and wanted.role is not Role.ADMIN:
        _refuse_last_admin(snapshot, wanted.name)
    now = call.now_unix_s
    quota = wanted.quota
    if quota is None and existing is not None and wanted.role.keeps_quota_of(existing.role):
        quota = existing.quota
    user = dataclasses.replace(
        resolve_user_limits(wanted, existing),
        quota=None if quota == Quota() else quota,
        created_unix_s=existing.created_unix_s if existing else now,
        valid_from_unix_s=existing.valid_from_unix_s if existing else now,
        certified_unix_s=existing.certified_unix_s if existing else 0.0,
        renewals=existing.renewals if existing else (),
    )
    return Draft(
        (Compare(key, CompareField.MOD_REVISION, revision),),
        (Put(key, encode(user)),),
        dataclasses.replace(snapshot, users={**snapshot.users, user.name: user}),
        SetUserResponse(user=user),
    )


def remove_user(snapshot: Snapshot, name: str) -> Draft:
    """Remove a user, and that user's join tokens and deploy keys.

    Raises:
        NotFound: There is none of this name.
        FailedPrecondition: Nobody would be left to administer the cluster.
    """
    existing = snapshot.users.get(name)
    if existing is None:
        raise NotFound("there is no such user", hint="`dray user ls` lists them")
    if existing.role is Role.ADMIN:
        _refuse_last_admin(snapshot, name)
    key = user_key(name)
    tokens = [token_id for token_id, record in snapshot.tokens.items() if record.token.user == name]
    users = {user_name: user for user_name, user in snapshot.users.items() if user_name != name}
    return Draft(
        (Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key]),),
        (
            Delete(key),
            *delete_keys_of_user(snapshot, name),
            *(Delete(token_key(token_id)) for token_id in tokens[:_TOKENS_MAX]),
        ),
        dataclasses.replace(snapshot, users=users),
        RemoveUserResponse(),
    )


def describe_remaining_access(snapshot: Snapshot, name: str, now_unix_s: float) -> tuple[str, ...]:
    """Return a warning for each valid credential that a removed user created, and may have kept.

    They are not revoked with the user, because hosts and pipelines depend on them.
    """
    tokens = [
        f"`dray token rm {token_id}`"
        for token_id, record in sorted(snapshot.tokens.items())
        if record.token.created_by == name != record.token.user and record.token.admits(now_unix_s)
    ]
    keys = [
        f"`dray deploy-key rm {key_id}`"
        for key_id, record in sorted(snapshot.deploy_keys.items())
        if record.key.created_by == name != record.key.user and record.key.oidc is None
    ]
    return tuple(
        f"{name} created a credential that is still valid; to revoke it: {command}"
        for command in (*tokens, *keys)
    )


def _check_user(user: User) -> None:
    if user.node_id or user.name.startswith(NAME_PREFIX):
        raise InvalidRequest(
            "a node's login follows its imports",
            hint="`dray import compose PROJECT --login` adds a project, and --no-login removes one",
        )
    if not _USER_NAME_PATTERN.fullmatch(user.name):
        raise InvalidRequest(
            f"{user.name!r} is not a valid user name",
            hint="1 to 63 lower-case letters, digits, '.', '_', '-' or '@'",
        )
    if user.projects and not user.role.is_project_scoped:
        raise InvalidRequest("only deployers and tenants are restricted to projects")
    if user.role.is_project_scoped and not user.projects:
        raise InvalidRequest(
            f"name the projects that the {user.role.name.lower()} may change",
            hint="'*' means all of them",
        )
    if len(user.projects) > _PROJECT_PATTERNS_MAX:
        raise InvalidRequest(f"at most {_PROJECT_PATTERNS_MAX} projects or patterns")
    for pattern in user.projects:
        if not _PROJECT_PATTERN.fullmatch(pattern):
            raise InvalidRequest(
                f"{pattern!r} is not a valid project name", hint="`shop`, or `shop-*` for several"
            )
    _check_quota(user)


def _check_quota(user: User) -> None:
    bounds = dataclasses.astuple(user.quota or Quota())
    if any(bound is not None and bound < 0 for bound in bounds):
        raise InvalidRequest("a quota is 0 or more", context={"field": "user.quota"})
    if any(bound is not None for bound in bounds) and Right.DEPLOY not in RIGHTS_BY_ROLE[user.role]:
        raise InvalidRequest(
            f"{user.name} may not change any project, so a quota has no effect",
            hint="only deployers, tenants and admins have one",
        )


def _refuse_last_admin(snapshot: Snapshot, name: str) -> None:
    others = (user for user in snapshot.users.values() if user.name != name)
    if not any(user.role is Role.ADMIN for user in others):
        raise FailedPrecondition(
            f"{name} is the only admin", hint="make another user an admin first: `dray user set`"
        )
