"""Reads validity periods and issuers from certificates, cached because daemons poll every second.

Nothing is verified here: TLS verifies the same certificates.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.access.identity import CA_ORGANIZATION_NAME
from dray.errors import InvalidRequest

if TYPE_CHECKING:  # lazy: most commands read no certificate
    from cryptography import x509


NOT_BEFORE_BACKDATE_S: Final = 86_400.0
"""How far certificates are backdated, for hosts whose clocks are behind."""
SERVER_RENEWAL_INTERVAL_S: Final = 86_400.0
"""How often a scheduler renews its certificate, so that the issue date shows the current day."""
_CACHE_SIZE: Final = 64  # cached certificates


@dataclass(frozen=True, slots=True)
class Validity:
    """The validity period of a certificate.

    Attributes:
        not_before_unix_s: Start of validity (notBefore).
        issued_unix_s: When it was issued; equals `not_before_unix_s` for an external CA.
        expires_unix_s: Expiry (notAfter).
    """

    not_before_unix_s: float
    issued_unix_s: float
    expires_unix_s: float

    @property
    def lifetime_s(self) -> float:
        """Time from issue to expiry."""
        return self.expires_unix_s - self.issued_unix_s

    def is_valid_at(self, unix_s: float) -> bool:
        """Return whether the certificate is valid at a time."""
        return self.not_before_unix_s <= unix_s <= self.expires_unix_s


@functools.lru_cache(_CACHE_SIZE)
def read_validity(certificate: bytes) -> Validity:
    """Return the validity period of a certificate (PEM).

    Raises:
        InvalidRequest: It is malformed.
    """
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    try:
        parsed = x509.load_pem_x509_certificate(certificate)
        begins_s = parsed.not_valid_before_utc.timestamp()
        ends_s = parsed.not_valid_after_utc.timestamp()
        organizations = parsed.issuer.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    except ValueError as error:
        raise InvalidRequest("the certificate cannot be read") from error
    is_ours = any(organization.value == CA_ORGANIZATION_NAME for organization in organizations)
    return Validity(begins_s, begins_s + NOT_BEFORE_BACKDATE_S if is_ours else begins_s, ends_s)


def valid_until_unix_s(certificate: bytes) -> float:
    """Return when a certificate (PEM) expires.

    Raises:
        InvalidRequest: It is malformed.
    """
    return read_validity(certificate).expires_unix_s


@functools.lru_cache(_CACHE_SIZE)
def read_ca_ids(certificates: bytes) -> tuple[str, ...]:
    """Return the ids of CAs: their common names, which are 16 digits of the key's digest.

    Args:
        certificates: The CA certificates, as a PEM bundle.

    Raises:
        InvalidRequest: There is none.
    """
    from cryptography import x509

    try:
        parsed = x509.load_pem_x509_certificates(certificates)
        return tuple(common_name(cert.subject) for cert in parsed)
    except ValueError as error:
        raise InvalidRequest("the CA certificates cannot be read") from error


@functools.lru_cache(_CACHE_SIZE)
def read_issuer_id(certificate: bytes) -> str:
    """Return the id of a certificate's issuer, without verifying the signature.

    Raises:
        InvalidRequest: It is malformed.
    """
    from cryptography import x509

    try:
        return common_name(x509.load_pem_x509_certificate(certificate).issuer)
    except ValueError as error:
        raise InvalidRequest("the certificate cannot be read") from error


def common_name(name: x509.Name) -> str:
    """Return the common name of an X.509 name, or "" if it has none."""
    from cryptography.x509.oid import NameOID

    attributes = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(attributes[0].value) if attributes else ""


def should_use_previous_certificate(
    previous: bytes, current: bytes, authorities: bytes, now_unix_s: float
) -> bool:
    """Return whether the certificate from before the last renewal should be used again.

    A renewal while the issuer's clock is wrong yields a certificate that TLS refuses after the
    correction, and a further renewal needs a valid one.

    Args:
        previous: The certificate that was replaced, PEM.
        current: The one in use, PEM.
        authorities: The trusted CAs, PEM.
    """
    from cryptography import x509

    try:
        if read_validity(current).is_valid_at(now_unix_s) or not read_validity(
            previous
        ).is_valid_at(now_unix_s):
            return False
        old, new = map(x509.load_pem_x509_certificate, (previous, current))
        return old.subject == new.subject and read_issuer_id(previous) in read_ca_ids(authorities)
    except InvalidRequest:
        return False
