"""Creates and parses the join tokens (`DRAY-1-…`) of nodes and users.

A token holds the cluster CA's public key, so that the first connection already verifies the
cluster, and a secret from which the key of a per-token CA is derived. The cluster stores only that
CA's certificate. The token's holder uses it to sign a client certificate, so mTLS rejects every
client that has neither a cluster certificate nor a token.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
from dataclasses import dataclass, field
from typing import ClassVar, Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec

from dray.access.authority import (
    CertificateAuthority,
    PublicKey,
    create_trust_anchor,
    encode_compressed_public_key,
    generate_private_key,
    private_key_to_pem,
)
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.errors import InvalidRequest
from dray.tls import Tls

_TEXT_PREFIX: Final = "DRAY-1-"
_PUBLIC_KEY_BYTES: Final = 33
_SECRET_BYTES: Final = 16
_CHECKSUM_BYTES: Final = 4
_TOKEN_ID_HEX_DIGITS: Final = 16
_CLOCK_SKEW_MAX_S: Final = 30 * 86_400.0  # clock skew that is tolerated when joining
# Order of P-256: private keys are below it.
_CURVE_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


@dataclass(frozen=True, slots=True)
class Token:
    """A join token: the CA to trust, and a secret.

    Attributes:
        ca_public_key: Public key of the cluster's CA.
        secret: 16 random bytes.
    """

    SIZE_BYTES: ClassVar[int] = _PUBLIC_KEY_BYTES + _SECRET_BYTES

    ca_public_key: PublicKey
    secret: bytes = field(repr=False)

    @classmethod
    def new(cls, authority: PublicKey) -> Token:
        """Return a new token of the cluster whose CA has this key."""
        return cls(authority, secrets.token_bytes(_SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> Token:
        """Parse a token, ignoring letter case and white space.

        Raises:
            InvalidRequest: It is malformed or incomplete.
        """
        given = "".join(text.split()).upper()
        if not given.startswith(_TEXT_PREFIX):
            raise InvalidRequest("this is not a token", hint="a token begins with DRAY-1-")
        encoded = given.removeprefix(_TEXT_PREFIX)
        try:
            raw = base64.b32decode(encoded, padded=False)
        except ValueError as error:  # also for characters that are not ASCII
            raise _make_corrupt_token_error() from error
        body, check = raw[:-_CHECKSUM_BYTES], raw[-_CHECKSUM_BYTES:]
        if _checksum(body) != check:
            raise _make_corrupt_token_error()
        return cls.from_bytes(body)

    @classmethod
    def from_bytes(cls, body: bytes) -> Token:
        """Parse the result of `to_bytes`, or raise InvalidRequest."""
        if len(body) != cls.SIZE_BYTES:
            raise _make_corrupt_token_error()
        try:
            key = ec.EllipticCurvePublicKey.from_encoded_point(
                ec.SECP256R1(), body[:_PUBLIC_KEY_BYTES]
            )
        except (ValueError, UnsupportedAlgorithm) as error:
            raise _make_corrupt_token_error() from error
        return cls(key, body[_PUBLIC_KEY_BYTES:])

    def to_bytes(self) -> bytes:
        """Return the CA's key and the secret."""
        return encode_compressed_public_key(self.ca_public_key) + self.secret

    @property
    def token_id(self) -> str:
        """The id under which the cluster lists it."""
        return compute_token_id(self._derive_key().public_key())

    @property
    def text(self) -> str:
        """The form that users copy."""
        body = self.to_bytes()
        encoded = base64.b32encode(body + _checksum(body), padded=False).decode()
        return _TEXT_PREFIX + encoded

    def derive_ca(self, now_unix_s: float) -> CertificateAuthority:
        """Derive the per-token CA, whose certificate the cluster stores."""
        return CertificateAuthority.new(now_unix_s, key=self._derive_key())

    def _derive_key(self) -> ec.EllipticCurvePrivateKey:
        digest = hashlib.sha512(b"dray token" + self.secret).digest()
        number = int.from_bytes(digest, "big") % (_CURVE_ORDER - 1) + 1
        return ec.derive_private_key(number, ec.SECP256R1())

    def create_tls_credentials(self, now_unix_s: float) -> Tls:
        """Return the client certificate and trust anchor for joining with this token."""
        token_ca, key = self.derive_ca(now_unix_s), generate_private_key()
        identity = Identity(IdentityKind.TOKEN, compute_token_id(token_ca.key.public_key()))
        begins_s = now_unix_s - _CLOCK_SKEW_MAX_S
        certificate = token_ca.issue_certificate(
            key.public_key(), identity, begins_s, valid_s=2 * _CLOCK_SKEW_MAX_S
        )
        return Tls(
            certificate,
            private_key_to_pem(key),
            create_trust_anchor(self.ca_public_key, now_unix_s),
            SCHEDULER_TLS_SERVER_NAME,
        )


def compute_token_id(key: PublicKey) -> str:
    """Return the id of the token whose per-token CA has this key."""
    return hashlib.sha256(encode_compressed_public_key(key)).hexdigest()[:_TOKEN_ID_HEX_DIGITS]


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(b"dray token text" + body).digest()[:_CHECKSUM_BYTES]


def _make_corrupt_token_error() -> InvalidRequest:
    return InvalidRequest(
        "the token is incomplete or was changed",
        hint="copy it again, completely: it is one long word",
    )
