"""Orders certificates from an ACME server (RFC 8555), using the HTTP-01 challenge.

The proxies compute every challenge response from the account key's thumbprint, so an order sends
them nothing and a new leader can simply restart it. Wildcard names use DNS-01 instead.

Each call blocks a thread for at most `ACME_CALL_TIMEOUT_S`, so that none delays the end of a leader
term.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import ssl
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeVar

import requests
from acme import challenges, errors, messages
from acme.client import ClientNetwork, ClientV2
from josepy.errors import Error as JoseError
from josepy.jwa import ES256
from josepy.jwk import JWK, JWKEC
from requests.adapters import HTTPAdapter

from dray import __version__
from dray.access.authority import PrivateKey, generate_private_key, private_key_to_pem
from dray.clock import Clock
from dray.cluster.ingress import Acme
from dray.errors import DeadlineExceeded, FailedPrecondition
from dray.scheduler.ingress.dns_records import DnsRecords
from dray.scheduler.ingress.pem import CertificateAndKey, build_csr

__all__ = ["order_certificate", "register_account"]

ACME_CALL_TIMEOUT_S: Final = 10
ORDER_TIMEOUT_S: Final = 90.0  # for an order's validation, and again for its issuance
POLL_INTERVAL_S: Final = 1.0
_T = TypeVar("_T")
# The library raises the last three if a response lacks a field that the standard requires.
_ACME_ERRORS: Final = (
    *(errors.Error, JoseError, requests.RequestException, OSError, ValueError),
    *(LookupError, TypeError, AttributeError),
)


async def register_account(acme: Acme, key: PrivateKey) -> str:
    """Return the URL of the ACME account for a key, creating the account if needed.

    Raises:
        FailedPrecondition: The server refused or did not respond; the message quotes its error.
    """

    def register(client: ClientV2) -> str:
        registration = messages.NewRegistration.from_data(
            email=acme.email or None, terms_of_service_agreed=True
        )
        try:
            return str(client.new_account(registration).uri)
        except errors.ConflictError as error:
            return str(error.location)

    with _open_acme_client(acme, key) as call:
        account: str = await call(register)
    return account


async def order_certificate(
    acme: Acme, key: PrivateKey, account: str, host: str, clock: Clock, records: DnsRecords
) -> CertificateAndKey:
    """Return a new certificate for a host name, and its key.

    Args:
        acme: The ACME server.
        key: The account's key.
        account: The account's URL.
        host: The host name; the proxies serve its challenge.
        clock: Times the polls.
        records: Sets the DNS record for a wildcard name.

    Raises:
        FailedPrecondition: The server refused or did not respond; the message quotes its error.
        DeadlineExceeded: The order timed out.
    """
    certificate_key = generate_private_key()
    with _open_acme_client(acme, key, account) as call:
        order = await call(lambda client: client.new_order(build_csr(certificate_key, host)))
        for authorization in order.authorizations:
            if host[0] == "*":
                await _solve_dns_challenge(call, authorization, JWKEC(key=key), clock, records)
            else:
                await _solve_challenge(
                    call, authorization, challenges.HTTP01, JWKEC(key=key), clock
                )
        with contextlib.suppress(_OrderNotReady):
            order = await call(lambda client: _begin_finalization(client, order))
        deadline_s = clock.monotonic_s() + ORDER_TIMEOUT_S
        while clock.monotonic_s() < deadline_s:
            # This deadline makes the library poll once, after a second. It takes naive local time.
            deadline = datetime.datetime.fromtimestamp(clock.unix_s() + POLL_INTERVAL_S / 2)
            done = await call(partial(_poll_finalization, order, deadline))
            if done is not None:
                return done.fullchain_pem.encode(), private_key_to_pem(certificate_key)
    raise _non_retryable_timeout_error(
        f"the certificate was not issued within {ORDER_TIMEOUT_S:g} s"
    )


class _OrderNotReady(Exception):
    """The server does not consider the order ready yet; the caller polls again."""


_AcmeCaller = Callable[[Callable[[ClientV2], Any]], Any]


async def _solve_dns_challenge(
    call: _AcmeCaller, authorization: Any, key: JWK, clock: Clock, records: DnsRecords
) -> None:
    """Complete a DNS-01 challenge, keeping the TXT record in place meanwhile.

    Raises:
        FailedPrecondition: Validation failed, or the server does not offer this challenge.
    """
    if authorization.body.status == messages.STATUS_VALID:
        return
    chall = _find_challenge(authorization, challenges.DNS01).chall
    name = chall.validation_domain_name(authorization.body.identifier.value)
    async with records.temporary_txt_record(name, chall.validation(key)):
        await _solve_challenge(call, authorization, challenges.DNS01, key, clock)


def _find_challenge(authorization: Any, kind: type[challenges.Challenge]) -> Any:
    """Return the challenge of a kind.

    Raises:
        FailedPrecondition: The server does not offer this challenge.
    """
    matching = [
        challenge
        for challenge in authorization.body.challenges
        if isinstance(challenge.chall, kind)
    ]
    if not matching:
        raise FailedPrecondition(f"the CA does not offer the {kind.typ} challenge")
    return matching[0]


async def _solve_challenge(
    call: _AcmeCaller, authorization: Any, kind: type[challenges.Challenge], key: JWK, clock: Clock
) -> None:
    """Complete a challenge of one kind, and wait for the server to validate it.

    Raises:
        FailedPrecondition: Validation failed, or the server does not offer this challenge.
    """
    if authorization.body.status == messages.STATUS_VALID:
        return
    chosen = _find_challenge(authorization, kind)
    if chosen.status == messages.STATUS_PENDING:
        response = chosen.response(key)
        await call(lambda client: client.answer_challenge(chosen, response))
    deadline_s = clock.monotonic_s() + ORDER_TIMEOUT_S
    while clock.monotonic_s() < deadline_s:
        authorization, _ = await call(partial(_poll_authorization, authorization))
        if authorization.body.status == messages.STATUS_VALID:
            return
        if authorization.body.status != messages.STATUS_PENDING:
            reason = next(
                (challenge.error for challenge in authorization.body.challenges if challenge.error),
                None,
            )
            raise FailedPrecondition(
                _describe_error(reason) if reason else "the CA could not verify the name"
            )
        await clock.sleep(POLL_INTERVAL_S)
    raise _non_retryable_timeout_error(
        f"the CA did not verify the name within {ORDER_TIMEOUT_S:g} s"
    )


def _non_retryable_timeout_error(message: str) -> DeadlineExceeded:
    """Return a timeout error that counts as a failed order, since CAs rate-limit those."""
    return DeadlineExceeded(message, retryable=False)


def _poll_authorization(authorization: Any, client: ClientV2) -> Any:
    return client.poll(authorization)


def _begin_finalization(client: ClientV2, order: messages.OrderResource) -> messages.OrderResource:
    try:
        return client.begin_finalization(order)
    except messages.Error as error:
        if error.code == "orderNotReady":
            raise _OrderNotReady from error
        raise


def _poll_finalization(
    order: messages.OrderResource, deadline: datetime.datetime, client: ClientV2
) -> messages.OrderResource | None:
    """Return an order with its certificate; None: it is not issued yet."""
    try:
        return client.poll_finalization(order, deadline)
    except errors.TimeoutError:
        return None


@contextlib.contextmanager
def _open_acme_client(acme: Acme, key: PrivateKey, account: str = "") -> Iterator[_AcmeCaller]:
    """Yield a function that runs ACME calls in a thread, one at a time."""
    network = ClientNetwork(
        JWKEC(key=key), alg=ES256, user_agent=f"dray/{__version__}", timeout=ACME_CALL_TIMEOUT_S
    )
    clients: list[ClientV2] = []

    def call_blocking(operation: Callable[[ClientV2], _T]) -> _T:
        if not clients:
            if acme.authority:
                network.session.mount("https://", _CustomCaAdapter(acme.authority))
            clients.append(ClientV2(ClientV2.get_directory(acme.url, network), network))
            if account:
                network.account = messages.RegistrationResource(
                    uri=account, body=messages.Registration()
                )
        return operation(clients[0])

    async def call(operation: Callable[[ClientV2], _T]) -> _T:
        try:
            return await asyncio.to_thread(call_blocking, operation)
        except _ACME_ERRORS as error:
            raise FailedPrecondition(f"{acme.url}: {_describe_error(error)}") from error

    try:
        yield call
    finally:
        network.session.close()


class _CustomCaAdapter(HTTPAdapter):
    """An HTTPS adapter that trusts a given CA certificate (PEM)."""

    def __init__(self, authority: str) -> None:
        self._ca_pem = authority
        super().__init__()

    def init_poolmanager(self, *args: Any, **options: Any) -> None:
        """Make the connections' pool; called by `HTTPAdapter`."""
        context = ssl.create_default_context(cadata=self._ca_pem)
        super().init_poolmanager(*args, **options, ssl_context=context)


def _describe_error(error: BaseException) -> str:
    """Return the server's error message, or the connection error, on one line."""
    if isinstance(error, requests.RequestException):
        while error.__context__ is not None:  # the first one says what happened
            error = error.__context__
    text = str(error)
    match error:
        case messages.Error(detail=str(detail)):
            text = detail
        case errors.ClientError(args=(requests.Response() as response, *_)):
            text = f"it responded with HTTP {response.status_code}"
        case OSError(strerror=str(reason)):
            text = reason
    return " ".join(text.split()) or type(error).__name__
