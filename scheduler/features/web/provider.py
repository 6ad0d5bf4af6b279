"""Logs an account in at an OpenID provider: the authorization code flow, with PKCE. Blocks.

Authlib builds the requests and validates the ID token. The state, the nonce and the verifier derive
from a secret that the browser keeps, so any scheduler can finish a login, and none stores it.
Only the issuer that an admin has named is contacted, and the endpoints in its discovery document.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

from authlib.common.errors import AuthlibBaseError
from authlib.oauth2.auth import ClientAuth
from authlib.oauth2.rfc6749.parameters import prepare_grant_uri, prepare_token_request
from authlib.oauth2.rfc7636 import create_s256_code_challenge
from authlib.oidc.core import CodeIDToken
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet
from joserfc.jws import JWSRegistry

from dray.cluster.web import format_login_url, hash_secret
from dray.errors import FailedPrecondition, PermissionDenied, Unavailable
from dray.scheduler.store.core.web_records import WebRecord
from dray.utils.json_download import download_json, fetch_redirect
from dray.views import WebProvider

_TIMEOUT_S: Final = 5.0  # of each request
_PROBE_TIMEOUT_S: Final = 2.0
# Authentik sends groups with `profile`, most others with `groups`.
_GROUP_SCOPES: Final[tuple[str, ...]] = ("profile", "groups")
_CLOCK_SKEW_MAX_S: Final = 60
_ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384")
_ENDPOINTS: Final = ("authorization_endpoint", "token_endpoint", "jwks_uri")


def discover(provider: WebProvider) -> dict[str, Any]:
    """Return the provider's metadata, or raise FailedPrecondition."""
    url = f"{provider.issuer.removesuffix('/')}/.well-known/openid-configuration"
    metadata = _download(provider, url)
    if metadata.get("issuer") != provider.issuer:
        raise FailedPrecondition(
            f"the provider's issuer is {str(metadata.get('issuer'))[:200]!r}, "
            f"not {provider.issuer!r}"
        )
    for name in _ENDPOINTS:
        if not str(metadata.get(name)).startswith("https://"):
            raise FailedPrecondition(f"{url} names no {name} with HTTPS")
    return metadata


def build_login_url(web: WebRecord, browser_secret: str) -> str:
    """Return the authorization request that begins a login."""
    metadata = discover(web.provider)
    return _build_request(web, metadata, _choose_group_scopes(web, metadata), browser_secret)


def _choose_group_scopes(web: WebRecord, metadata: dict[str, Any]) -> list[str]:
    """Return the scopes that may bring groups, and that the provider allows this client.

    Keycloak advertises the scopes of its whole realm, but refuses those that a client lacks.
    """
    if not any(record.mapping.group for record in web.mappings):
        return []
    scopes = [scope for scope in _GROUP_SCOPES if scope in _read_list(metadata, "scopes_supported")]
    if not scopes or not _is_refused(web, metadata, scopes):
        return scopes
    return [scope for scope in scopes if not _is_refused(web, metadata, [scope])]


def _is_refused(web: WebRecord, metadata: dict[str, Any], scopes: Sequence[str]) -> bool:
    """Try scopes in a request without a session, which can only end in an error."""
    url = _build_request(web, metadata, scopes, "probe", prompt="none")
    try:
        target = fetch_redirect(url, timeout_s=_PROBE_TIMEOUT_S, ca=web.provider.issuer_ca)
        return parse_qs(urlsplit(target).query).get("error") == ["invalid_scope"]
    except Unavailable, ValueError:  # only browsers must reach this endpoint
        return False


def _build_request(
    web: WebRecord,
    metadata: dict[str, Any],
    scopes: Sequence[str],
    browser_secret: str,
    **more: str,
) -> str:
    return prepare_grant_uri(
        metadata["authorization_endpoint"],
        web.provider.client_id,
        "code",
        redirect_uri=format_login_url(web.host),
        scope=" ".join(("openid", "email", *scopes)),
        state=_derive("state", browser_secret),
        nonce=_derive("nonce", browser_secret),
        code_challenge=create_s256_code_challenge(_derive("verifier", browser_secret)),
        code_challenge_method="S256",
        **more,
    )


def fetch_claims(
    web: WebRecord, browser_secret: str, code: str, state: str, now_unix_s: float
) -> dict[str, Any]:
    """Redeem an authorization code, and return the verified claims of its account.

    Args:
        web: With its client secret decrypted.

    Raises:
        PermissionDenied: Another browser began the login, or the ID token is invalid.
        FailedPrecondition: The provider cannot be reached, or refuses the code.
    """
    if not hmac.compare_digest(state.encode(), _derive("state", browser_secret).encode()):
        raise PermissionDenied("this login was not started in this browser tab", hint="try again")
    provider = web.provider
    metadata = discover(provider)
    tokens = _redeem_code(web, metadata, code, _derive("verifier", browser_secret))
    keys: Any = _download(provider, metadata["jwks_uri"])
    access_token = str(tokens.get("access_token", ""))
    try:
        registry = JWSRegistry(algorithms=_ALGORITHMS, strict_check_header=False)
        signed = jwt.decode(tokens["id_token"], KeySet.import_key_set(keys), registry=registry)
        claims = CodeIDToken(
            signed.claims,
            signed.header,
            {"iss": {"essential": True, "value": provider.issuer}},
            {
                "client_id": provider.client_id,
                "nonce": _derive("nonce", browser_secret),
                "access_token": access_token,
            },
        )
        claims.validate(int(now_unix_s), _CLOCK_SKEW_MAX_S)
    except (JoseError, AuthlibBaseError, LookupError, TypeError, ValueError) as error:
        raise PermissionDenied(
            f"the provider's ID token is invalid: {str(error)[:100]!r}"
        ) from error
    return _merge_claims(dict(claims), _fetch_user_info(web, metadata, claims, access_token))


def _fetch_user_info(
    web: WebRecord, metadata: dict[str, Any], claims: dict[str, Any], access_token: str
) -> dict[str, Any]:
    """Return the account's user info if the ID token lacks something; else nothing."""
    url, provider = str(metadata.get("userinfo_endpoint")), web.provider
    has_groups = provider.groups_claim in claims or not any(r.mapping.group for r in web.mappings)
    # Okta's token has the address, and only its user info says whether that is verified.
    has_verdict = _read_verdict(claims) is not None or not any(
        r.mapping.email for r in web.mappings
    )
    if ("email" in claims and has_verdict and has_groups) or not url.startswith("https://"):
        return {}
    try:
        info = _download(provider, url, headers={"Authorization": f"Bearer {access_token}"})
    except FailedPrecondition:
        if "email" in claims and provider.groups_claim in claims:
            return {}  # the address counts as unverified, and a group may still match
        raise
    if info.get("sub") != claims["sub"]:
        raise PermissionDenied("the provider's user info is about another account")
    return info


def _merge_claims(token: dict[str, Any], info: dict[str, Any]) -> dict[str, Any]:
    """Return the claims of both; `email_verified` holds only for the address beside it."""
    claims = {**info, **token}
    sources = [source for source in (token, info) if source.get("email") == claims.get("email")]
    verdicts = (verdict for source in sources if (verdict := _read_verdict(source)) is not None)
    return {**claims, "email_verified": next(verdicts, False)}


def _read_verdict(claims: dict[str, Any]) -> bool | None:
    """Return whether the provider has verified the address; None: it does not say."""
    # Entra ID has only `xms_edov`: the owner of the address's domain is verified.
    value = claims.get("email_verified", claims.get("xms_edov"))
    return None if value is None else value in (True, "true", "1")


def _redeem_code(
    web: WebRecord, metadata: dict[str, Any], code: str, verifier: str
) -> dict[str, Any]:
    methods = _read_list(metadata, "token_endpoint_auth_methods_supported")
    is_basic = "client_secret_basic" in methods or "client_secret_post" not in methods
    method = "client_secret_basic" if is_basic else "client_secret_post"
    secret = web.client_secret.decode()
    form = prepare_token_request(
        "authorization_code",
        redirect_uri=format_login_url(web.host),
        code=code,
        code_verifier=verifier,
    )
    authentication = ClientAuth(web.provider.client_id, secret, method if secret else "none")
    url, headers, form = authentication.prepare(
        "POST", metadata["token_endpoint"], {"Accept": "application/json"}, form
    )
    try:
        return _download(web.provider, url, headers=headers, form=form.encode())
    except FailedPrecondition as error:
        error.hint = "try again; if it keeps failing, an admin checks the client's id and secret"
        raise


def _download(provider: WebProvider, url: str, **options: Any) -> dict[str, Any]:
    try:
        return download_json(url, timeout_s=_TIMEOUT_S, ca=provider.issuer_ca, **options)
    except Unavailable as error:  # not retried: a code can be used only once
        raise FailedPrecondition(
            error.message[:500],
            hint="the managers must reach the provider, and trust its CA (--issuer-ca)",
        ) from error


def _read_list(metadata: dict[str, Any], name: str) -> list[object]:
    value = metadata.get(name)
    return value if isinstance(value, list) else []


def _derive(purpose: str, browser_secret: str) -> str:
    return hash_secret(f"dray {purpose} {browser_secret}")
