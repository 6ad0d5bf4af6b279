"""Proves that the sender of a certificate request has the key of an earlier certificate.

TLS cannot show this when a node joins again, because its certificate may have expired.
"""

from __future__ import annotations

from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from dray.access.authority import PrivateKey, PublicKey

_SIGNED_PREFIX: Final = b"dray rejoin\0"  # so that the signature is valid for nothing else
_CERTIFICATE_BYTES_MAX: Final = 16_384


def compute_key_digest(certificate: bytes) -> str:
    """Return the SHA-256 of the public key in a well-formed certificate (PEM), in hexadecimal."""
    key = x509.load_pem_x509_certificate(certificate).public_key()
    digest = hashes.Hash(hashes.SHA256())
    digest.update(
        key.public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
    )
    return digest.finalize().hex()


def load_private_key(pem: bytes) -> PrivateKey | None:
    """Parse a private key; return None if it is damaged or of a type that dray does not use."""
    try:
        key = serialization.load_pem_private_key(pem, None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        return None
    return key if isinstance(key, PrivateKey) else None


def sign_request(request: bytes, key_pem: bytes) -> bytes:
    """Sign a certificate request with an earlier key; return b"" if that key is unusable."""
    key = load_private_key(key_pem)
    return key.sign(_SIGNED_PREFIX + request, ec.ECDSA(hashes.SHA256())) if key else b""


def verify_request(request: bytes, signature: bytes, certificate: bytes) -> bool:
    """Return whether a certificate's key signed a request. The certificate is not verified."""
    if len(certificate) > _CERTIFICATE_BYTES_MAX:
        return False
    try:
        key = x509.load_pem_x509_certificate(certificate).public_key()
        if not isinstance(key, PublicKey):
            return False
        key.verify(signature, _SIGNED_PREFIX + request, ec.ECDSA(hashes.SHA256()))
    except ValueError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion:
        return False
    return True
