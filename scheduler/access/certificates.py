"""Issues the certificates of a cluster that is its own authority; a scheduler shows one, too."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from dray.access.authority import CERTIFICATE_S, SERVER_RENEWED_S, Authority, key_pem, new_key
from dray.access.identity import SERVER_NAME, Identity, IdentityKind
from dray.access.lineage import Lineage, endorsements
from dray.clock import Clock
from dray.errors import FailedPrecondition, Unavailable
from dray.names import SchedulerId
from dray.scheduler.access.core.authorities import in_use
from dray.scheduler.api.core.sealing import Sealer
from dray.scheduler.store.core.records import AuthorityRecord, SigningKey, TokenRecord
from dray.scheduler.store.mirror import Mirror
from dray.tls import Tls

__all__ = ["Certificates", "opened", "resealed", "sealed"]

_EVERY_S: Final = 0.25  # how soon a new token lets somebody in
_AT_REST_S: Final = 1.0  # how soon what depends on the time is noticed
_SET_BACK_S: Final = 60.0  # smaller corrections of the clock are ignored
_RENEWED_AFTER: Final = 1 / 3  # of the life of a scheduler's own, at the latest


def sealed(authority: Authority, sealer: Sealer, now_unix_s: float) -> SigningKey:
    """Return an authority as it is stored."""
    private = key_pem(authority.key)
    content, number = sealer.seal_bytes(private, authority.pem)
    return SigningKey(authority.pem, content, number, now_unix_s)


def opened(key: SigningKey, sealer: Sealer) -> Authority:
    """Return a stored authority.

    Raises:
        FailedPrecondition: This scheduler does not have the key that it was sealed with.
    """
    name = "the cluster's authority"
    private = sealer.open_bytes(key.private_key, key.certificate, key.sealed_by, name)
    return Authority.from_pem(key.certificate, private)


def resealed(record: AuthorityRecord, sealer: Sealer) -> AuthorityRecord:
    """Return the authorities as they are stored with the key that seals now.

    Raises:
        FailedPrecondition: This scheduler does not have a key that one was sealed with.
    """

    def anew(key: SigningKey) -> SigningKey:
        return sealed(opened(key, sealer), sealer, key.created_unix_s)

    return AuthorityRecord(tuple(map(anew, record.cluster)), tuple(map(anew, record.store)))


@dataclass(slots=True)
class _Own:
    """The scheduler's own certificate, and what it was made from.

    Attributes:
        record: The cluster's authorities.
        in_use: Those that have begun to sign, the one that signs first.
        authority: The one that signs.
        certificate: The scheduler's.
        endorsements: With these, whoever trusts an older authority accepts the certificate.
        private_key: The scheduler's.
        made_unix_s: When it was made.
        renew_unix_s: When to make another one.
    """

    record: AuthorityRecord
    in_use: tuple[SigningKey, ...]
    authority: Authority
    certificate: bytes
    endorsements: bytes
    private_key: bytes
    made_unix_s: float
    renew_unix_s: float


class Certificates:
    """The certificates that one scheduler issues and shows."""

    def __init__(
        self,
        scheduler_id: SchedulerId,
        sealer: Sealer,
        now_unix_s: Callable[[], float],
        record: AuthorityRecord,
        life_s: float = CERTIFICATE_S,
    ) -> None:
        """Make the scheduler's certificate.

        Args:
            scheduler_id: This scheduler.
            sealer: Opens the authority's key.
            now_unix_s: Returns the wall clock.
            record: The cluster's authorities.
            life_s: How long the certificates hold that it issues, its own among them.

        Raises:
            FailedPrecondition: This scheduler cannot open the authority's key.
        """
        self._scheduler_id = scheduler_id
        self._sealer = sealer
        self._now_unix_s = now_unix_s
        self._life_s = life_s
        self._own = self._made(record)
        self._tokens: tuple[bytes, ...] = ()

    async def run(self, mirror: Mirror, clock: Clock) -> None:
        """Follow the authorities and tokens of the store, until cancelled."""
        while True:
            seen = mirror.revision
            with contextlib.suppress(Unavailable):  # the store is being listed
                snapshot = mirror.snapshot
                self.follow(snapshot.authority, snapshot.tokens)
            await mirror.rest(seen, clock, _EVERY_S, _AT_REST_S)

    def follow(self, record: AuthorityRecord | None, tokens: Mapping[str, TokenRecord]) -> None:
        """Take over what has changed in the store, and renew the certificate in time."""
        now_unix_s, own = self._now_unix_s(), self._own
        record = record or own.record
        is_other = record != own.record or in_use(record, now_unix_s) != own.in_use
        # A certificate from before the clock was set back may not be valid yet.
        is_current = own.made_unix_s - _SET_BACK_S <= now_unix_s < own.renew_unix_s
        if is_other or not is_current:
            self._own = self._made(record)
        self._tokens = tuple(
            each.certificate for each in tokens.values() if each.token.admits(now_unix_s)
        )

    @property
    def authority(self) -> Authority:
        """The authority that signs."""
        return self._own.authority

    @property
    def trusted(self) -> bytes:
        """What machines and people are to trust: the authority that signs and older ones, PEM."""
        return b"".join(each.certificate for each in self._own.in_use)

    def serving(self) -> Tls:
        """Return what the scheduler shows to whoever connects, and whom it lets in."""
        own = self._own
        trusted = (*(each.certificate for each in own.record.cluster), *self._tokens)
        return Tls(own.certificate + own.endorsements, own.private_key, b"".join(trusted))

    def calling(self) -> Tls:
        """Return what it shows to other schedulers. No token makes anybody a scheduler."""
        return Tls(self._own.certificate, self._own.private_key, self.trusted, SERVER_NAME)

    def sign(self, request: bytes, identity: Identity) -> bytes:
        """Return a certificate (PEM) for who made a request.

        Raises:
            InvalidRequest: The request is malformed.
        """
        now_unix_s = self._now_unix_s()
        return self._own.authority.sign(request, identity, now_unix_s, valid_s=self._life_s)

    @property
    def has_store(self) -> bool:
        """Whether etcd is dray's to run."""
        return bool(self._own.record.store)

    def store_authority(self) -> Lineage:
        """Return the authority of the store, which makes a machine a manager, and older ones.

        Raises:
            FailedPrecondition: The store is the operator's own.
        """
        if not self._own.record.store:
            raise FailedPrecondition(
                "in this cluster, etcd is not managed by dray",
                hint="join as a worker, and set up etcd and the scheduler like the existing ones",
            )
        found = [opened(each, self._sealer) for each in self._own.record.store]
        return Lineage.of(found, self._now_unix_s())

    def _made(self, record: AuthorityRecord) -> _Own:
        now_unix_s = self._now_unix_s()
        found = in_use(record, now_unix_s)
        authorities = [opened(each, self._sealer) for each in found]
        key = new_key()
        identity = Identity(IdentityKind.SCHEDULER, self._scheduler_id)
        certificate = authorities[0].certify(
            key.public_key(), identity, now_unix_s, valid_s=self._life_s
        )
        return _Own(
            record,
            found,
            authorities[0],
            certificate,
            endorsements(authorities, now_unix_s),
            key_pem(key),
            now_unix_s,
            now_unix_s + min(SERVER_RENEWED_S, self._life_s * _RENEWED_AFTER),
        )
