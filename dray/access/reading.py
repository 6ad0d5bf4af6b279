"""Reads dates and authorities of certificates, which all daemons look at every second.

Nothing is checked here: TLS does that with the same certificates.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.access.identity import AUTHORITY_ORGANIZATION
from dray.errors import InvalidRequest

if TYPE_CHECKING:  # a command that reads no certificate does without it
    from cryptography import x509

__all__ = [
    "BACKDATED_S",
    "SERVER_RENEWED_S",
    "Life",
    "authority_ids",
    "common_name",
    "is_fallback",
    "life_of",
    "signer_id",
    "valid_until_unix_s",
]

BACKDATED_S: Final = 86_400.0
"""So long before they are made certificates begin, for machines whose clocks are behind."""
SERVER_RENEWED_S: Final = 86_400.0
"""A scheduler replaces its own certificate this often, so that it shows what day it is."""
_KEPT_MAX: Final = 64  # certificates that are not read again


@dataclass(frozen=True, slots=True)
class Life:
    """When a certificate holds.

    Attributes:
        begins_unix_s: From when on.
        made_unix_s: When it was made; of another authority than dray's: from when on it holds.
        ends_unix_s: Until when.
    """

    begins_unix_s: float
    made_unix_s: float
    ends_unix_s: float

    @property
    def length_s(self) -> float:
        """How long it holds after it was made."""
        return self.ends_unix_s - self.made_unix_s

    def covers(self, unix_s: float) -> bool:
        """Return whether the certificate is valid at a time."""
        return self.begins_unix_s <= unix_s <= self.ends_unix_s


@functools.lru_cache(_KEPT_MAX)
def life_of(certificate: bytes) -> Life:
    """Return when a certificate (PEM) holds.

    Raises:
        InvalidRequest: It is none.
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
    is_ours = any(each.value == AUTHORITY_ORGANIZATION for each in organizations)
    return Life(begins_s, begins_s + BACKDATED_S if is_ours else begins_s, ends_s)


def valid_until_unix_s(certificate: bytes) -> float:
    """Return until when a certificate (PEM) holds.

    Raises:
        InvalidRequest: It is none.
    """
    return life_of(certificate).ends_unix_s


@functools.lru_cache(_KEPT_MAX)
def authority_ids(certificates: bytes) -> tuple[str, ...]:
    """Return the ids of authorities: 16 digits of each one's key, which are part of its name.

    Args:
        certificates: Those of the authorities, PEM, one after another.

    Raises:
        InvalidRequest: There is none.
    """
    from cryptography import x509

    try:
        found = x509.load_pem_x509_certificates(certificates)
        return tuple(common_name(each.subject) for each in found)
    except ValueError as error:
        raise InvalidRequest("the authorities cannot be read") from error


@functools.lru_cache(_KEPT_MAX)
def signer_id(certificate: bytes) -> str:
    """Return the id of the authority that signed a certificate (PEM), as the certificate says.

    Raises:
        InvalidRequest: It is none.
    """
    from cryptography import x509

    try:
        return common_name(x509.load_pem_x509_certificate(certificate).issuer)
    except ValueError as error:
        raise InvalidRequest("the certificate cannot be read") from error


def common_name(name: x509.Name) -> str:
    """Return the common name in a name; empty: it has none."""
    from cryptography.x509.oid import NameOID

    found = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(found[0].value) if found else ""


def is_fallback(previous: bytes, current: bytes, authorities: bytes, now_unix_s: float) -> bool:
    """Return whether the certificate from before the last renewal should be used again.

    A renewal while the issuer's clock is wrong yields a certificate that TLS refuses after the
    correction, and a further renewal needs a valid one.

    Args:
        previous: The certificate that was replaced, PEM.
        current: The one in use, PEM.
        authorities: The trusted CAs, PEM.
        now_unix_s: Wall clock.
    """
    from cryptography import x509

    try:
        if life_of(current).covers(now_unix_s) or not life_of(previous).covers(now_unix_s):
            return False
        old, new = map(x509.load_pem_x509_certificate, (previous, current))
        return old.subject == new.subject and signer_id(previous) in authority_ids(authorities)
    except InvalidRequest:
        return False
