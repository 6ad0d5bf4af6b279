"""Supports rotating etcd's CA without downtime, and defines the files involved.

etcd reloads its certificate at each handshake, but its trusted CAs only at startup. So the new CA
signs at once, and the old CA cross-signs ("endorses") it: a peer that trusts only the old CA
accepts certificates from the new one. Servers restart only to drop the old CA.

A manager has these files, written by both the CLI and the scheduler:

| file | what it holds |
|---|---|
| certificate | this server's, then the cross-signed CA certificates |
| CA bundle | the signing CA, older CAs that are still trusted, the cross-signed certificates |
| its `.key` | private key of the signing CA |
| its `.started` | the CAs that the running etcd trusts, and its pid |
"""

from __future__ import annotations

import itertools
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from dray.access.authority import CertificateAuthority
from dray.access.certificate_info import read_ca_ids
from dray.errors import InvalidRequest
from dray.utils.atomic_files import write_file

_CROSS_SIGNED_CHAIN_LENGTH_MAX: Final = 8  # CA rotations that a server may have missed


@dataclass(frozen=True, slots=True)
class CaBundle:
    """The signing CA, plus the certificates needed while older CAs are still trusted.

    Attributes:
        other_certificates: Certificates (PEM) of the older CAs, then the cross-signed certificates.
    """

    signing_ca: CertificateAuthority
    other_certificates: bytes = b""

    @classmethod
    def from_authorities(
        cls, authorities: Sequence[CertificateAuthority], now_unix_s: float
    ) -> CaBundle:
        """Build the bundle from a list of CAs, newest first."""
        older = b"".join(authority.pem for authority in authorities[1:])
        return cls(authorities[0], older + cross_sign_successors(authorities, now_unix_s))

    @classmethod
    def from_pem(cls, certificates: bytes, key: bytes) -> CaBundle:
        """Parse a bundle that `pem` produced.

        Raises:
            InvalidRequest: It is malformed, or the key does not match.
        """
        authority = CertificateAuthority.from_pem(certificates, key)
        return cls(authority, _certificates_to_pem(_parse_bundle(certificates)[1:]))

    @property
    def pem(self) -> bytes:
        """All certificates, the signing CA's first."""
        return self.signing_ca.pem + self.other_certificates

    @property
    def cross_signed_certificates(self) -> bytes:
        """The cross-signed certificates (PEM) that a server sends in its chain."""
        certificates = _parse_bundle(self.other_certificates) if self.other_certificates else []
        return _certificates_to_pem([cert for cert in certificates if not _is_self_signed(cert)])


def cross_sign_successors(authorities: Sequence[CertificateAuthority], now_unix_s: float) -> bytes:
    """Return certificates (PEM) in which each CA cross-signs its successor.

    Args:
        authorities: The newest first.
    """
    return b"".join(
        older.cross_sign(newer.key.public_key(), now_unix_s)
        for newer, older in itertools.pairwise(authorities)
    )


def build_cross_signed_chain(authority: CertificateAuthority, certificates: bytes) -> bytes:
    """Return the chain of cross-signed certificates (PEM) from older CAs to this one, newest first.

    A server keeps sending them after the older CAs are dropped, because a peer that has not
    restarted may trust only those.

    Args:
        certificates: A PEM bundle; if a CA is cross-signed several times, the first is used.

    Raises:
        InvalidRequest: They cannot be read.
    """
    by_subject = {
        cert.subject: cert
        for cert in reversed(_parse_bundle(certificates))
        if not _is_self_signed(cert)
    }
    chain: list[x509.Certificate] = []
    wanted = authority.certificate.subject
    while (
        len(chain) < _CROSS_SIGNED_CHAIN_LENGTH_MAX
        and (certificate := by_subject.pop(wanted, None)) is not None
    ):
        chain.append(certificate)
        wanted = certificate.issuer
    return _certificates_to_pem(chain)


def get_trusted_ca_ids(certificates: bytes) -> tuple[str, ...]:
    """Return the ids of the root CAs in a `CaBundle.pem` bundle, the signing CA first.

    Raises:
        InvalidRequest: There is none.
    """
    roots = _certificates_to_pem(
        [cert for cert in _parse_bundle(certificates) if _is_self_signed(cert)]
    )
    return read_ca_ids(roots)


@dataclass(frozen=True, slots=True)
class EtcdStartRecord:
    """A record of the local etcd process and the CAs that it loaded at startup.

    Attributes:
        trusted: Ids of the CAs that it trusts.
    """

    pid: int
    trusted: tuple[str, ...]

    @classmethod
    def read(cls, authorities: Path) -> EtcdStartRecord | None:
        """Read the record beside the CA bundle; None if an older release started etcd."""
        try:
            record = json.loads(authorities.with_suffix(".started").read_bytes())
            return cls(int(record["pid"]), tuple(map(str, record["trusted"])))
        except OSError, ValueError, KeyError, TypeError:
            # A missing or damaged file counts as none.
            return None

    @staticmethod
    def write_for_this_process(authorities: Path) -> None:
        """Write the record for this process, which is about to exec etcd.

        Raises:
            InvalidRequest: The file holds no CAs.
            DrayError: The disk is full or broken.
            OSError: The file cannot be read.
        """
        record = {"pid": os.getpid(), "trusted": get_trusted_ca_ids(authorities.read_bytes())}
        write_file(authorities.with_suffix(".started"), json.dumps(record).encode())


def _parse_bundle(certificates: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(certificates)
    except ValueError as error:
        raise InvalidRequest("the CA certificates cannot be read") from error


def _is_self_signed(certificate: x509.Certificate) -> bool:
    return certificate.subject == certificate.issuer


def _certificates_to_pem(certificates: Sequence[x509.Certificate]) -> bytes:
    return b"".join(
        certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates
    )
