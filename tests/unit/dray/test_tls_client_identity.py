"""Certificates and tokens identify clients in the TLS handshake."""

import contextlib

import grpc
import pytest

from dray.access.authority import (
    CertificateAuthority,
    create_csr,
    create_trust_anchor,
    generate_private_key,
    private_key_to_pem,
    verify_issuer,
)
from dray.access.certificate_info import valid_until_unix_s
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.access.token import Token, compute_token_id
from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.errors import InvalidRequest
from dray.tls import Tls, TlsFiles, client_channel, server
from tests.support.deadlines import HANG_TIMEOUT_S

NOW_S = SystemClock().unix_s()
EVE = Identity(IdentityKind.USER, "eve")


def test_an_identity_round_trips_through_its_uri():
    """What a certificate carries is read back; anything else is nobody."""
    for identity in (EVE, Identity(IdentityKind.NODE, "a/b c"), Identity(IdentityKind.USER, "ü")):
        assert Identity.parse(identity.uri()) == identity
    for other in ("https://user/eve", "dray://king/eve", "dray://user/", "dray://user", ""):
        assert Identity.parse(other) is None


def test_verifying_a_certificate_returns_its_issuer_and_identity():
    """The signer is found by the signature, not by a name."""
    ours, other = CertificateAuthority.new(NOW_S), CertificateAuthority.new(NOW_S)
    pem = ours.sign_csr(create_csr(generate_private_key()), EVE, NOW_S, valid_s=60.0)
    found = verify_issuer(pem, [other.pem, ours.pem])
    assert found is not None
    assert (found.issuer_index, found.identity, found.common_name) == (1, EVE, "eve")
    assert found.issued_unix_s == pytest.approx(NOW_S, abs=1.0)
    assert valid_until_unix_s(pem) == pytest.approx(NOW_S + 60.0, abs=1.0)
    assert verify_issuer(pem, [other.pem]) is None
    assert verify_issuer(b"nonsense", [ours.pem]) is None
    assert CertificateAuthority.from_pem(ours.pem, private_key_to_pem(ours.key)).pem == ours.pem
    with pytest.raises(InvalidRequest):
        CertificateAuthority.from_pem(ours.pem, private_key_to_pem(other.key))


def test_an_invalid_signing_request_is_refused():
    """A request that is no proof of its key gets no certificate."""
    authority = CertificateAuthority.new(NOW_S)
    changed = bytearray(create_csr(generate_private_key()))
    changed[-1] ^= 1
    for request in (b"", b"x" * 10_000, bytes(changed)):
        with pytest.raises(InvalidRequest):
            authority.sign_csr(request, EVE, NOW_S)


def test_a_token_round_trips_and_a_truncated_one_is_refused():
    """A token survives copying; a part of one is refused."""
    token = Token.new(CertificateAuthority.new(NOW_S).key.public_key())
    again = Token.parse(f"  {token.text.lower()}\n")
    assert (again.text, again.secret) == (token.text, token.secret)
    assert token.secret.hex() not in repr(token)
    assert len(token.text) < 100
    for text in (
        "",
        "SWMTKN-1-abc",
        token.text[:-3],
        token.text.replace("A", "B"),
        "DRAY-1-8",
        f"{token.text[:-1]}…",
    ):
        with pytest.raises(InvalidRequest):
            Token.parse(text)


@contextlib.asynccontextmanager
async def serving(source):
    """Give the address of a server that answers with the caller's certificate."""

    async def who(_request, context):
        return context.auth_context()["x509_pem_cert"][0]

    bound = server(HostPort("127.0.0.1", 0), source)
    handlers: dict = {"Who": grpc.unary_unary_rpc_method_handler(who)}
    generic = grpc.method_handlers_generic_handler("Test", handlers)
    bound.server.add_generic_rpc_handlers((generic,))
    await bound.server.start()
    try:
        yield bound.address
    finally:
        await bound.server.stop(0)


async def ask(address, tls):
    """Return the certificate that the server saw; None: it did not answer."""
    channel = client_channel(address, tls, has_own_connection=True)
    try:
        reply: bytes = await channel.unary_unary("/Test/Who")(b"", timeout=HANG_TIMEOUT_S)  # type: ignore[arg-type]
    except grpc.aio.AioRpcError:
        return None
    finally:
        await channel.close()
    return reply


@pytest.fixture(name="authority")
def _authority():
    return CertificateAuthority.new(NOW_S)


@pytest.fixture(name="eve")
def _eve(tmp_path, authority):
    """Return what the files of a user's certificate hold."""
    key = generate_private_key()
    files = TlsFiles(tmp_path / "cert", tmp_path / "key", tmp_path / "ca")
    files.cert.write_bytes(authority.issue_certificate(key.public_key(), EVE, NOW_S))
    files.key.write_bytes(private_key_to_pem(key))
    files.ca.write_bytes(authority.pem)
    return files.read()


async def test_tls_admits_only_known_users_and_tokens(authority, eve):
    """A user and a token that the server knows do; nobody else, and no server of others."""
    key = generate_private_key()
    scheduler = Identity(IdentityKind.SCHEDULER, "s1")
    shown = authority.issue_certificate(key.public_key(), scheduler, NOW_S)
    token = Token.new(authority.key.public_key())
    own = token.derive_ca(NOW_S)
    trusted = [authority.pem]

    def source():
        return Tls(shown, private_key_to_pem(key), b"".join(trusted))

    assert eve.server_name == SCHEDULER_TLS_SERVER_NAME

    async with serving(source) as address:
        assert await ask(address, eve) == eve.cert
        nobody = Tls(b"", b"", authority.pem, SCHEDULER_TLS_SERVER_NAME)
        assert await ask(address, nobody) is None
        assert (
            await ask(address, token.create_tls_credentials(NOW_S)) is None
        )  # the server does not know it yet
        trusted.append(own.pem)
        pem = await ask(address, token.create_tls_credentials(NOW_S))
        found = verify_issuer(pem, trusted)
        assert found is not None
        assert found.issuer_index == 1
        token_id = compute_token_id(own.key.public_key())
        assert found.identity == Identity(IdentityKind.TOKEN, token_id)
        # A server of another cluster, which trusts the token, is refused by its holder.
        other = Token(CertificateAuthority.new(NOW_S).key.public_key(), token.secret)
        assert await ask(address, other.create_tls_credentials(NOW_S)) is None
        trusted.remove(own.pem)
        assert await ask(address, token.create_tls_credentials(NOW_S)) is None


def test_a_trust_anchor_built_from_the_cas_public_key_verifies_its_certificates():
    """What a token makes of the public key stands for the authority."""
    authority = CertificateAuthority.new(NOW_S)
    pem = authority.issue_certificate(generate_private_key().public_key(), EVE, NOW_S)
    found = verify_issuer(pem, [create_trust_anchor(authority.key.public_key(), NOW_S)])
    assert found is not None
