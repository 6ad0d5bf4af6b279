"""Asks the ACME CA when to renew each certificate (ARI, RFC 9773), and stores its suggestion.

This is how a CA announces that it will revoke certificates early. Without a suggestion, the
schedule of `state/core/ingress/renewal.py` applies.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from dray.clock import Clock, sleep_in_step
from dray.cluster.ingress import Acme
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.scheduler.features.ingress.core.errors import CaError
from dray.scheduler.features.ingress.key_store import IngressKeyStore
from dray.scheduler.state.core.ingress.renewal import choose_renewal_unix_s, issuer_of_certificate
from dray.scheduler.state.core.ingress.routes import (
    acme_issuer,
    acme_settings,
    required_certificates,
)
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.mirror import StoreCache

if TYPE_CHECKING:
    from dray.scheduler.features.ingress.acme_issuer import AcmeIssuer


SCAN_INTERVAL_S: Final = 10.0
POLL_INTERVAL_S: Final = 6 * 3_600.0  # per certificate, unless the CA sends a Retry-After
POLL_INTERVAL_MIN_S: Final = 60.0
POLL_INTERVAL_MAX_S: Final = 86_400.0
ERROR_INTERVAL_S: Final = 3_600.0


class RenewalInfoPoller:
    """Polls for one certificate at a time. A new leader begins with all of them."""

    def __init__(
        self,
        mirror: StoreCache,
        keys: IngressKeyStore,
        load_issuer: Callable[[], Awaitable[AcmeIssuer]],
        clock: Clock,
        log: Logger,
    ) -> None:
        self._mirror = mirror
        self._keys = keys
        self._load_issuer = load_issuer
        self._clock = clock
        self._log = log
        self._next_poll_at_s: dict[str, float] = {}  # by host name; monotonic

    def postpone(self, host: str) -> None:
        """Delay the first poll of a new certificate, so that no suggestion causes an order loop."""
        self._next_poll_at_s[host] = self._clock.monotonic_s() + POLL_INTERVAL_S

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            with log_failure(self._log, "renewal information not polled", DrayError):
                await self._poll_due_certificates()
            await sleep_in_step(self._clock, SCAN_INTERVAL_S)

    async def _poll_due_certificates(self) -> None:
        hosts = required_certificates(self._mirror.snapshot)
        for host in self._next_poll_at_s.keys() - hosts.keys():
            del self._next_poll_at_s[host]
        for host in hosts:
            snapshot = self._mirror.snapshot
            acme, key = acme_settings(snapshot), snapshot.ingress_keys.get(host)
            if (
                acme is not None
                and key is not None
                and self._next_poll_at_s.get(host, 0.0) <= self._clock.monotonic_s()
                and issuer_of_certificate(key) == acme_issuer(acme)
                and key.ends_unix_s > self._clock.unix_s()
            ):
                at_s = await self._poll(acme, key) + self._clock.monotonic_s()
                self._next_poll_at_s[host] = max(at_s, self._next_poll_at_s.get(host, 0.0))

    async def _poll(self, acme: Acme, key: IngressKey) -> float:
        """Store the CA's suggestion for a certificate; return the seconds until the next poll."""
        issuer = await self._load_issuer()
        try:
            response = await issuer.fetch_renewal_window(acme, key.public)
        except CaError as error:
            self._log.warning("no renewal information", host=key.name, error=str(error))
            return min(max(error.retry_after_s, ERROR_INTERVAL_S), POLL_INTERVAL_MAX_S)
        if response is None:
            return POLL_INTERVAL_MAX_S
        at_unix_s = choose_renewal_unix_s(key, *response.body)

        def suggest(old: IngressKey) -> tuple[IngressKey, tuple[()]]:
            if old.public != key.public:  # it has been renewed meanwhile
                return old, ()
            return dataclasses.replace(old, suggested_renewal_unix_s=at_unix_s), ()

        await self._keys.update(key.name, suggest)
        interval_s = response.retry_after_s or POLL_INTERVAL_S
        return min(max(interval_s, POLL_INTERVAL_MIN_S), POLL_INTERVAL_MAX_S)
