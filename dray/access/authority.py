"""Implements the cluster CA: issues certificates and verifies their issuer.

All keys are ECDSA P-256: every TLS library supports it, and a public key fits in a join token. A
CA's subject name is derived from its key's digest, so a client that has only the key (from a token)
can build a trust anchor (`create_trust_anchor`).

Certificates are backdated by one day, for hosts whose clocks are behind.
"""

from __future__ import annotations

import datetime
import hashlib
import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dray.access.certificate_info import (
    NOT_BEFORE_BACKDATE_S,
    common_name,
    read_validity,
)
from dray.access.identity import (
    CA_ORGANIZATION_NAME,
    SCHEDULER_TLS_SERVER_NAME,
    Identity,
    IdentityKind,
)
from dray.addresses import is_ip
from dray.errors import InvalidRequest

PrivateKey = ec.EllipticCurvePrivateKey
PublicKey = ec.EllipticCurvePublicKey

CERTIFICATE_VALIDITY_S: Final = 90 * 86_400.0
CA_VALIDITY_S: Final = 10 * 365 * 86_400.0
CSR_BYTES_MAX: Final = 4_096
_CA_ID_HEX_DIGITS: Final = 16


def generate_private_key() -> PrivateKey:
    """Generate a P-256 private key."""
    return ec.generate_private_key(ec.SECP256R1())


def private_key_to_pem(key: PrivateKey) -> bytes:
    """Return a private key as PEM, not encrypted."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def encode_compressed_public_key(key: PublicKey) -> bytes:
    """Return a public key as a compressed curve point, 33 bytes."""
    return key.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)


def create_csr(key: PrivateKey) -> bytes:
    """Return a CSR (PKCS #10, DER) with an empty subject; it only proves possession of the key."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def get_ca_subject_name(key: PublicKey) -> x509.Name:
    """Return the subject name of the CA with this key."""
    digest = hashlib.sha256(encode_compressed_public_key(key)).hexdigest()[:_CA_ID_HEX_DIGITS]
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, CA_ORGANIZATION_NAME),
            x509.NameAttribute(NameOID.COMMON_NAME, digest),
        ]
    )


def create_trust_anchor(key: PublicKey, now_unix_s: float) -> bytes:
    """Return a trust anchor (PEM) for the CA with this key.

    The CA's real certificate is not needed: TLS uses an anchor's name and key, and does not verify
    its signature.
    """
    name = get_ca_subject_name(key)
    builder = _new_certificate_builder(name, name, key, now_unix_s, CA_VALIDITY_S)
    return _certificate_to_pem(
        _add_ca_extensions(builder, key).sign(generate_private_key(), hashes.SHA256())
    )


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """A CA: a signing key and its self-signed certificate."""

    certificate: x509.Certificate
    key: PrivateKey

    @classmethod
    def new(cls, now_unix_s: float, *, key: PrivateKey | None = None) -> CertificateAuthority:
        """Create a CA that is valid for ten years; generate a key unless one is given."""
        key = key or generate_private_key()
        name = get_ca_subject_name(key.public_key())
        builder = _new_certificate_builder(name, name, key.public_key(), now_unix_s, CA_VALIDITY_S)
        certificate = _add_ca_extensions(builder, key.public_key()).sign(key, hashes.SHA256())
        return cls(certificate, key)

    @classmethod
    def from_pem(cls, certificate: bytes, key: bytes) -> CertificateAuthority:
        """Load a CA from its PEM certificate and key.

        Raises:
            InvalidRequest: The certificate and key are malformed or do not match.
        """
        try:
            parsed = x509.load_pem_x509_certificate(certificate)
            private = serialization.load_pem_private_key(key, None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:
            raise InvalidRequest("the CA certificate or key cannot be read") from error
        if not isinstance(private, PrivateKey) or private.public_key() != parsed.public_key():
            raise InvalidRequest("the CA key does not match its certificate")
        return cls(parsed, private)

    @property
    def pem(self) -> bytes:
        """The CA certificate as PEM."""
        return _certificate_to_pem(self.certificate)

    def with_extended_validity(self, now_unix_s: float) -> CertificateAuthority:
        """Return this CA with a validity that also covers the ten years from now.

        It never shrinks, so a wrong clock does no harm.
        """
        validity, key, name = (
            read_validity(self.pem),
            self.key.public_key(),
            self.certificate.subject,
        )
        made_unix_s = min(validity.issued_unix_s, now_unix_s)
        ends_unix_s = max(validity.expires_unix_s, now_unix_s + CA_VALIDITY_S)
        builder = _new_certificate_builder(name, name, key, made_unix_s, ends_unix_s - made_unix_s)
        return CertificateAuthority(
            _add_ca_extensions(builder, key).sign(self.key, hashes.SHA256()), self.key
        )

    def cross_sign(self, newer: PublicKey, now_unix_s: float) -> bytes:
        """Cross-sign a newer CA, so that clients that trust this one trust it too (PEM).

        A server sends the result in its certificate chain.
        """
        subject, issuer = get_ca_subject_name(newer), self.certificate.subject
        builder = _new_certificate_builder(subject, issuer, newer, now_unix_s, CA_VALIDITY_S)
        builder = builder.add_extension(
            _make_authority_key_identifier(self.key.public_key()), critical=False
        )
        return _certificate_to_pem(
            _add_ca_extensions(builder, newer).sign(self.key, hashes.SHA256())
        )

    def sign_csr(
        self,
        request: bytes,
        identity: Identity,
        now_unix_s: float,
        *,
        valid_s: float = CERTIFICATE_VALIDITY_S,
        hosts: Sequence[str] = (),
    ) -> bytes:
        """Issue a certificate (PEM) for a CSR.

        Args:
            request: PKCS #10, in DER; only its key is used.
            identity: The key's owner. A scheduler's certificate also allows server authentication.
            hosts: Additional host names and IP addresses (SANs) of a server certificate.

        Raises:
            InvalidRequest: The CSR is malformed, has a bad signature, or has an unsupported key
                type.
        """
        return self.issue_certificate(
            _parse_csr_key(request), identity, now_unix_s, valid_s=valid_s, hosts=hosts
        )

    def issue_certificate(
        self,
        key: PublicKey,
        identity: Identity,
        now_unix_s: float,
        *,
        valid_s: float = CERTIFICATE_VALIDITY_S,
        hosts: Sequence[str] = (),
    ) -> bytes:
        """Issue a certificate (PEM) for a key that is known to belong to the identity."""
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.name[:64])])
        is_server = identity.kind is IdentityKind.SCHEDULER
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri())]
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if is_server:
            names += [_subject_alt_name(host) for host in (SCHEDULER_TLS_SERVER_NAME, *hosts)]
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        builder = (
            _new_certificate_builder(name, self.certificate.subject, key, now_unix_s, valid_s)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(_make_authority_key_identifier(self.key.public_key()), critical=False)
        )
        return _certificate_to_pem(builder.sign(self.key, hashes.SHA256()))

    def issue_host_certificate(
        self,
        key: PublicKey,
        host: str,
        now_unix_s: float,
        *,
        valid_s: float = CERTIFICATE_VALIDITY_S,
    ) -> bytes:
        """Issue a web server certificate (PEM), which carries no cluster identity."""
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, host[:64])])
        builder = (
            _new_certificate_builder(name, self.certificate.subject, key, now_unix_s, valid_s)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName([_subject_alt_name(host)]), critical=False)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(_make_authority_key_identifier(self.key.public_key()), critical=False)
        )
        return _certificate_to_pem(builder.sign(self.key, hashes.SHA256()))


@dataclass(frozen=True, slots=True)
class VerifiedCertificate:
    """The issuer and contents of a certificate whose signature has been verified.

    Attributes:
        issuer_index: Index of the issuer in the list of CAs that was passed.
        identity: The certificate's subject; None if this version does not recognize it.
        common_name: The certificate's common name, for display.
        issued_unix_s: When the certificate was issued.
        expires_unix_s: When the certificate expires.
    """

    issuer_index: int
    identity: Identity | None
    common_name: str
    issued_unix_s: float
    expires_unix_s: float


def verify_issuer(certificate: bytes, authorities: Sequence[bytes]) -> VerifiedCertificate | None:
    """Verify a certificate's signature against some CAs; return None if none of them signed it.

    Args:
        certificate: PEM. Its validity period is not checked: TLS has done that.
        authorities: Certificates of CAs, PEM.
    """
    try:
        parsed = x509.load_pem_x509_certificate(certificate)
    except ValueError:
        return None
    for position, pem in enumerate(authorities):
        try:
            parsed.verify_directly_issued_by(x509.load_pem_x509_certificate(pem))
        except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
            # Not signed by this CA.
            continue
        issued_s = parsed.not_valid_before_utc.timestamp() + NOT_BEFORE_BACKDATE_S
        ends_s = parsed.not_valid_after_utc.timestamp()
        name = common_name(parsed.subject)
        return VerifiedCertificate(position, _parse_identity(parsed), name, issued_s, ends_s)
    return None


def is_issued_for_key(certificate: bytes, key: PrivateKey, authorities: bytes) -> bool:
    """Return whether a certificate matches a key and was issued by one of the given CAs.

    Args:
        certificate: PEM.
        key: The key that it was requested for.
        authorities: The CA certificates, as a PEM bundle.
    """
    try:
        parsed = x509.load_pem_x509_certificate(certificate)
        trusted = x509.load_pem_x509_certificates(authorities)
    except ValueError:
        return False
    ca_pems = [_certificate_to_pem(ca) for ca in trusted]
    is_ours = parsed.public_key() == key.public_key()
    return is_ours and verify_issuer(certificate, ca_pems) is not None


def _parse_identity(certificate: x509.Certificate) -> Identity | None:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return Identity.parse(uris[0]) if len(uris) == 1 else None


def _parse_csr_key(request: bytes) -> PublicKey:
    if len(request) > CSR_BYTES_MAX:
        raise InvalidRequest(f"the certificate request is larger than {CSR_BYTES_MAX} bytes")
    try:
        parsed = x509.load_der_x509_csr(request)
        key, is_signed = parsed.public_key(), parsed.is_signature_valid
    except (ValueError, UnsupportedAlgorithm) as error:
        raise InvalidRequest("the certificate request cannot be read") from error
    if not is_signed:
        raise InvalidRequest("the certificate request was not signed by its own key")
    if not isinstance(key, PublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise InvalidRequest("a certificate needs an ECDSA key on the curve P-256")
    return key


def _new_certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: PublicKey, now_unix_s: float, valid_s: float
) -> x509.CertificateBuilder:
    now = datetime.datetime.fromtimestamp(now_unix_s, datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(seconds=NOT_BEFORE_BACKDATE_S))
        .not_valid_after(now + datetime.timedelta(seconds=valid_s))
    )


def _add_ca_extensions(builder: x509.CertificateBuilder, key: PublicKey) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        # No path length limit: a CA cross-signs its successor.
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _subject_alt_name(host: str) -> x509.GeneralName:
    return x509.IPAddress(ipaddress.ip_address(host)) if is_ip(host) else x509.DNSName(host)


def _make_authority_key_identifier(key: PublicKey) -> x509.AuthorityKeyIdentifier:
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(key)


def _certificate_to_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
