"""Drafts changes to the dashboard's settings."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from dray.compose.checks.closed_routes import find_allow_problem
from dray.compose.checks.exposure import route_problem
from dray.errors import AlreadyExists, FailedPrecondition, InvalidRequest, NotFound
from dray.model import IngressRoute, StoreRevision
from dray.scheduler.access.core.web_sessions import list_valid_mappings
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.state.core.ingress.routes import acme_settings
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import PUBLISHED_PORTS_GUARD_KEY, WEB_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.web_records import WebMappingRecord, WebRecord
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import UpdateWebResponse, WebMapping, WebProvider

MAPPINGS_MAX: Final = 1_000
_SESSION_TTL_DEFAULT_S: Final = 12 * 3_600.0
_SESSION_TTL_MIN_S: Final = 60.0
_SESSION_TTL_MAX_S: Final = 30 * 86_400.0
_TEXT_BYTES_MAX: Final = 255
_SECRET_CHARS_MAX: Final = 1_024
_ISSUER_PATTERN: Final = re.compile(
    r"https://([A-Za-z0-9.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/[\w.~-]+)*/?", re.ASCII
)


@dataclass(frozen=True, slots=True)
class WebChange:
    """The fields of `UpdateWebRequest`; what is None stays."""

    host: str | None = None
    session_ttl_s: float | None = None
    provider: WebProvider | None = None
    client_secret: str = field(default="", repr=False)
    mappings: Sequence[WebMapping] = ()
    allow: tuple[str, ...] | None = None


def update_settings(
    snapshot: Snapshot,
    change: WebChange,
    call: WriteContext,
    *,
    add_key: Callable[[WebRecord], WebRecord],
    seal: Callable[[WebRecord], WebRecord],
) -> Draft:
    """Apply a change; `add_key` gives a record a new token, and `seal` encrypts its secret.

    Raises:
        DrayError: A value is malformed, the host name is in use, or ingress is not enabled.
    """
    check_revision("the dashboard", call.if_revision, snapshot.mod_revisions.get(WEB_KEY, 0))
    record = snapshot.web or seal(WebRecord(session_ttl_s=_SESSION_TTL_DEFAULT_S))
    guards: tuple[Put, ...] = ()
    if change.host:
        _check_host(snapshot, change.host)
        guards = (Put(PUBLISHED_PORTS_GUARD_KEY, b"web"),)  # no project takes it meanwhile
    if change.host is not None and change.host != record.host:
        record = replace(record, host=change.host, key="", key_id="", certificate=b"")
        record = add_key(record) if change.host else record
    if (ttl_s := change.session_ttl_s) is not None:
        if not _SESSION_TTL_MIN_S <= ttl_s <= _SESSION_TTL_MAX_S:
            raise InvalidRequest("a session's TTL must be between 1 minute and 30 days")
        record = replace(record, session_ttl_s=ttl_s)
    if change.allow is not None:
        if problem := find_allow_problem(change.allow):
            raise InvalidRequest(problem[0], hint=problem[1])
        record = replace(record, allow=change.allow)
    if change.provider is not None:
        provider, secret = WebProvider(), b""
        if change.provider.issuer:
            provider = complete_provider(change.provider, change.client_secret)
            secret = change.client_secret.encode()
        record = seal(replace(record, provider=provider, client_secret=secret, sealed_by=0))
    record = replace(record, mappings=_update_mappings(snapshot, change.mappings))
    puts = (Put(WEB_KEY, encode(record)), *guards)
    return Draft(
        require_unchanged(snapshot, *(put.key for put in puts)),
        puts,
        replace(snapshot, web=record),
        UpdateWebResponse(host=record.host, allow=record.allow),
    )


def require_unchanged(snapshot: Snapshot, *keys: str) -> tuple[Compare, ...]:
    """Return the conditions that keys are still as in the snapshot."""
    return tuple(
        Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions.get(key, StoreRevision(0)))
        for key in keys
    )


def _check_host(snapshot: Snapshot, host: str) -> None:
    if "*" in host or route_problem(IngressRoute(host, 1)):
        raise InvalidRequest(
            f"{host[:80]!r} is not a host name", hint="for example: dray.example.com"
        )
    if acme_settings(snapshot) is None:
        raise FailedPrecondition(
            "the dashboard is served behind the ingress, which is not enabled",
            hint="run `dray ingress enable` first",
        )
    for key, service in snapshot.services.items():
        if any(host in route.hosts for route in service.spec.dray.ingress):
            raise AlreadyExists(
                f"{host} is a host name of {key.project}/{key.service}",
                hint="the dashboard needs a name of its own",
            )


def complete_provider(provider: WebProvider, secret: str) -> WebProvider:
    """Return a provider with its defaults, or raise InvalidRequest."""
    provider = replace(provider, groups_claim=provider.groups_claim or "groups")
    _check_text("issuer", provider.issuer)
    _check_text("client id", provider.client_id)
    _check_text("claim", provider.groups_claim)
    if not _ISSUER_PATTERN.fullmatch(provider.issuer):
        raise InvalidRequest(
            f"{provider.issuer!r} is not a valid issuer",
            hint="for example: https://accounts.google.com",
        )
    if len(secret) > _SECRET_CHARS_MAX or not (secret.isascii() and secret.isprintable()):
        raise InvalidRequest(f"a client secret has at most {_SECRET_CHARS_MAX} ASCII characters")
    return provider


def _update_mappings(
    snapshot: Snapshot, changes: Sequence[WebMapping]
) -> tuple[WebMappingRecord, ...]:
    records = {(r.mapping.email, r.mapping.group): r for r in list_valid_mappings(snapshot)}
    for given in changes[: MAPPINGS_MAX + 1]:
        if bool(given.email) == bool(given.group):
            raise InvalidRequest("a mapping has either an email address or a group")
        _check_text("email address" if given.email else "group", given.email or given.group)
        if given.email and not re.fullmatch(r"[!-~]+@[!-~]+", given.email.replace("*", " ")):
            raise InvalidRequest(f"{given.email!r} is not an email address in ASCII")
        mapping = replace(given, email=given.email.lower())
        key = (mapping.email, mapping.group)
        if not mapping.user:
            if records.pop(key, None) is None:
                raise NotFound(
                    f"{given.email or given.group} is not mapped", hint="see `dray web status`"
                )
        elif (user := snapshot.users.get(mapping.user)) is None:
            raise NotFound("there is no such user", hint="`dray user add` adds them first")
        else:
            records[key] = WebMappingRecord(mapping, user.created_unix_s)
    if max(len(records), len(changes)) > MAPPINGS_MAX:
        raise FailedPrecondition(f"there can be {MAPPINGS_MAX} mappings", hint="map groups instead")
    return tuple(records.values())


def _check_text(name: str, text: str) -> None:
    if not (text and text.isprintable() and len(text.encode()) <= _TEXT_BYTES_MAX):
        raise InvalidRequest(f"the {name} must be one line of 1 to {_TEXT_BYTES_MAX} bytes")
