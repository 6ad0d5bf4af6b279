"""Verifies the signature, issuer and audience of OIDC tokens, and caches the issuers' keys.

Only the issuer in an admin's rule is contacted: no URL comes from a token, the key set must be on
the issuer's own host, and redirects are not followed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
from collections.abc import Collection
from typing import Any, Final

from joserfc import jws
from joserfc.errors import JoseError
from joserfc.jwk import RSAKey

from dray.clock import Clock
from dray.errors import PermissionDenied, Unavailable
from dray.utils.json_download import download_json
from dray.views import OidcRule

_ALGORITHM: Final = "RS256"  # the only one that GitHub and GitLab use
_TOKEN_CHARS_MAX: Final = 32_768
_KEYS_MAX: Final = 100
_KEY_BITS_MIN: Final = 2_048
_DOWNLOAD_TIMEOUT_S: Final = 5.0  # below a client's timeout for one attempt
_DOWNLOAD_INTERVAL_MIN_S: Final = 5.0  # anybody can send tokens with unknown key ids
_CACHE_TTL_S: Final = 300.0  # until a key that the issuer has withdrawn is refused
_STALE_TTL_S: Final = 3_600.0  # the same while the issuer is unreachable


class _Registry(jws.JWSRegistry):
    """Limits only the size of the whole token: a header may hold a chain of certificates."""

    max_header_length = max_signature_length = _TOKEN_CHARS_MAX


# Issuers may add their own fields to the header.
_REGISTRY: Final = _Registry(algorithms=[_ALGORITHM], strict_check_header=False)


class OidcVerifier:
    """Verifies tokens for one scheduler."""

    def __init__(self, clock: Clock) -> None:
        """Start with an empty cache."""
        self._clock = clock
        self._issuers: dict[tuple[str, bytes], _IssuerKeys] = {}

    def keep_only(self, rules: Collection[OidcRule]) -> None:
        """Forget the issuers that none of these rules names."""
        for unused in self._issuers.keys() - {(rule.issuer, rule.issuer_ca) for rule in rules}:
            del self._issuers[unused]

    async def check_issuer(self, rule: OidcRule) -> str:
        """Return why an issuer's keys cannot be downloaded; empty if they can."""
        issuer = self._get_issuer(rule)
        await issuer.refresh()
        return issuer.problem

    async def verify(self, token: str, rule: OidcRule, audience: str) -> dict[str, Any]:
        """Return a token's claims. The caller checks its dates, by the scheduler's clock.

        Raises:
            PermissionDenied: The rule's issuer did not sign it for this audience.
            Unavailable: The issuer's keys cannot be downloaded.
        """
        signed, claims = _parse_token(token, rule.issuer)
        key = await self._get_issuer(rule).find_key(signed.protected.get("kid", ""))
        try:
            is_signed = jws.validate_compact(signed, key, registry=_REGISTRY)
        except JoseError as error:  # such as a key that is published for another algorithm
            raise PermissionDenied(f"the OIDC token is invalid: {str(error)[:100]!r}") from error
        if not is_signed:
            raise PermissionDenied("the signature of the OIDC token is wrong")
        audiences = claims.get("aud")
        if audience not in (audiences if isinstance(audiences, list) else [audiences]):
            raise PermissionDenied(
                "the OIDC token is for another audience", hint=f"its `aud` must be {audience}"
            )
        return claims

    def _get_issuer(self, rule: OidcRule) -> _IssuerKeys:
        source = (rule.issuer, rule.issuer_ca)
        return self._issuers.setdefault(source, _IssuerKeys(*source, self._clock))


class _IssuerKeys:
    """The signing keys of one issuer. Concurrent logins share one download."""

    def __init__(self, url: str, ca: bytes, clock: Clock) -> None:
        self.problem = ""  # of the last download
        self._url, self._ca, self._clock = url, ca, clock
        self._keys: dict[str, RSAKey] = {}
        self._downloaded_s = self._attempted_s = -math.inf
        self._download: asyncio.Future[dict[str, RSAKey] | str] | None = None

    async def find_key(self, key_id: str) -> RSAKey:
        """Return a key, downloading the set again if it is old or lacks that key."""
        if key_id in self._keys and self._age_s < _CACHE_TTL_S:
            return self._keys[key_id]
        is_refreshed = await self.refresh()
        if key_id in self._keys and self._age_s < _STALE_TTL_S:
            return self._keys[key_id]
        if self.problem:
            raise Unavailable(
                f"the OIDC token cannot be verified: {self.problem}",
                hint="the managers must reach the issuer, and trust its CA (--issuer-ca)",
            )
        raise PermissionDenied(
            "the signature of the OIDC token is from a key that its issuer does not publish",
            retryable=not is_refreshed,  # the issuer may have just rotated its keys
        )

    async def refresh(self) -> bool:
        """Download the keys; return False if the previous attempt is too recent for another."""
        if self._download is None:
            if self._clock.monotonic_s() - self._attempted_s < _DOWNLOAD_INTERVAL_MIN_S:
                return False
            loop = asyncio.get_running_loop()
            self._download = loop.run_in_executor(None, _download_keys, self._url, self._ca)
            self._download.add_done_callback(self._store_result)
        done, _ = await asyncio.wait({self._download}, timeout=_DOWNLOAD_TIMEOUT_S)
        if not done:
            self.problem = f"{self._url} did not respond in time"
        return True

    @property
    def _age_s(self) -> float:
        return self._clock.monotonic_s() - self._downloaded_s

    def _store_result(self, download: asyncio.Future[dict[str, RSAKey] | str]) -> None:
        self._download, self._attempted_s = None, self._clock.monotonic_s()
        if isinstance(result := download.result(), str):
            self.problem = result
        else:
            self.problem, self._keys, self._downloaded_s = "", result, self._attempted_s


def _parse_token(token: str, issuer: str) -> tuple[jws.CompactSignature, dict[str, Any]]:
    """Return a token's parts and its unverified claims, after the checks that need no download."""
    if not token:
        raise PermissionDenied("this deploy key needs the OIDC token of a CI job")
    if len(token) > _TOKEN_CHARS_MAX:
        raise PermissionDenied(f"the OIDC token is longer than {_TOKEN_CHARS_MAX} characters")
    try:
        signed = jws.extract_compact(token.encode(), registry=_REGISTRY)
        _REGISTRY.check_header(signed.protected)
        algorithm = signed.protected["alg"]
        claims = {**json.loads(signed.payload)}  # a TypeError unless it is an object
    except (JoseError, ValueError, TypeError, RecursionError) as error:
        raise PermissionDenied("the OIDC token is not a well-formed JWT") from error
    if algorithm != _ALGORITHM:
        raise PermissionDenied(f"the OIDC token is not signed with the algorithm {_ALGORITHM}")
    if claims.get("iss") != issuer:
        raise PermissionDenied(
            f"this deploy key is not for the issuer {str(claims.get('iss'))[:200]!r}",
            hint="a self-hosted CI system needs a key with --issuer",
        )
    return signed, claims


def _download_keys(issuer: str, ca: bytes) -> dict[str, RSAKey] | str:
    """Return an issuer's signing keys by id, or why they cannot be read. Blocks."""
    origin = "/".join(issuer.split("/")[:3])
    try:
        url = f"{issuer}/.well-known/openid-configuration"
        discovery = download_json(url, timeout_s=_DOWNLOAD_TIMEOUT_S, ca=ca)
        if discovery.get("issuer") != issuer:
            return f"{url} describes another issuer: {str(discovery.get('issuer'))[:200]!r}"
        url = str(discovery.get("jwks_uri"))
        if not url.startswith(f"{origin}/"):
            return f"{issuer} keeps its keys on another host: {url[:200]!r}"
        entries = download_json(url, timeout_s=_DOWNLOAD_TIMEOUT_S, ca=ca).get("keys")
    except Unavailable as error:
        return error.message[:500]
    if not isinstance(entries, list):
        return f"{issuer} publishes no key set"
    keys = {}
    for entry in entries[:_KEYS_MAX]:
        if not isinstance(entry, dict) or entry.get("use", "sig") != "sig":
            continue
        # A key of an unknown type must not disable the others.
        with contextlib.suppress(JoseError, ValueError, TypeError, KeyError):
            key = RSAKey.import_key(entry)
            if not key.is_private and key.public_key.key_size >= _KEY_BITS_MIN:
                keys[str(entry["kid"])] = key
    return keys
