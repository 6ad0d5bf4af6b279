"""Obtains certificates from the ACME CA, keeping the account and unfinished orders in the store.

An order and its certificate's key are stored before the order is finalized. After any failure, and
after a leader change, the next attempt continues that order: CAs count every certificate that they
issue against a rate limit, whether or not it was downloaded.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable
from typing import Final

from dray.access.authority import PrivateKey, generate_private_key, private_key_to_pem
from dray.clock import Clock
from dray.cluster.ingress import Acme
from dray.errors import FailedPrecondition
from dray.scheduler.features.ingress import orders
from dray.scheduler.features.ingress.acme_session import AcmeResponse, AcmeSession
from dray.scheduler.features.ingress.challenge_probe import wait_for_proxies
from dray.scheduler.features.ingress.core.errors import CaError, OrderFailed
from dray.scheduler.features.ingress.dns_records import DnsRecords
from dray.scheduler.features.ingress.key_store import IngressKeyStore
from dray.scheduler.features.ingress.pem import (
    CertificateAndKey,
    ari_certificate_id,
    jwk_thumbprint,
    load_private_key,
)
from dray.scheduler.state.core.ingress.renewal import issuer_of_certificate
from dray.scheduler.state.core.ingress.routes import acme_issuer
from dray.scheduler.store.core.records import IngressKey

ORDER_RETENTION_S: Final = 7 * 86_400.0
# An order may be stuck at the CA. From this age on, a new one is placed if continuing it fails.
STUCK_ORDER_AGE_S: Final = 86_400.0
STUCK_ORDER_AGE_ON_REQUEST_S: Final = 3_600.0
# How CAs refuse a request from an account that they have lost or closed.
_ACCOUNT_PROBLEM_TYPES: Final = frozenset({"accountDoesNotExist", "unauthorized", "malformed"})


class AcmeIssuer:
    """The ACME client of one leader term."""

    def __init__(
        self,
        keys: IngressKeyStore,
        read_eab_key: Callable[[], Awaitable[str]],
        get_proxy_addresses: Callable[[], tuple[str, ...]],
        dns_records: DnsRecords,
        clock: Clock,
    ) -> None:
        """Store the dependencies; `read_eab_key` returns an empty string if there is none."""
        self._keys = keys
        self._read_eab_key = read_eab_key
        self._get_proxy_addresses = get_proxy_addresses
        self._dns_records = dns_records
        self._clock = clock
        self._account_lock = asyncio.Lock()

    async def issue(self, acme: Acme, current: IngressKey) -> CertificateAndKey:
        """Return the next certificate for a record, and its key.

        The caller deletes the stored order when it stores the certificate.

        Raises:
            DrayError: Issuance failed; a retryable error is not the CA's fault.
        """
        host, issuer = current.name, acme_issuer(acme)
        with contextlib.closing(AcmeSession(acme, self._clock)) as session:
            account_key = await self._log_in(session)
            if pair := await self._continue_stored_order(session, current):
                return pair
            is_renewal = issuer_of_certificate(current) == issuer
            replaces = ari_certificate_id(current.public) if is_renewal else ""
            try:
                url = await self._place_order(session, account_key, host, replaces)
            except CaError as error:
                if error.problem_type not in _ACCOUNT_PROBLEM_TYPES:
                    raise
                account_key = await self._log_in(session, distrust_stored_url=True)
                url = await self._place_order(session, account_key, host, "")
            await orders.authorize_order(session, url, host, self._dns_records)
            now_unix_s = self._clock.unix_s()
            order = IngressKey(
                IngressKey.ORDER + host,
                url.encode(),
                private_key_to_pem(generate_private_key()),
                issuer=issuer,
                begins_unix_s=now_unix_s,
                ends_unix_s=now_unix_s + ORDER_RETENTION_S,
            )
            await self._keys.encrypt_and_put(order)
            return await self._finalize(session, host, order)

    async def fetch_renewal_window(
        self, acme: Acme, chain: bytes
    ) -> AcmeResponse[tuple[float, float]] | None:
        """Return when the CA wants a certificate renewed, as Unix times; None: it does not say.

        Raises:
            CaError: The request failed.
        """
        certificate_id = ari_certificate_id(chain)
        if not certificate_id:
            return None
        with contextlib.closing(AcmeSession(acme, self._clock)) as session:
            return await orders.fetch_renewal_window(session, certificate_id)

    async def _place_order(
        self, session: AcmeSession, account_key: PrivateKey, host: str, replaces: str
    ) -> str:
        if host[0] != "*":
            thumbprint = jwk_thumbprint(account_key)
            await wait_for_proxies(self._get_proxy_addresses, host, thumbprint, self._clock)
        return await orders.place_order(session, host, replaces)

    async def _continue_stored_order(
        self, session: AcmeSession, current: IngressKey
    ) -> CertificateAndKey | None:
        """Return the certificate of an earlier attempt's order; None: a new order is needed."""
        try:
            order = self._keys.read_decrypted(IngressKey.ORDER + current.name)
        except FailedPrecondition:  # it is damaged, since the account's key could be decrypted
            return None
        if order is None or order.issuer != acme_issuer(session.acme):
            return None
        try:
            return await self._finalize(session, current.name, order)
        except OrderFailed:
            return None
        except CaError:
            age_s = self._clock.unix_s() - order.begins_unix_s
            is_requested = bool(current.requested_unix_s)
            if age_s < (STUCK_ORDER_AGE_ON_REQUEST_S if is_requested else STUCK_ORDER_AGE_S):
                raise
            return None

    async def _finalize(
        self, session: AcmeSession, host: str, order: IngressKey
    ) -> CertificateAndKey:
        key = load_private_key(order.private_key)
        try:
            chain = await orders.finalize_order(session, order.public.decode(), host, key)
        except OrderFailed:
            await self._keys.delete(order.name)
            raise
        return chain, order.private_key

    async def _log_in(
        self, session: AcmeSession, *, distrust_stored_url: bool = False
    ) -> PrivateKey:
        """Make a session sign as the cluster's account, registering it if needed; return its key.

        One key serves all CAs. A CA finds an account by its key, so the account survives a failed
        registration and a time with another CA, and needs no second external account binding.
        """
        issuer = acme_issuer(session.acme)
        async with self._account_lock:
            account = self._keys.read_decrypted(IngressKey.ACCOUNT) or await self._create_key()
            if distrust_stored_url or not account.public or account.issuer != issuer:
                try:
                    account = await self._register(session, account)
                except CaError as error:
                    if not _is_closed_account_error(error):
                        raise
                    account = await self._register(session, await self._create_key())
        key = load_private_key(account.private_key)
        session.sign_with(key, account.public.decode())
        return key

    async def _create_key(self) -> IngressKey:
        account = IngressKey(IngressKey.ACCOUNT, b"", private_key_to_pem(generate_private_key()))
        await self._keys.encrypt_and_put(account)
        return account

    async def _register(self, session: AcmeSession, account: IngressKey) -> IngressKey:
        session.sign_with(load_private_key(account.private_key))
        url = await orders.register_account(session, await self._read_eab_key())
        registered = dataclasses.replace(
            account, public=url.encode(), issuer=acme_issuer(session.acme)
        )
        if registered != account:
            await self._keys.encrypt_and_put(registered)
        return registered


def _is_closed_account_error(error: CaError) -> bool:
    """Return whether a key's account is closed for good; a bad EAB has the same problem type."""
    text = error.message.lower()
    return error.problem_type == "unauthorized" and ("deactivated" in text or "revoked" in text)
