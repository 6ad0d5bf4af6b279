"""Issues certificates from the cluster CA, including the scheduler's own TLS certificate."""

from __future__ import annotations

import contextlib
import hmac
import itertools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from dray.access.authority import (
    CERTIFICATE_VALIDITY_S,
    CertificateAuthority,
    generate_private_key,
    private_key_to_pem,
)
from dray.access.ca_rotation import CaBundle, cross_sign_successors
from dray.access.certificate_info import SERVER_RENEWAL_INTERVAL_S
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.clock import Clock
from dray.errors import FailedPrecondition, InvalidRequest, Unavailable
from dray.names import SchedulerId
from dray.scheduler.access.core.ca_rotation import active_cas
from dray.scheduler.store.core.records import (
    AuthorityRecord,
    DeployKeyRecord,
    SigningKey,
    TokenRecord,
)
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.core.web_records import WebRecord
from dray.scheduler.store.mirror import StoreCache
from dray.tls import Tls

_POLL_INTERVAL_S: Final = 0.25  # delay until a new token is accepted
_IDLE_POLL_INTERVAL_S: Final = 1.0  # delay until an expiry is noticed
_ISSUER_CA_BYTES_MAX: Final = 8_192
_CLOCK_SKEW_MAX_S: Final = 60.0  # smaller corrections of the clock are ignored
_RENEWAL_FRACTION: Final = 1 / 3  # of the validity of the scheduler's certificate


def encrypt_ca(authority: CertificateAuthority, sealer: Sealer, now_unix_s: float) -> SigningKey:
    """Return a CA in its stored form, with the private key encrypted."""
    private = private_key_to_pem(authority.key)
    content, number = sealer.seal_bytes(private, authority.pem)
    return SigningKey(authority.pem, content, number, now_unix_s)


def decrypt_ca(key: SigningKey, sealer: Sealer) -> CertificateAuthority:
    """Decrypt a stored CA.

    Raises:
        FailedPrecondition: This scheduler lacks the key that encrypted it.
    """
    name = "the cluster's CA"
    private = sealer.unseal_bytes(key.private_key, key.certificate, key.sealed_by, name)
    return CertificateAuthority.from_pem(key.certificate, private)


def cross_sign_cas(record: AuthorityRecord, sealer: Sealer, now_unix_s: float) -> list[bytes]:
    """Return the certificates in which each cluster CA signs its successor, newest first."""
    cas = [decrypt_ca(key, sealer) for key in record.cluster]
    links = (cross_sign_successors(pair, now_unix_s) for pair in itertools.pairwise(cas))
    return [*links, *record.retired_cross_signatures]


def reencrypt_cas(record: AuthorityRecord, sealer: Sealer) -> AuthorityRecord:
    """Re-encrypt the private keys of all CAs with the current secrets key.

    Raises:
        FailedPrecondition: This scheduler lacks a key that encrypted one of them.
    """

    def anew(key: SigningKey) -> SigningKey:
        return encrypt_ca(decrypt_ca(key, sealer), sealer, key.created_unix_s)

    return replace(
        record, cluster=tuple(map(anew, record.cluster)), store=tuple(map(anew, record.store))
    )


def extract_issuer_cas(pem: bytes) -> bytes:
    """Return the certificates in the CA file of an OIDC issuer, or raise InvalidRequest."""
    if len(pem) > _ISSUER_CA_BYTES_MAX:
        raise InvalidRequest(
            f"the issuer's CA is larger than {_ISSUER_CA_BYTES_MAX} bytes",
            hint="pass only its root certificate",
        )
    try:
        cas = x509.load_pem_x509_certificates(pem) if pem else []
    except ValueError as error:
        raise InvalidRequest("the issuer's CA is not a PEM certificate") from error
    # Encoded again, so that a private key in the same file is not stored.
    return b"".join(ca.public_bytes(Encoding.PEM) for ca in cas)


@dataclass(slots=True)
class _SchedulerCertificate:
    """The scheduler's certificate, and the CAs that it was issued from.

    Attributes:
        active_cas: The activated CAs, the signing one first.
        cross_signatures: Cross-signatures, for peers that trust only an older CA.
        issued_unix_s: When the certificate was issued.
        renew_at_unix_s: When to renew it.
    """

    record: AuthorityRecord
    active_cas: tuple[SigningKey, ...]
    signing_ca: CertificateAuthority
    certificate: bytes
    cross_signatures: bytes
    private_key: bytes
    issued_unix_s: float
    renew_at_unix_s: float


class CertificateIssuer:
    """The certificates that one scheduler issues and presents."""

    def __init__(
        self,
        scheduler_id: SchedulerId,
        sealer: Sealer,
        now_unix_s: Callable[[], float],
        record: AuthorityRecord,
        life_s: float = CERTIFICATE_VALIDITY_S,
    ) -> None:
        """Issue the scheduler's certificate.

        Args:
            life_s: The validity of all certificates that it issues, including its own.

        Raises:
            FailedPrecondition: This scheduler cannot decrypt the CA's key.
        """
        self._scheduler_id = scheduler_id
        self._sealer = sealer
        self._now_unix_s = now_unix_s
        self._validity_s = life_s
        self._own_certificate = self._issue_own_certificate(record)
        self._token_certificates: tuple[bytes, ...] = ()

    async def run(self, mirror: StoreCache, clock: Clock) -> None:
        """Apply changes to the stored CAs and join tokens, until cancelled."""
        while True:
            seen = mirror.revision
            with contextlib.suppress(Unavailable):  # the store is being listed
                snapshot = mirror.snapshot
                self.apply_changes(
                    snapshot.authority, snapshot.tokens, snapshot.deploy_keys.values(), snapshot.web
                )
            await mirror.sleep_until_next_poll(seen, clock, _POLL_INTERVAL_S, _IDLE_POLL_INTERVAL_S)

    def apply_changes(
        self,
        record: AuthorityRecord | None,
        tokens: Mapping[str, TokenRecord],
        deploy_keys: Iterable[DeployKeyRecord] = (),
        web: WebRecord | None = None,
    ) -> None:
        """Apply changed CAs and tokens, and renew the scheduler's certificate when it is due."""
        now_unix_s, current = self._now_unix_s(), self._own_certificate
        record = record or current.record
        has_changed = (
            record != current.record or active_cas(record, now_unix_s) != current.active_cas
        )
        # A certificate from before the clock was set back may not be valid yet.
        is_current = (
            current.issued_unix_s - _CLOCK_SKEW_MAX_S <= now_unix_s < current.renew_at_unix_s
        )
        if has_changed or not is_current:
            self._own_certificate = self._issue_own_certificate(record)
        self._token_certificates = tuple(
            entry.certificate for entry in tokens.values() if entry.token.admits(now_unix_s)
        ) + tuple(entry.certificate for entry in deploy_keys)
        if web is not None and web.host:
            self._token_certificates += (web.certificate,)

    @property
    def signing_ca(self) -> CertificateAuthority:
        """The signing CA."""
        return self._own_certificate.signing_ca

    def derive_key(self, purpose: str) -> bytes:
        """Return 32 secret bytes that are the same on all schedulers, until the CA is rotated."""
        return hmac.digest(private_key_to_pem(self.signing_ca.key), purpose.encode(), "sha256")

    @property
    def trust_bundle(self) -> bytes:
        """The PEM trust bundle for nodes and users: the signing CA and older ones."""
        return b"".join(ca.certificate for ca in self._own_certificate.active_cas)

    def server_tls(self) -> Tls:
        """Return the server-side TLS configuration: the certificate chain and trusted signers."""
        current = self._own_certificate
        trusted = (*(ca.certificate for ca in current.record.cluster), *self._token_certificates)
        return Tls(
            current.certificate + current.cross_signatures, current.private_key, b"".join(trusted)
        )

    def client_tls(self) -> Tls:
        """Return the TLS configuration for calls to other schedulers; it trusts no join token."""
        return Tls(
            self._own_certificate.certificate,
            self._own_certificate.private_key,
            self.trust_bundle,
            SCHEDULER_TLS_SERVER_NAME,
        )

    def sign(self, request: bytes, identity: Identity, *, valid_s: float | None = None) -> bytes:
        """Sign a certificate request for an identity; return the certificate as PEM.

        Raises:
            InvalidRequest: The request is malformed.
        """
        now_unix_s = self._now_unix_s()
        return self._own_certificate.signing_ca.sign_csr(
            request, identity, now_unix_s, valid_s=valid_s or self._validity_s
        )

    @property
    def has_managed_etcd(self) -> bool:
        """Whether the cluster uses managed etcd."""
        return bool(self._own_certificate.record.store)

    def etcd_ca_bundle(self) -> CaBundle:
        """Return etcd's current CA, whose key only managers hold, and its predecessors.

        Raises:
            FailedPrecondition: The cluster uses external etcd.
        """
        if not self._own_certificate.record.store:
            raise FailedPrecondition(
                "in this cluster, etcd is not managed by dray",
                hint="join as a worker, and set up etcd and the scheduler like the existing ones",
            )
        cas = [decrypt_ca(key, self._sealer) for key in self._own_certificate.record.store]
        return CaBundle.from_authorities(cas, self._now_unix_s())

    def _issue_own_certificate(self, record: AuthorityRecord) -> _SchedulerCertificate:
        now_unix_s = self._now_unix_s()
        active_keys = active_cas(record, now_unix_s)
        authorities = [decrypt_ca(stored, self._sealer) for stored in active_keys]
        key = generate_private_key()
        identity = Identity(IdentityKind.SCHEDULER, self._scheduler_id)
        certificate = authorities[0].issue_certificate(
            key.public_key(), identity, now_unix_s, valid_s=self._validity_s
        )
        return _SchedulerCertificate(
            record,
            active_keys,
            authorities[0],
            certificate,
            cross_sign_successors(authorities, now_unix_s)
            + b"".join(record.retired_cross_signatures),
            private_key_to_pem(key),
            now_unix_s,
            now_unix_s + min(SERVER_RENEWAL_INTERVAL_S, self._validity_s * _RENEWAL_FRACTION),
        )
