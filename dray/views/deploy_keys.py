"""Defines deploy keys, with which CI jobs and other programs log in, and their OIDC rules."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "CreateDeployKeyResponse",
    "DeployKey",
    "ExchangeDeployKeyResponse",
    "ListDeployKeysResponse",
    "OidcProvider",
    "OidcRule",
    "RemoveDeployKeyResponse",
]


class OidcProvider(enum.Enum):
    """The CI system that issues an OIDC token, which determines the names of its claims."""

    GITHUB = 1
    """GitHub Actions, also on GitHub Enterprise Server."""
    GITLAB = 2
    """GitLab CI, also self-managed."""


@dataclass(frozen=True, slots=True)
class OidcRule:
    """The CI jobs that may use a deploy key. A job must meet every condition.

    Attributes:
        provider: The CI system.
        repository: Its full path, such as `acme/shop`; letter case is ignored.
        refs: The allowed branches (`refs/heads/main`) and tags (`refs/tags/v*`); `*` is any text.
        allows_pull_requests: Also allow the jobs of any pull or merge request.
        events: The events that may have started a job for `refs`. Empty: those that only users
            with write access can cause.
        claims: Other claims that the token must have, each as `NAME=VALUE`.
        issuer: The issuer's HTTPS URL. Empty: that of github.com or gitlab.com.
        issuer_ca: The CAs of the issuer's TLS certificate, PEM. Empty: the managers' system CAs.
    """

    provider: OidcProvider
    repository: str
    refs: tuple[str, ...] = ()
    allows_pull_requests: bool = False
    events: tuple[str, ...] = ()
    claims: tuple[str, ...] = ()
    issuer: str = ""
    issuer_ca: bytes = b""


@dataclass(frozen=True, slots=True)
class DeployKey:
    """The metadata of a deploy key. The cluster does not store the key itself.

    Attributes:
        key_id: Identifies it: 16 hexadecimal digits.
        user: The user that it logs in as.
        description: What it is for.
        oidc: If set, the key works only together with a matching OIDC token, and is no secret.
        authority_id: The CA by which its holder verifies the cluster.
        created_unix_s: When it was created.
        created_by: The user who created it.
        used_unix_s: Its last login, to within a minute; 0: never.
    """

    key_id: str
    user: str
    description: str = ""
    oidc: OidcRule | None = None
    authority_id: str = ""
    created_unix_s: float = 0.0
    created_by: str = ""
    used_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class CreateDeployKeyResponse:
    """The stored key, and the CA (PEM) whose public key goes into the key's text."""

    header: ResponseHeader = NO_HEADER
    key: DeployKey | None = None
    authority: bytes = b""


@dataclass(frozen=True, slots=True)
class ListDeployKeysResponse:
    """The deploy keys, by user and age."""

    header: ResponseHeader = NO_HEADER
    keys: tuple[DeployKey, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveDeployKeyResponse:
    """The key was revoked, with all certificates that were obtained with it."""

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class ExchangeDeployKeyResponse:
    """A certificate that acts as `user`, and the CAs that the cluster trusts; both PEM."""

    header: ResponseHeader = NO_HEADER
    certificate: bytes = b""
    authorities: bytes = b""
    user: str = ""
