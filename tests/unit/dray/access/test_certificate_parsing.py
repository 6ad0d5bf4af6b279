"""The certificate parser agrees with the library that creates certificates."""

from __future__ import annotations

import base64
import contextlib
import datetime
import random

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import NameOID

from dray.access.authority import CertificateAuthority, generate_private_key
from dray.access.certificate_info import (
    read_ca_ids,
    read_issuer_id,
    read_validity,
    valid_until_unix_s,
)
from dray.access.identity import Identity, IdentityKind
from dray.errors import InvalidRequest

NOW_S = 1_900_000_000.0
CLUSTER = CertificateAuthority.new(NOW_S)


def made(
    name: x509.Name, begins: datetime.datetime, ends: datetime.datetime
) -> tuple[bytes, x509.Certificate]:
    """Return a certificate of an operator's own authority."""
    key = generate_private_key()
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name)
    builder = builder.public_key(key.public_key()).serial_number(2**150 + 1)
    signed = builder.not_valid_before(begins).not_valid_after(ends).sign(key, hashes.SHA256())
    return signed.public_bytes(serialization.Encoding.PEM), signed


def test_a_cluster_certificate_gives_its_issue_time_and_issuer() -> None:
    """It begins a day earlier, for clocks that are behind."""
    identity = Identity(IdentityKind.USER, "ann")
    pem = CLUSTER.issue_certificate(
        generate_private_key().public_key(), identity, NOW_S, valid_s=3_600.0
    )
    life = read_validity(pem)
    assert (life.not_before_unix_s, life.issued_unix_s) == (NOW_S - 86_400.0, NOW_S)
    assert life.expires_unix_s == valid_until_unix_s(pem) == NOW_S + 3_600.0
    other = CertificateAuthority.new(NOW_S)
    assert (read_issuer_id(pem),) == read_ca_ids(CLUSTER.pem)
    assert read_ca_ids(CLUSTER.pem + other.pem) == (read_issuer_id(pem), *read_ca_ids(other.pem))


@pytest.mark.parametrize(
    ("begins", "ends"),
    [
        (datetime.datetime(1999, 12, 31, 23, 59, 59), datetime.datetime(2049, 12, 31)),
        (datetime.datetime(2026, 2, 28, 12), datetime.datetime(2150, 1, 1, 0, 0, 1)),
    ],
)
def test_validity_and_issuer_of_an_external_ca_match_the_cryptography_library(
    begins: datetime.datetime, ends: datetime.datetime
) -> None:
    """Names come in several encodings and orders, and dates with two or four digits of the year."""
    attribute = x509.NameAttribute
    kinds = x509.name._ASN1Type
    name = x509.Name(
        [
            attribute(NameOID.ORGANIZATION_NAME, "Ääkköset & 木", kinds.BMPString),
            attribute(NameOID.COUNTRY_NAME, "FI"),
            attribute(NameOID.COMMON_NAME, "Z" * 64),
        ]
    )
    pem, parsed = made(name, begins, ends)
    life = read_validity(b"a text before\n" + pem.replace(b"\n", b"\r\n"))
    assert life.not_before_unix_s == life.issued_unix_s == parsed.not_valid_before_utc.timestamp()
    assert life.expires_unix_s == parsed.not_valid_after_utc.timestamp()
    assert read_issuer_id(pem) == "Z" * 64


def test_damaged_certificates_never_crash_the_parser() -> None:
    """A file that a full disk has cut off, or anything else, is no bug."""
    rng = random.Random(1)
    der = CLUSTER.certificate.public_bytes(serialization.Encoding.DER)
    for _ in range(500):
        damaged = bytearray(der[: rng.randrange(1, len(der) + 1)])
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        pem = b"-----BEGIN CERTIFICATE-----\n%s-----END CERTIFICATE-----\n" % base64.encodebytes(
            damaged
        )
        for read in (read_validity, read_issuer_id, read_ca_ids):
            with contextlib.suppress(InvalidRequest):
                read(pem)
    for pem in (b"", b"-----BEGIN CERTIFICATE-----\n", CLUSTER.pem[:-40]):
        for read in (read_validity, read_issuer_id, read_ca_ids):
            with pytest.raises(InvalidRequest):
                read(pem)
