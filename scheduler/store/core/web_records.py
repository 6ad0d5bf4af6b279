"""Defines the stored records of the shared dashboard."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from dray.views import WebMapping, WebProvider, WebSession


@dataclass(frozen=True, slots=True)
class WebMappingRecord:
    """A mapping; `user_created_unix_s` distinguishes its user from a later one of that name."""

    mapping: WebMapping
    user_created_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class WebRecord:
    """The settings of the shared dashboard.

    Attributes:
        host: Its host name; empty: it is disabled.
        key: The token with which its servers connect. It grants no rights, so it is not encrypted.
        key_id: That token's id. Each host name gets a new token.
        certificate: That token's own CA, PEM.
        provider: The OpenID provider; without an issuer there is none.
        client_secret: The secret of the client there, encrypted unless `sealed_by` is 0.
        allow: Addresses and networks of the clients that may reach it; empty: all.
        closed_host: Only in the stored form; see `swap_closed_host`.
    """

    host: str = ""
    key: str = field(default="", repr=False)
    key_id: str = ""
    certificate: bytes = b""
    session_ttl_s: float = 0.0
    provider: WebProvider = field(default_factory=WebProvider)
    client_secret: bytes = field(default=b"", repr=False)
    sealed_by: int = 0
    mappings: tuple[WebMappingRecord, ...] = ()
    allow: tuple[str, ...] = ()
    closed_host: str = ""


def swap_closed_host(record: WebRecord) -> WebRecord:
    """Convert a record to its stored form, or back.

    With `allow`, the host name is stored in `closed_host`, which is where 904913595 reads it.
    """
    if not record.allow:
        return record
    return replace(record, host=record.closed_host, closed_host=record.host)


@dataclass(frozen=True, slots=True)
class WebSessionRecord:
    """A session of the dashboard, or an unused login link.

    Attributes:
        key_id: The dashboard's token when it was created.
        user_created_unix_s: Distinguishes its user from a later one of the same name.
        user_valid_from_unix_s: The user's `valid_from_unix_s` when it was created.
        is_link: It can only be exchanged for a session.
        linked_by: The user who created the link; empty: the provider has verified the login.
        issuer: That provider's issuer.
        mapping: The mapping that admitted it; None: it came from a link.
    """

    session: WebSession
    key_id: str = ""
    user_created_unix_s: float = 0.0
    user_valid_from_unix_s: float = 0.0
    is_link: bool = False
    linked_by: str = ""
    issuer: str = ""
    mapping: WebMapping | None = None
