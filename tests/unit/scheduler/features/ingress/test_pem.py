"""Key thumbprints, and the validation of PEM certificates in secrets."""

from __future__ import annotations

import re
import ssl
from typing import Any

import certifi
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from josepy.json_util import encode_b64jose
from josepy.jwk import JWKEC

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.errors import InvalidRequest
from dray.scheduler.features.ingress.pem import (
    issue_local_certificate,
    jwk_thumbprint,
    load_private_key,
    parse_certificate_secret,
    parse_issued_chain,
    validity_period,
)

NOW_S = 1_800_000_000.0


def test_the_thumbprint_follows_rfc_7638() -> None:
    """As another implementation of RFC 7638 has it."""
    key = generate_private_key()
    assert jwk_thumbprint(key) == encode_b64jose(JWKEC(key=key).thumbprint())


def test_a_tls_secret_parses_in_any_order_but_a_wrong_key_host_or_date_is_refused() -> None:
    """What does not belong together, or to the name, is refused."""
    authority = CertificateAuthority.new(NOW_S)
    chain, key = issue_local_certificate(authority, "*.example.com", NOW_S)
    whole = chain + authority.pem
    for content in (whole + key, key + b"\n" + whole):
        assert parse_certificate_secret(content, "a.example.com", NOW_S)[1].strip() == key.strip()
    for content, host, now_s in (
        (chain, "a.example.com", NOW_S),
        (chain + private_key_to_pem(generate_private_key()), "a.example.com", NOW_S),
        (chain + key, "a.b.example.com", NOW_S),
        (chain + key, "a.example.com", NOW_S * 2),
        (b"nothing", "a.example.com", NOW_S),
    ):
        with pytest.raises(InvalidRequest):
            parse_certificate_secret(content, host, now_s)
    assert validity_period(chain)[1] > NOW_S


def test_stray_text_is_stripped_and_unusual_curves_or_long_chains_are_refused() -> None:
    """They would refuse the certificates of everybody with it."""
    authority = CertificateAuthority.new(NOW_S)
    chain, key = issue_local_certificate(authority, "a.example.com", NOW_S)
    note = "friendlyName: Köln\n".encode("latin-1")
    assert parse_certificate_secret(note + key + note + chain + note, "a.example.com", NOW_S) == (
        chain,
        key,
    )
    unusual: Any = ec.generate_private_key(ec.SECP256K1())
    certificate = authority.issue_host_certificate(
        unusual.public_key(), "a.example.com", NOW_S, valid_s=60.0
    )
    others = b"".join(CertificateAuthority.new(NOW_S).pem for _ in range(10))
    for content in (certificate + private_key_to_pem(unusual), chain + others + key):
        with pytest.raises(InvalidRequest):
            parse_certificate_secret(content, "a.example.com", NOW_S)


def test_an_rsa_pss_certificate_is_refused() -> None:
    """The library loads its key as plain RSA, but Caddy cannot."""
    key: Any = rsa.generate_private_key(65_537, 2_048)
    plain = CertificateAuthority.new(NOW_S).issue_host_certificate(
        key.public_key(), "a.test", NOW_S, valid_s=60.0
    )
    assert parse_certificate_secret(plain + private_key_to_pem(key), "a.test", NOW_S)[0] == plain
    # The key's algorithm, rsaEncryption, becomes RSASSA-PSS. PSS has no NULL parameter, so an empty
    # sequence keeps the length.
    der = ssl.PEM_cert_to_DER_cert(plain.decode()).replace(
        bytes.fromhex("2a864886f70d0101010500"), bytes.fromhex("2a864886f70d01010a3000")
    )
    content = ssl.DER_cert_to_PEM_cert(der).encode() + private_key_to_pem(key)
    with pytest.raises(InvalidRequest, match="of a type that browsers reject"):
        parse_certificate_secret(content, "a.test", NOW_S)


def test_a_bundle_may_end_in_any_root_that_browsers_trust() -> None:
    """Some have the serial number 0, such as GoDaddy's."""
    chain, key = issue_local_certificate(CertificateAuthority.new(NOW_S), "a.test", NOW_S)
    roots = re.findall(
        rb"(?s)-----BEGIN .*?-----END CERTIFICATE-----\n", certifi.contents().encode()
    )
    version_and_serial_0 = bytes.fromhex("a003020102020100")
    assert any(version_and_serial_0 in ssl.PEM_cert_to_DER_cert(root.decode()) for root in roots)
    for root in roots:
        assert parse_certificate_secret(chain + root + key, "a.test", NOW_S) == (chain + root, key)
        assert validity_period(chain + root) == validity_period(chain)
        assert parse_issued_chain(chain + root, load_private_key(key)) == chain + root


def test_a_bundle_is_accepted_however_its_files_were_joined_but_not_if_it_is_damaged() -> None:
    """The CA's file may come first, repeat a certificate, or lack its last line break."""
    authority = CertificateAuthority.new(NOW_S)
    chain, key = issue_local_certificate(authority, "a.test", NOW_S)
    for content in (
        authority.pem + chain + key,
        chain + chain + authority.pem + key,
        chain.strip() + authority.pem.strip() + key,
        b"\xef\xbb\xbf" + (chain + authority.pem + key).replace(b"\n", b"\r\n"),
    ):
        assert parse_certificate_secret(content, "a.test", NOW_S) == (chain + authority.pem, key)
    lines = authority.pem.splitlines(keepends=True)
    for damaged in (lines[:2] + lines[3:], lines[:3], [lines[0], lines[-1]]):
        with pytest.raises(InvalidRequest, match="cannot be read"):
            parse_certificate_secret(chain + b"".join(damaged) + key, "a.test", NOW_S)
