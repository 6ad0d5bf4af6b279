"""Signs certificates, and checks by whom one was signed.

All keys are ECDSA on the curve P-256: every TLS library knows it, and a token can hold one. An
authority is known by its key alone: its name is made of the key's digest, so that a client which
has only the key (in a token) can write down whom it trusts (`anchor`).

Certificates begin a day before they are made, for machines whose clocks are behind.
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

from dray.access.identity import (
    AUTHORITY_ORGANIZATION,
    SERVER_NAME,
    Identity,
    IdentityKind,
)
from dray.access.reading import (
    BACKDATED_S,
    SERVER_RENEWED_S,
    Life,
    authority_ids,
    common_name,
    life_of,
    signer_id,
    valid_until_unix_s,
)
from dray.addresses import is_ip
from dray.errors import InvalidRequest

__all__ = [
    "AUTHORITY_S",
    "CERTIFICATE_S",
    "SERVER_RENEWED_S",
    "Authority",
    "Life",
    "PrivateKey",
    "PublicKey",
    "SignedBy",
    "anchor",
    "authority_ids",
    "authority_name",
    "certificate_request",
    "is_issued_for",
    "key_pem",
    "life_of",
    "new_key",
    "point_of",
    "signed_by",
    "signer_id",
    "valid_until_unix_s",
]

PrivateKey = ec.EllipticCurvePrivateKey
PublicKey = ec.EllipticCurvePublicKey

CERTIFICATE_S: Final = 90 * 86_400.0
AUTHORITY_S: Final = 10 * 365 * 86_400.0
REQUEST_BYTES_MAX: Final = 4_096
_DIGEST_DIGITS: Final = 16


def new_key() -> PrivateKey:
    """Return a new key."""
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: PrivateKey) -> bytes:
    """Return a private key as PEM, not encrypted."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def point_of(key: PublicKey) -> bytes:
    """Return a public key in its shortest form, 33 bytes."""
    return key.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)


def certificate_request(key: PrivateKey) -> bytes:
    """Return a PKCS #10 request (DER) that proves who has the key, and says nothing else."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def authority_name(key: PublicKey) -> x509.Name:
    """Return the name of the authority that has a key."""
    digest = hashlib.sha256(point_of(key)).hexdigest()[:_DIGEST_DIGITS]
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, AUTHORITY_ORGANIZATION),
            x509.NameAttribute(NameOID.COMMON_NAME, digest),
        ]
    )


def anchor(key: PublicKey, now_unix_s: float) -> bytes:
    """Return a certificate (PEM) that makes TLS trust the authority with this key.

    The authority's own certificate is not needed: a certificate that is trusted in itself counts
    for its name and key, and nobody looks at its signature.
    """
    name = authority_name(key)
    builder = _builder(name, name, key, now_unix_s, AUTHORITY_S)
    return _pem(_as_authority(builder, key).sign(new_key(), hashes.SHA256()))


@dataclass(frozen=True, slots=True)
class Authority:
    """A key that signs certificates, and its own certificate."""

    certificate: x509.Certificate
    key: PrivateKey

    @classmethod
    def new(cls, now_unix_s: float, *, key: PrivateKey | None = None) -> Authority:
        """Return a new authority, which lasts ten years; it may be given its key."""
        key = key or new_key()
        name = authority_name(key.public_key())
        builder = _builder(name, name, key.public_key(), now_unix_s, AUTHORITY_S)
        certificate = _as_authority(builder, key.public_key()).sign(key, hashes.SHA256())
        return cls(certificate, key)

    @classmethod
    def from_pem(cls, certificate: bytes, key: bytes) -> Authority:
        """Return the authority of two PEM texts.

        Raises:
            InvalidRequest: They are not one.
        """
        try:
            parsed = x509.load_pem_x509_certificate(certificate)
            private = serialization.load_pem_private_key(key, None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:
            raise InvalidRequest("the authority cannot be read") from error
        if not isinstance(private, PrivateKey) or private.public_key() != parsed.public_key():
            raise InvalidRequest("the authority's key does not belong to its certificate")
        return cls(parsed, private)

    @property
    def pem(self) -> bytes:
        """Its certificate."""
        return _pem(self.certificate)

    def extended(self, now_unix_s: float) -> Authority:
        """Return this CA with a validity that also covers the ten years from now.

        It never shrinks, so a wrong clock does no harm.
        """
        life, key, name = life_of(self.pem), self.key.public_key(), self.certificate.subject
        made_unix_s = min(life.made_unix_s, now_unix_s)
        ends_unix_s = max(life.ends_unix_s, now_unix_s + AUTHORITY_S)
        builder = _builder(name, name, key, made_unix_s, ends_unix_s - made_unix_s)
        return Authority(_as_authority(builder, key).sign(self.key, hashes.SHA256()), self.key)

    def endorse(self, newer: PublicKey, now_unix_s: float) -> bytes:
        """Return a certificate (PEM) with which whoever trusts this authority trusts a newer one.

        A server shows it beside its own certificate.
        """
        subject, issuer = authority_name(newer), self.certificate.subject
        builder = _builder(subject, issuer, newer, now_unix_s, AUTHORITY_S)
        builder = builder.add_extension(_issuer_key(self.key.public_key()), critical=False)
        return _pem(_as_authority(builder, newer).sign(self.key, hashes.SHA256()))

    def sign(
        self,
        request: bytes,
        identity: Identity,
        now_unix_s: float,
        *,
        valid_s: float = CERTIFICATE_S,
        hosts: Sequence[str] = (),
    ) -> bytes:
        """Return a certificate (PEM) for the key of a request.

        Args:
            request: PKCS #10, in DER; only its key counts.
            identity: Who has the key. A scheduler's certificate is one for servers, too.
            now_unix_s: Wall clock.
            valid_s: How long it lasts.
            hosts: Further host names and IP addresses that a server's certificate holds for.

        Raises:
            InvalidRequest: The request is none, is not signed by its key, or has a key of another
                kind.
        """
        return self.certify(_key_of(request), identity, now_unix_s, valid_s=valid_s, hosts=hosts)

    def certify(
        self,
        key: PublicKey,
        identity: Identity,
        now_unix_s: float,
        *,
        valid_s: float = CERTIFICATE_S,
        hosts: Sequence[str] = (),
    ) -> bytes:
        """Return a certificate (PEM) for a key that is known to be the identity's own."""
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.name[:64])])
        is_server = identity.kind is IdentityKind.SCHEDULER
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri())]
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if is_server:
            names += [_host_name(host) for host in (SERVER_NAME, *hosts)]
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        builder = (
            _builder(name, self.certificate.subject, key, now_unix_s, valid_s)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(_issuer_key(self.key.public_key()), critical=False)
        )
        return _pem(builder.sign(self.key, hashes.SHA256()))

    def certify_host(
        self, key: PublicKey, host: str, now_unix_s: float, *, valid_s: float = CERTIFICATE_S
    ) -> bytes:
        """Return a certificate (PEM) for a web server, which says nothing of an identity here."""
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, host[:64])])
        builder = (
            _builder(name, self.certificate.subject, key, now_unix_s, valid_s)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName([_host_name(host)]), critical=False)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(_issuer_key(self.key.public_key()), critical=False)
        )
        return _pem(builder.sign(self.key, hashes.SHA256()))


@dataclass(frozen=True, slots=True)
class SignedBy:
    """What a certificate says, once it is known who signed it.

    Attributes:
        authority: Position of its authority among those that were asked for.
        identity: Who it is about; None: it says nothing that this version knows.
        common_name: The name in it, for people.
        made_unix_s: When it was made.
        ends_unix_s: Until when it holds.
    """

    authority: int
    identity: Identity | None
    common_name: str
    made_unix_s: float
    ends_unix_s: float


def signed_by(certificate: bytes, authorities: Sequence[bytes]) -> SignedBy | None:
    """Return by which authority a certificate was signed, and what it says; None: by none of them.

    Args:
        certificate: PEM; whether it still holds is TLS's to check, which has done so.
        authorities: Certificates of authorities, PEM.
    """
    try:
        parsed = x509.load_pem_x509_certificate(certificate)
    except ValueError:
        return None
    for position, pem in enumerate(authorities):
        try:
            parsed.verify_directly_issued_by(x509.load_pem_x509_certificate(pem))
        except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
            continue
        made_s = parsed.not_valid_before_utc.timestamp() + BACKDATED_S
        ends_s = parsed.not_valid_after_utc.timestamp()
        name = common_name(parsed.subject)
        return SignedBy(position, _identity_in(parsed), name, made_s, ends_s)
    return None


def is_issued_for(certificate: bytes, key: PrivateKey, authorities: bytes) -> bool:
    """Return whether a certificate belongs to a key and comes from one of some authorities.

    Args:
        certificate: PEM.
        key: The key that it was asked for.
        authorities: Their certificates, PEM, one after another.
    """
    try:
        parsed = x509.load_pem_x509_certificate(certificate)
        trusted = x509.load_pem_x509_certificates(authorities)
    except ValueError:
        return False
    each_pem = [_pem(each) for each in trusted]
    is_ours = parsed.public_key() == key.public_key()
    return is_ours and signed_by(certificate, each_pem) is not None


def _identity_in(certificate: x509.Certificate) -> Identity | None:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError):
        return None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return Identity.parse(uris[0]) if len(uris) == 1 else None


def _key_of(request: bytes) -> PublicKey:
    if len(request) > REQUEST_BYTES_MAX:
        raise InvalidRequest(f"the certificate request is larger than {REQUEST_BYTES_MAX} bytes")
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


def _builder(
    subject: x509.Name, issuer: x509.Name, key: PublicKey, now_unix_s: float, valid_s: float
) -> x509.CertificateBuilder:
    now = datetime.datetime.fromtimestamp(now_unix_s, datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(seconds=BACKDATED_S))
        .not_valid_after(now + datetime.timedelta(seconds=valid_s))
    )


def _as_authority(builder: x509.CertificateBuilder, key: PublicKey) -> x509.CertificateBuilder:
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
        # No limit of the path: an authority endorses the one that replaces it.
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _host_name(host: str) -> x509.GeneralName:
    return x509.IPAddress(ipaddress.ip_address(host)) if is_ip(host) else x509.DNSName(host)


def _issuer_key(key: PublicKey) -> x509.AuthorityKeyIdentifier:
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(key)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
