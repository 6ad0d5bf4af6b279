"""Creates, parses and validates PEM certificates, keys and signing requests for ingress."""

from __future__ import annotations

import base64
import datetime
import hashlib
import json
import ssl
from collections.abc import Iterable
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from dray.access.authority import (
    CertificateAuthority,
    PrivateKey,
    generate_private_key,
    private_key_to_pem,
)
from dray.access.certificate_info import read_validity
from dray.errors import InvalidRequest
from dray.scheduler.state.core.ingress.renewal import LOCAL_CERTIFICATE_VALIDITY_S

_PEM_BEGIN_MARKER: Final = b"-----BEGIN "
_CERTIFICATE_LABEL: Final = b"CERTIFICATE-----"
_SUPPORTED_CURVES: Final = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)
_SUPPORTED_RSA_KEY_BITS: Final = range(2_048, 8_193)
_CHAIN_LENGTH_MAX: Final = 10  # certificates; the chains share one message to the proxies
_ISSUED_CHAIN_BYTES_MAX: Final = 16_384  # 50 records must fit in one transaction
# The library's parse errors have no common base class.
_PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    ssl.SSLError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.ExtensionNotFound,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
# Apple's systems refuse a certificate that is valid for more than 825 days.
_LOCAL_BACKDATING_MAX_S: Final = 365 * 86_400.0

CertificateAndKey = tuple[bytes, bytes]
"""A certificate chain and its private key, both PEM."""


def issue_local_certificate(
    authority: CertificateAuthority, host: str, now_unix_s: float
) -> CertificateAndKey:
    """Return a server certificate signed by the local CA, and its new key.

    It is backdated, so that clients accept it even if this clock has jumped ahead.
    """
    key = generate_private_key()
    ca_made_unix_s = read_validity(authority.pem).issued_unix_s
    start_unix_s = min(now_unix_s, max(ca_made_unix_s, now_unix_s - _LOCAL_BACKDATING_MAX_S))
    valid_s = now_unix_s + LOCAL_CERTIFICATE_VALIDITY_S - start_unix_s
    chain = authority.issue_host_certificate(key.public_key(), host, start_unix_s, valid_s=valid_s)
    return chain, private_key_to_pem(key)


def build_csr(key: PrivateKey, host: str) -> bytes:
    """Return a PKCS #10 request (PEM) for a host name."""
    names = x509.SubjectAlternativeName([x509.DNSName(host)])
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    request = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM)


def parse_issued_chain(content: bytes, key: PrivateKey) -> bytes | None:
    """Return a CA's certificate chain, re-encoded; None: it is for another key.

    Raises:
        ValueError: It is no chain, or too long.
    """
    try:
        chain = _decode_certificates(content)
        is_for_key = x509.load_der_x509_certificate(chain[0]).public_key() == key.public_key()
    except (*_PARSE_ERRORS, IndexError) as error:
        raise ValueError("it did not send a valid certificate") from error
    encoded = _encode_certificates(chain)
    if len(encoded) > _ISSUED_CHAIN_BYTES_MAX:
        raise ValueError(f"its certificate chain has more than {_ISSUED_CHAIN_BYTES_MAX} bytes")
    return encoded if is_for_key else None


def _decode_certificates(content: bytes) -> list[bytes]:
    """Return the distinct certificates in a PEM file, as DER. Raises one of `_PARSE_ERRORS`.

    OpenSSL checks their syntax. `cryptography` is too strict for a CA's certificates: it has
    deprecated the serial number 0, which the roots of GoDaddy and Starfield have.
    """
    blocks = content.split(_PEM_BEGIN_MARKER + _CERTIFICATE_LABEL)[1:]
    chain = list(dict.fromkeys(base64.b64decode(block.partition(b"-")[0]) for block in blocks))
    parser = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for certificate in chain:
        parser.load_verify_locations(cadata=certificate)
    return chain


def _encode_certificates(chain: Iterable[bytes]) -> bytes:
    return "".join(map(ssl.DER_cert_to_PEM_cert, chain)).encode()


def ari_certificate_id(chain: bytes) -> str:
    """Return the id of a certificate at its CA (RFC 9773, section 4.1); empty: it has none."""
    try:
        leaf = x509.load_pem_x509_certificate(chain)
        extension = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
    except _PARSE_ERRORS:
        return ""
    key_id, number = extension.value.key_identifier, leaf.serial_number
    serial = number.to_bytes(number.bit_length() // 8 + 1, "big", signed=True)  # as in DER
    return f"{_base64url(key_id)}.{_base64url(serial)}" if key_id else ""


def load_private_key(pem: bytes) -> PrivateKey:
    """Load a PEM private key that dray generated."""
    key = serialization.load_pem_private_key(pem, None)
    assert isinstance(key, PrivateKey)
    return key


def jwk_thumbprint(key: PrivateKey) -> str:
    """Return the JWK thumbprint (RFC 7638) of an account key, used in challenge responses."""
    numbers = key.public_key().public_numbers()
    size = (ec.SECP256R1.key_size + 7) // 8
    members = {
        "crv": "P-256",
        "kty": "EC",
        "x": _base64url(numbers.x.to_bytes(size, "big")),
        "y": _base64url(numbers.y.to_bytes(size, "big")),
    }
    return _base64url(hashlib.sha256(json.dumps(members, separators=(",", ":")).encode()).digest())


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data, padded=False).decode()


def parse_certificate_secret(content: bytes, host: str, now_unix_s: float) -> CertificateAndKey:
    """Parse and validate the certificate chain and key in a secret, in any order.

    Both are re-encoded. A single certificate that the proxies reject would block all the others.
    They parse only the server's certificate, and send the rest of the chain as it is.

    Raises:
        InvalidRequest: One is missing, they do not match each other, or they do not cover the host.
    """
    parts = [_PEM_BEGIN_MARKER + part for part in content.split(_PEM_BEGIN_MARKER)[1:]]
    keys = [part for part in parts if b"PRIVATE KEY-" in part.partition(b"\n")[0]]
    if _PEM_BEGIN_MARKER + _CERTIFICATE_LABEL not in content or len(keys) != 1:
        raise InvalidRequest("the secret must contain a certificate and its key, both as PEM")
    try:
        key = serialization.load_pem_private_key(keys[0], None)
        public_key = key.public_key().public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        # The server's certificate, which contains the public key, must be sent first.
        chain = sorted(_decode_certificates(content), key=lambda der: public_key not in der)
        leaf = x509.load_der_x509_certificate(chain[0])
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        is_its_key = key.public_key() == leaf.public_key()
    except _PARSE_ERRORS as error:
        raise InvalidRequest(f"the secret cannot be read: {error}") from error
    if (
        not _is_supported_key(key)
        or leaf.serial_number <= 0
        or leaf.public_key_algorithm_oid == x509.PublicKeyAlgorithmOID.RSASSA_PSS
    ):
        raise InvalidRequest("the secret has a key or certificate of a type that browsers reject")
    if not is_its_key:
        raise InvalidRequest("the key in the secret does not match the certificate")
    if len(chain) > _CHAIN_LENGTH_MAX:
        raise InvalidRequest(f"the secret has more than {_CHAIN_LENGTH_MAX} certificates")
    dns_names = {name.lower() for name in names.get_values_for_type(x509.DNSName)}
    if host not in dns_names and f"*.{host.partition('.')[2]}" not in dns_names:
        raise InvalidRequest(f"the certificate in the secret is for {', '.join(sorted(dns_names))}")
    if leaf.not_valid_after_utc <= datetime.datetime.fromtimestamp(now_unix_s, datetime.UTC):
        raise InvalidRequest(f"the secret's certificate expired on {leaf.not_valid_after_utc:%F}")
    pem = serialization.Encoding.PEM
    key_bytes = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return _encode_certificates(chain), key_bytes


def _is_supported_key(key: object) -> bool:
    """Return whether browsers and proxies take a key of this kind."""
    match key:
        case ec.EllipticCurvePrivateKey():
            return isinstance(key.curve, _SUPPORTED_CURVES)
        case rsa.RSAPrivateKey():
            return key.key_size in _SUPPORTED_RSA_KEY_BITS
        case _:
            return isinstance(key, ed25519.Ed25519PrivateKey)


def validity_period(chain: bytes) -> tuple[float, float]:
    """Return the start and end of a certificate's validity, as Unix times.

    Raises:
        InvalidRequest: The data is not a certificate.
    """
    try:
        leaf = x509.load_pem_x509_certificate(chain)
    except ValueError as error:
        raise InvalidRequest("the CA did not send a valid certificate") from error
    return leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()
