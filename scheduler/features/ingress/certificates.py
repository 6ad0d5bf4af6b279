"""Obtains and renews TLS certificates for the ingress proxies; runs only on the leader.

Each certificate has one record in the store, with its private key encrypted. A failure is stored in
that record with its reason, and retried on the schedule of `state/core/ingress/renewal.py`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from dray.access.authority import CertificateAuthority, private_key_to_pem
from dray.clock import Clock, sleep_in_step
from dray.cluster.certificates import is_acme_issuer
from dray.cluster.ingress import EAB_SECRET, PROXY, acme_of
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.model import ContentKind, ContentRef
from dray.scheduler.features.ingress.core.attempts import (
    Attempt,
    record_certificate,
    record_failure,
    review_certificate,
)
from dray.scheduler.features.ingress.dns_records import DnsRecords
from dray.scheduler.features.ingress.key_store import IngressKeyStore
from dray.scheduler.features.ingress.pem import (
    CertificateAndKey,
    issue_local_certificate,
    parse_certificate_secret,
    validity_period,
)
from dray.scheduler.features.ingress.renewal_info import RenewalInfoPoller
from dray.scheduler.features.ingress.threads import run_in_own_thread
from dray.scheduler.nodes.service import ContentReader
from dray.scheduler.state.core.ingress.renewal import renewal_due_unix_s, retry_due_unix_s
from dray.scheduler.state.core.ingress.routes import (
    LOCAL_ISSUER,
    RequiredCertificate,
    acme_issuer,
    acme_settings,
    order_by_project_turns,
    required_certificates,
)
from dray.scheduler.state.core.ingress.status import certificate_statuses
from dray.scheduler.store.core.records import ContentRecord, IngressKey
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, Store
from dray.scheduler.store.mirror import StoreCache
from dray.views import CertificateStatus

if TYPE_CHECKING:
    from dray.scheduler.features.ingress.acme_issuer import AcmeIssuer


EXPIRED_CERTIFICATE_RETENTION_S: Final = 86_400.0  # a wrong clock can make one look expired
POLL_INTERVAL_S: Final = 0.5
REVIEW_INTERVAL_S: Final = 2.0  # of expiry events, metrics and clean-up
CONCURRENT_ATTEMPTS_MAX: Final = 8  # at the ACME CA, and as many others
STORE_RETRY_INTERVAL_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class IssuerDependencies:
    """The dependencies of the leader's certificate loop.

    Attributes:
        store: Holds the certificates.
        sealer: Encrypts private keys.
        leader_fence: A comparison that holds while this scheduler leads.
        read_secret: Reads project secrets.
        get_proxy_addresses: Returns the addresses of the nodes that run a proxy.
        dns_records: Sets DNS-01 challenge records for wildcard names.
        log: Logs each certificate.
        publish_statuses: Gets the state of all certificates, for metrics; none when the loop ends.
    """

    store: Store
    mirror: StoreCache
    sealer: Sealer
    leader_fence: Compare
    read_secret: Callable[[str, ContentRef], Awaitable[ContentRecord]]
    get_proxy_addresses: Callable[[], tuple[str, ...]]
    dns_records: DnsRecords
    clock: Clock
    log: Logger
    publish_statuses: Callable[[Sequence[CertificateStatus]], None] = lambda _: None


async def read_eab_key(snapshot: Snapshot, read_secret: ContentReader) -> str:
    """Return the key of the external account binding; empty: none is set."""
    project = snapshot.projects.get(PROXY.project)
    if project is None or not acme_of(project.spec).eab_key_id:
        return ""
    for content in project.contents:
        if (content.kind, content.key) == (ContentKind.SECRET, EAB_SECRET):
            return (await read_secret(PROXY.project, content)).content.decode(errors="replace")
    return ""


class CertificateLoop:
    """Issues and renews ingress certificates during one leader term."""

    def __init__(self, dependencies: IssuerDependencies) -> None:
        self._deps = dependencies
        self._keys = IngressKeyStore(
            dependencies.store,
            dependencies.mirror,
            dependencies.sealer,
            dependencies.leader_fence,
            dependencies.clock,
        )
        self._renewal_info = RenewalInfoPoller(
            dependencies.mirror,
            self._keys,
            self._load_acme_issuer,
            dependencies.clock,
            dependencies.log,
        )
        self._acme_issuer: AcmeIssuer | None = None
        self._in_progress: dict[str, RequiredCertificate] = {}  # by host name
        self._local_ca_lock = asyncio.Lock()
        self._expired_since_s: dict[str, float] = {}  # monotonic

    async def run(self) -> None:
        """Get certificates that are due, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._renewal_info.run(), name="certificate renewal info")
            group.create_task(self._review_periodically(), name="certificate review")
            while True:
                with log_failure(self._deps.log, "certificate renewals not scheduled", DrayError):
                    snapshot = self._deps.mirror.snapshot
                    for request in self._due_certificates(snapshot):
                        self._in_progress[request.host] = request
                        current = snapshot.ingress_keys.get(request.host, IngressKey(request.host))
                        group.create_task(
                            self._renew_certificate(request, current),
                            name=f"certificate {request.host}",
                        )
                await sleep_in_step(self._deps.clock, POLL_INTERVAL_S)

    def _due_certificates(self, snapshot: Snapshot) -> list[RequiredCertificate]:
        """Return the certificates to get now: projects take turns, the most overdue first.

        ACME orders have a limit of their own, so that a slow CA delays no other certificate.
        """
        now_unix_s, keys = self._deps.clock.unix_s(), snapshot.ingress_keys
        due = {
            request: at_s
            for host, request in required_certificates(snapshot).items()
            if host not in self._in_progress
            and (at_s := renewal_due_unix_s(keys.get(host), request, now_unix_s)) <= now_unix_s
        }
        counts = Counter(is_acme_issuer(request.issuer) for request in self._in_progress.values())
        chosen = []
        by_time = sorted(due, key=lambda request: due[request])
        for request in order_by_project_turns(snapshot, by_time, self._in_progress) if due else ():
            is_acme = is_acme_issuer(request.issuer)
            if counts[is_acme] < CONCURRENT_ATTEMPTS_MAX:
                counts[is_acme] += 1
                chosen.append(request)
        return chosen

    async def _renew_certificate(self, request: RequiredCertificate, current: IngressKey) -> None:
        """Obtain one certificate, and store it or the error."""
        deps = self._deps
        outcome: IngressKey | DrayError
        try:
            try:
                pair = await self._issue_certificate(request, current)
                outcome = IngressKey(
                    request.host, *pair, 0, request.issuer, *validity_period(pair[0])
                )
                self._renewal_info.postpone(request.host)
                deps.log.info("certificate issued", host=request.host, issuer=request.issuer)
            except DrayError as error:
                outcome = error
                if str(error) != current.problem:
                    deps.log.warning("certificate not issued", host=request.host, error=str(error))
            attempt = Attempt(request, current.requested_unix_s, deps.clock.unix_s())
            # Retry the write instead of ordering again: CAs rate-limit issuance.
            while not await self._store_outcome(attempt, outcome):
                await deps.clock.sleep(STORE_RETRY_INTERVAL_S)
        finally:
            del self._in_progress[request.host]

    async def _store_outcome(self, attempt: Attempt, outcome: IngressKey | DrayError) -> bool:
        """Store the outcome of an attempt; return whether the write succeeded."""
        host = attempt.required.host
        try:
            if isinstance(outcome, DrayError):
                await self._keys.update(host, lambda old: record_failure(old, attempt, outcome))
            else:
                sealed = self._deps.sealer.seal(outcome)
                await self._keys.update(
                    host,
                    lambda old: record_certificate(old, attempt, sealed),
                    delete=IngressKey.ORDER + host,
                )
        except DrayError as error:
            self._deps.log.warning("certificate not stored", host=host, error=str(error))
            return False
        return True

    async def _issue_certificate(
        self, request: RequiredCertificate, current: IngressKey
    ) -> CertificateAndKey:
        """Return a new certificate and its key.

        Raises:
            DrayError: Issuance failed; a retryable error is not the issuer's fault.
        """
        deps = self._deps
        if request.secret is not None:
            record = await deps.read_secret(request.project, request.secret)
            return parse_certificate_secret(record.content, request.host, deps.clock.unix_s())
        if request.project:
            raise FailedPrecondition("the secret with the certificate does not exist")
        if request.issuer == LOCAL_ISSUER:
            authority = await self._get_or_create_local_ca()
            return issue_local_certificate(authority, request.host, deps.clock.unix_s())
        acme = acme_settings(deps.mirror.snapshot)
        if acme is None or acme_issuer(acme) != request.issuer:
            raise Unavailable("the ingress settings have changed")
        return await (await self._load_acme_issuer()).issue(acme, current)

    async def _load_acme_issuer(self) -> AcmeIssuer:
        if self._acme_issuer is None:
            issuer_class = await run_in_own_thread(_import_acme_issuer)
            deps = self._deps
            self._acme_issuer = self._acme_issuer or issuer_class(
                self._keys,
                lambda: read_eab_key(deps.mirror.snapshot, deps.read_secret),
                deps.get_proxy_addresses,
                deps.dns_records,
                deps.clock,
            )
        return self._acme_issuer

    async def _get_or_create_local_ca(self) -> CertificateAuthority:
        """Return the local CA for non-public names, creating it on first use."""
        async with self._local_ca_lock:
            stored = self._keys.read_decrypted(IngressKey.AUTHORITY)
            now_unix_s = self._deps.clock.unix_s()
            if stored is None:
                authority = CertificateAuthority.new(now_unix_s)
            else:
                old = CertificateAuthority.from_pem(stored.public, stored.private_key)
                if stored.begins_unix_s <= now_unix_s <= stored.ends_unix_s:
                    return old
                # The same key: clients keep trusting it.
                authority = old.with_extended_validity(now_unix_s)
            pair = (authority.pem, private_key_to_pem(authority.key))
            await self._keys.encrypt_and_put(
                IngressKey(
                    IngressKey.AUTHORITY, *pair, 0, LOCAL_ISSUER, *validity_period(authority.pem)
                )
            )
            return authority

    async def _review_periodically(self) -> None:
        """Publish the certificates' state, report expiry and delete old records."""
        deps = self._deps
        try:
            while True:
                with log_failure(deps.log, "certificates not reviewed", DrayError):
                    snapshot, now_unix_s = deps.mirror.snapshot, deps.clock.unix_s()
                    deps.publish_statuses(certificate_statuses(snapshot, now_unix_s))
                    required = required_certificates(snapshot)
                    await self._delete_expired_records(required)
                    for host in sorted(required.keys() & snapshot.ingress_keys.keys()):
                        key = snapshot.ingress_keys[host]
                        review = partial(
                            review_certificate, required=required[host], now_unix_s=now_unix_s
                        )
                        if review(key)[0] is not key:
                            await self._keys.update(host, review)
                await sleep_in_step(deps.clock, REVIEW_INTERVAL_S)
        finally:
            deps.publish_statuses(())

    async def _delete_expired_records(self, required: Mapping[str, RequiredCertificate]) -> None:
        """Delete expired orders, and expired certificates that no route needs.

        A valid certificate may be needed again. A failure record is kept until its backoff ends,
        even if the route is removed and re-added.
        """
        now_unix_s, now_s = self._deps.clock.unix_s(), self._deps.clock.monotonic_s()
        before, self._expired_since_s = self._expired_since_s, {}
        for name, key in self._deps.mirror.snapshot.ingress_keys.items():
            is_order = name.startswith(IngressKey.ORDER)
            is_unused = is_order or (name[0] != "@" and name not in required)
            if is_unused and max(key.ends_unix_s, retry_due_unix_s(key)) < now_unix_s:
                since_s = self._expired_since_s[name] = before.get(name, now_s)
                is_over = not key.public or now_s - since_s >= EXPIRED_CERTIFICATE_RETENTION_S
                # It may have been replaced during an earlier deletion.
                if is_over and self._deps.mirror.snapshot.ingress_keys.get(name) == key:
                    await self._keys.delete(name)


def _import_acme_issuer() -> type[AcmeIssuer]:
    """Import the ACME client lazily: it takes a second, and memory that most clusters can save."""
    from dray.scheduler.features.ingress.acme_issuer import AcmeIssuer

    return AcmeIssuer
