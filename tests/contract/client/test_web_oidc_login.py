"""Logins to the shared dashboard at an OpenID provider that misbehaves in every way."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from urllib.parse import parse_qsl, urlsplit

import pytest

from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.views import Role, User, WebMapping, WebProvider
from tests.contract.client.in_process_dashboard import add_user, serve_dashboard
from tests.support.fakes.oidc import DISCOVERY, get_signing_key, serve_issuer

SECRET = "s" * 64
ANN = {"sub": "1", "email": "Ann@example.com", "email_verified": True}


@pytest.fixture
def issuer(tmp_path):
    """A provider whose token endpoint returns what a test puts there."""
    with serve_issuer(tmp_path) as served:
        served.documents["/keys"]["keys"][:-1] = [{"kty": "future"}]
        served.documents[DISCOVERY] |= {
            f"{name}_endpoint": f"{served.url}/{name}"
            for name in ("authorization", "token", "userinfo")
        }
        yield served


@contextlib.asynccontextmanager
async def serve_with_provider(issuer):
    """Yield an admin's client and a server, with a mapped address and a mapped group."""
    async with serve_dashboard() as (root, server):
        for name in ("ann", "sre"):
            await root.set_user(User(name, Role.VIEWER))
        await root.update_web(
            provider=WebProvider(issuer.url, "dray", issuer.rule.issuer_ca),
            client_secret="hunter2",
            mappings=[
                WebMapping(group="sre", user="sre"),
                WebMapping(email="ann@Example.com", user="ann"),
            ],
        )
        yield root, server


async def log_in(
    server, issuer, claims=ANN, *, info=None, secret=SECRET, audience="dray", **changes
):
    """Begin a login, and finish it with an ID token that has these claims, given the scopes."""
    address = f"192.0.2.{len(issuer.requests) % 250}"
    query = dict(parse_qsl(urlsplit((await server.post_login(address, secret=SECRET)).text).query))
    assert query["code_challenge_method"] == "S256"
    scopes = set(query["scope"].split())
    assert not scopes & issuer.refused_scopes
    claims = claims(scopes) if callable(claims) else claims
    claims = {"nonce": query["nonce"], "iat": 1, **claims}
    token = await asyncio.to_thread(issuer.sign, audience, claims, **changes)
    issuer.documents["/token"] = {"id_token": token, "access_token": "a"}
    issuer.documents["/userinfo"] = info or {"sub": "1"}
    return await server.post_login(address, code="c", state=query["state"], secret=secret)


@pytest.mark.slow
async def test_an_email_mapping_needs_verification_and_outranks_a_group(issuer):
    """Claims may come from the user info, but not `email_verified` of another address."""
    async with serve_with_provider(issuer) as (root, server):
        unverified = {"sub": "1", "email": "ann@example.com"}
        for claims, info, user in (
            ({**ANN, "groups": ["sre"]}, None, "ann"),
            ({"sub": "1"}, ANN, "ann"),
            ({**ANN, "email_verified": False}, {"sub": "1", "groups": ["x", "sre"]}, "sre"),
            (unverified, ANN | unverified, "ann"),  # Okta
            (unverified, {**ANN, "email_verified": False}, None),
            ({**ANN, "email_verified": False}, ANN, None),
            ({**unverified, "xms_edov": True}, unverified, "ann"),  # Entra ID
            ({**unverified, "xms_edov": False}, unverified, None),
            ({**ANN, "email_verified": False, "xms_edov": True}, None, None),
            ({"sub": "1", "xms_edov": True}, unverified, None),
            ({**unverified, "groups": ["sre"]}, 500, "sre"),
            (unverified, None, None),
            (unverified, {**ANN, "email": "eve@example.com"}, None),
            ({"sub": "1", "email_verified": True}, unverified, None),
            ({"sub": "2"}, ANN, None),
            ({"sub": "1", "groups": "not-sre"}, None, None),
        ):
            reply = await log_in(server, issuer, claims, info=info)
            assert reply.status == (200 if user else 403), (claims, reply.text)
            assert not user or (await root.get_web()).sessions[0].user == user


async def test_group_login_works_whichever_scopes_the_provider_advertises_or_refuses(issuer):
    """As with Authentik, with Keycloak where the client lacks a scope, and with Okta."""
    async with serve_with_provider(issuer) as (_, server):
        for advertised, refused, needed in (
            ("profile", "", "profile"),
            ("profile groups", "groups", "profile"),
            ("profile groups", "profile", "groups"),
            ("profile groups", "profile groups", "openid"),
            ("profile groups", "", "groups"),
        ):
            issuer.documents[DISCOVERY]["scopes_supported"] = f"openid email {advertised}".split()
            issuer.refused_scopes = set(refused.split())

            def make_claims(scopes, needed=needed):
                return {**ANN, "email_verified": False, "groups": ["sre"] * (needed in scopes)}

            assert (await log_in(server, issuer, make_claims)).status == 200, (advertised, refused)


async def test_an_invalid_id_token_is_refused(issuer):
    """So is a code that another browser has asked for."""
    async with serve_with_provider(issuer) as (root, server):
        for changes in (
            {"audience": "other"},
            {"iss": "https://other.example.com"},
            {"exp": 1},
            {"nonce": "replayed"},
            {"signer": (await asyncio.to_thread(get_signing_key, "other"), "RS256")},
            {"signer": (None, "none")},
            {"signer": ("hunter2" * 8, "HS256")},
            {"secret": "t" * 64},
        ):
            reply = await log_in(server, issuer, **changes)
            assert reply.status == 403, (changes, reply.text)
        assert not (await root.get_web()).sessions


async def test_a_session_is_invalid_once_its_mapping_or_provider_is_removed(issuer):
    """A new user of the same name inherits no mapping."""
    async with serve_with_provider(issuer) as (root, server):
        ann = (await log_in(server, issuer)).text
        sre = (await log_in(server, issuer, {"sub": "1", "groups": ["sre"]})).text
        await root.update_web(mappings=[WebMapping(email="ann@example.com")])
        assert (await server.is_valid(ann), await server.is_valid(sre)) == (False, True)
        await root.update_web(provider=WebProvider())
        assert not await server.is_valid(sre)
        await root.remove_user("sre")
        await root.set_user(User("sre", Role.ADMIN))
        assert not (await root.get_web()).mappings


async def test_wrong_settings_do_not_replace_working_ones(issuer):
    """The secret is encrypted, and only admins see the provider and the mappings."""
    async with serve_with_provider(issuer) as (root, server):
        provider = (await root.get_web()).provider
        for changes, error in (
            ({"provider": replace(provider, issuer_ca=b"")}, FailedPrecondition),
            ({"provider": replace(provider, issuer=f"{issuer.url}/")}, FailedPrecondition),
            ({"provider": replace(provider, issuer="http://127.0.0.1")}, InvalidRequest),
            ({"mappings": [WebMapping(email="*@example.com", user="ann")]}, InvalidRequest),
            ({"mappings": [WebMapping(user="ann")]}, InvalidRequest),
            ({"mappings": [WebMapping(group="x", user="nobody")]}, NotFound),
            ({"session_ttl_s": float("nan")}, InvalidRequest),
        ):
            with pytest.raises(error):
                await root.update_web(**changes)
        assert (await log_in(server, issuer)).status == 200
        assert b"hunter2" not in server.made.first.mirror.snapshot.web.client_secret
        async with await add_user(server.made, root, "eve", Role.OPERATOR) as eve:
            seen = await eve.get_web()
        assert (seen.provider, seen.mappings, seen.sessions) == (None, (), ())
