"""Implements the steps of an ACME order (RFC 8555), and reads renewal information (RFC 9773).

The proxies compute every HTTP-01 response from the account key's thumbprint, so an order sends them
nothing. Wildcard names use DNS-01 instead. Every step raises `CaError` if a request fails.
"""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import Final

import requests  # noqa: TID251 - the acme library is built on it
from acme import challenges, messages
from cryptography import x509
from josepy.json_util import field

from dray.access.authority import PrivateKey
from dray.errors import FailedPrecondition
from dray.scheduler.features.ingress.acme_session import AcmeResponse, AcmeSession, describe_problem
from dray.scheduler.features.ingress.core.errors import CaError, OrderFailed
from dray.scheduler.features.ingress.dns_records import DnsRecords
from dray.scheduler.features.ingress.pem import build_csr, parse_issued_chain
from dray.utils.backoff import Backoff

ORDER_TIMEOUT_S: Final = 90.0  # of waiting for an order's validation, and again for its issuance
POLL_BACKOFF: Final = Backoff(first_s=0.25, max_s=4.0)  # the CA's Retry-After overrides it


class _NewOrder(messages.NewOrder):
    """A new order that may name the certificate that it renews."""

    replaces: str | None = field("replaces", omitempty=True)


class _Poller[T]:
    """Reads an order or authorization again and again, no more often than the CA allows.

    Attributes:
        refusal: Why the CA refused the last `submit`. That may concern a retry whose original
            succeeded; only the resource's status tells.
    """

    def __init__(
        self, session: AcmeSession, url: str, parse: Callable[[requests.Response], T], goal: str
    ) -> None:
        self._session, self._url, self._parse, self._goal = session, url, parse, goal
        self._waited_s = 0.0
        self._interval_s = 0.0
        self._retry_after_s = 0.0
        self.refusal: CaError | None = None

    async def poll(self) -> T:
        """Wait for the next poll's turn, and return the resource.

        Raises:
            CaError: That would be after the timeout.
        """
        delay_s = self._retry_after_s or self._interval_s
        self._waited_s += delay_s
        if self._waited_s > ORDER_TIMEOUT_S:
            raise self.refusal or CaError(
                f"the CA did not {self._goal} within {ORDER_TIMEOUT_S:g} s",
                retry_after_s=self._retry_after_s,
            )
        await self._session.clock.sleep(delay_s)
        self._interval_s = POLL_BACKOFF.step_after_s(self._interval_s)
        response = await self._session.post(self._url, None, self._parse)
        self._retry_after_s = response.retry_after_s
        return response.body

    async def submit(self, url: str, payload: object) -> None:
        """Send the request that advances the resource, which the CA accepts only once."""
        try:
            response = await self._session.post(url, payload, lambda _: None)
        except CaError as error:
            if not error.is_refusal:
                raise
            self.refusal = error
        else:
            self.refusal, self._retry_after_s = None, response.retry_after_s


async def register_account(session: AcmeSession, eab_key: str) -> str:
    """Return the URL of the account of the session's key; the CA creates it if it is unknown.

    Args:
        session: It signs without an account URL.
        eab_key: The HMAC key for `session.acme.eab_key_id`, base64url; empty: none.
    """
    acme, directory, binding = session.acme, await session.get_directory(), None
    if eab_key:
        try:
            binding = messages.ExternalAccountBinding.from_data(
                session.account_key.public_key(), acme.eab_key_id, eab_key, directory
            )
        except ValueError:
            raise FailedPrecondition("the EAB key is not in base64url") from None
    registration = messages.NewRegistration.from_data(
        email=acme.email or None, external_account_binding=binding, terms_of_service_agreed=True
    )
    try:
        return (await session.post(directory["newAccount"], registration, _parse_location)).body
    except CaError as error:
        if error.problem_type == "externalAccountRequired":
            error.hint = "give `dray ingress enable` --acme-eab-key-id and --acme-eab-key-file"
        raise


async def place_order(session: AcmeSession, host: str, replaces: str) -> str:
    """Create an order for a host name, and return its URL.

    Args:
        session: It signs as an account.
        replaces: The id of the certificate that it renews, which may exempt the order from rate
            limits; empty: none.
    """
    directory = await session.get_directory()
    identifiers = [messages.Identifier(typ=messages.IDENTIFIER_FQDN, value=host)]
    if replaces and hasattr(directory, "renewalInfo"):
        try:
            renewal = _NewOrder(identifiers=identifiers, replaces=replaces)
            return (await session.post(directory["newOrder"], renewal, _parse_location)).body
        except CaError as error:  # it may be another account's, unknown, or already replaced
            if error.retry_after_s or not error.status:
                raise
    order = _NewOrder(identifiers=identifiers)
    return (await session.post(directory["newOrder"], order, _parse_location)).body


async def authorize_order(session: AcmeSession, url: str, host: str, records: DnsRecords) -> None:
    """Prove control of an order's host name, unless the CA remembers an earlier proof.

    Raises:
        FailedPrecondition: Validation failed or timed out, or the DNS record cannot be set.
    """
    order = (await session.post(url, None, _parse_order)).body
    for authorization_url in order.authorizations or ():
        poller = _Poller(session, authorization_url, _parse_authorization, "verify the name")
        authorization = await poller.poll()
        if _is_authorized(authorization):
            continue
        if host[0] != "*":
            challenge = _find_challenge(authorization, challenges.HTTP01)
            await _solve_challenge(session, poller, challenge)
            continue
        challenge = _find_challenge(authorization, challenges.DNS01)
        name = challenge.validation_domain_name(host.removeprefix("*."))
        async with records.temporary_txt_record(name, challenge.validation(session.account_key)):
            await _solve_challenge(session, poller, challenge)


async def finalize_order(session: AcmeSession, url: str, host: str, key: PrivateKey) -> bytes:
    """Return the certificate chain (PEM) of an authorized order, continuing from any state.

    Raises:
        OrderFailed: The order will never give a certificate for this key. After any other error it
            may, so it should be continued later.
    """
    poller = _Poller(session, url, _parse_order, "issue the certificate")
    try:
        while True:
            order = await poller.poll()
            if order.status == messages.STATUS_VALID and order.certificate:
                return await _download_chain(session, order.certificate, key)
            if order.status == messages.STATUS_INVALID:
                reason = describe_problem(order.error) if order.error else poller.refusal
                raise OrderFailed(f"the order is invalid: {reason or 'the CA gives no reason'}")
            if order.status != messages.STATUS_READY:
                poller.refusal = None
            elif poller.refusal is not None and poller.refusal.problem_type != "orderNotReady":
                raise poller.refusal
            else:
                csr = x509.load_pem_x509_csr(build_csr(key, host))
                await poller.submit(order.finalize, messages.CertificateRequest(csr=csr))
    except CaError as error:
        if error.is_refusal or error.status == HTTPStatus.NOT_FOUND:
            raise OrderFailed(error.message) from error
        raise


async def fetch_renewal_window(
    session: AcmeSession, certificate_id: str
) -> AcmeResponse[tuple[float, float]] | None:
    """Return when the CA wants a certificate renewed, as Unix times; None: it lacks the feature."""
    base_url = getattr(await session.get_directory(), "renewalInfo", None)
    if not isinstance(base_url, str):
        return None
    return await session.get(f"{base_url.rstrip('/')}/{certificate_id}", _parse_renewal_window)


async def _solve_challenge(
    session: AcmeSession, poller: _Poller[messages.Authorization], challenge: messages.ChallengeBody
) -> None:
    """Tell the CA that a challenge is ready, and wait until it has validated it."""
    if challenge.status == messages.STATUS_PENDING:
        await poller.submit(challenge.uri, challenge.response(session.account_key))
    while not _is_authorized(await poller.poll()):
        pass


async def _download_chain(session: AcmeSession, url: str, key: PrivateKey) -> bytes:
    download = await session.post(
        url, None, lambda response: parse_issued_chain(response.content, key)
    )
    if download.body is None:
        raise OrderFailed("the CA issued a certificate for another key")
    return download.body


def _is_authorized(authorization: messages.Authorization) -> bool:
    """Return whether an authorization is valid; False: it is pending.

    Raises:
        FailedPrecondition: It has failed; the message is the CA's.
    """
    if authorization.status in (messages.STATUS_VALID, messages.STATUS_PENDING):
        return authorization.status == messages.STATUS_VALID
    for challenge in authorization.challenges or ():
        if challenge.error:
            raise FailedPrecondition(describe_problem(challenge.error))
    raise FailedPrecondition("the CA could not verify the name")


def _find_challenge(
    authorization: messages.Authorization, kind: type[challenges.Challenge]
) -> messages.ChallengeBody:
    """Return the challenge of a kind.

    Raises:
        FailedPrecondition: The server does not offer this challenge.
    """
    for challenge in authorization.challenges or ():
        if isinstance(challenge.chall, kind):
            return challenge
    raise FailedPrecondition(f"the CA does not offer the {kind.typ} challenge")


def _parse_location(response: requests.Response) -> str:
    return response.headers["Location"]


def _parse_order(response: requests.Response) -> messages.Order:
    order: messages.Order = messages.Order.from_json(response.json())
    return order


def _parse_authorization(response: requests.Response) -> messages.Authorization:
    authorization: messages.Authorization = messages.Authorization.from_json(response.json())
    return authorization


def _parse_renewal_window(response: requests.Response) -> tuple[float, float]:
    window = messages.RenewalInfo.from_json(response.json()).suggested_window
    if window.end <= window.start:
        raise ValueError("the suggested renewal window is empty")
    return window.start.timestamp(), window.end.timestamp()
