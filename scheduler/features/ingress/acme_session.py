"""Sends the requests of the ACME protocol (RFC 8555), and retries those that fail transiently."""

from __future__ import annotations

import contextlib
import email.utils
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final

import requests  # noqa: TID251 - the acme library is built on it
from acme import errors, messages
from acme.client import ClientNetwork
from josepy.errors import Error as JoseError
from josepy.jwa import ES256
from josepy.jwk import JWK, JWKEC
from requests.adapters import HTTPAdapter  # noqa: TID251 - the acme library is built on it

from dray import __version__
from dray.access.authority import PrivateKey
from dray.clock import Clock
from dray.cluster.ingress import Acme
from dray.scheduler.features.ingress.core.errors import CaError
from dray.scheduler.features.ingress.threads import run_in_own_thread
from dray.utils.outgoing_tls import create_client_context

REQUEST_TIMEOUT_S: Final = 45  # some CAs sign the certificate before they respond to a finalize
RETRY_DELAYS_S: Final = (1.0, 2.0, 4.0)
RETRY_AFTER_WAIT_MAX_S: Final = 60.0  # a longer Retry-After ends the attempt and delays the next
RETRY_AFTER_MAX_S: Final = 7 * 86_400.0  # the longest rate limit of Let's Encrypt
# The library raises the last three if a response lacks a field that the standard requires.
_ACME_ERRORS: Final = (
    *(errors.Error, JoseError, requests.RequestException, OSError, ValueError),
    *(LookupError, TypeError, AttributeError),
)
_CONNECTION_ERRORS: Final = (
    requests.ConnectionError,
    requests.Timeout,
    requests.exceptions.ChunkedEncodingError,
)
_REQUIRED_ENDPOINTS: Final = ("newNonce", "newAccount", "newOrder")


@dataclass(frozen=True, slots=True)
class AcmeResponse[T]:
    """A successful response.

    Attributes:
        body: The parsed body.
        retry_after_s: Its Retry-After; 0: none.
    """

    body: T
    retry_after_s: float


class AcmeSession:
    """A connection to one CA, for one request at a time. All requests raise `CaError`.

    Attributes:
        acme: The CA.
        clock: Times retries and polls.
    """

    def __init__(self, acme: Acme, clock: Clock) -> None:
        """Prepare the session; the first request connects."""
        self.acme = acme
        self.clock = clock
        self._network = ClientNetwork(
            alg=ES256, user_agent=f"dray/{__version__}", timeout=REQUEST_TIMEOUT_S
        )
        # The library's errors have neither the status nor the headers.
        self._network.session.hooks["response"].append(self._remember_response)
        self._last_response: requests.Response | None = None
        self._directory: messages.Directory | None = None

    def close(self) -> None:
        """Close the connections."""
        for adapter in self._network.session.adapters.values():
            assert isinstance(adapter, HTTPAdapter)
            pools = adapter.poolmanager.pools  # urllib3 leaves them to the garbage collector
            for name in pools.keys():  # noqa: SIM118 - it cannot be iterated
                pools[name].close()
        self._network.session.close()

    def sign_with(self, key: PrivateKey, account_url: str = "") -> None:
        """Sign requests with an account's key; without its URL only `newAccount` is possible."""
        self._network.key = JWKEC(key=key)
        self._network.account = (
            messages.RegistrationResource(uri=account_url, body=messages.Registration())
            if account_url
            else None
        )

    @property
    def account_key(self) -> JWK:
        """The key of `sign_with`."""
        key = self._network.key
        assert isinstance(key, JWK)
        return key

    async def get_directory(self) -> messages.Directory:
        """Return the CA's directory, which has `newNonce`, `newAccount` and `newOrder`."""
        if self._directory is None:
            self._directory = (await self._send(self._request_directory, _parse_directory)).body
        return self._directory

    async def get[T](self, url: str, parse: Callable[[requests.Response], T]) -> AcmeResponse[T]:
        """Send an unsigned GET."""
        await self.get_directory()
        return await self._send(lambda: self._network.get(url), parse)

    async def post[T](
        self, url: str, payload: Any, parse: Callable[[requests.Response], T]
    ) -> AcmeResponse[T]:
        """Send a signed request, which reads the resource if `payload` is None.

        A request whose response is lost is sent again, so the CA may refuse it as a duplicate.
        """
        nonce_url = (await self.get_directory())["newNonce"]
        return await self._send(
            lambda: self._network.post(url, payload, new_nonce_url=nonce_url), parse
        )

    async def _send[T](
        self, request: Callable[[], requests.Response], parse: Callable[[requests.Response], T]
    ) -> AcmeResponse[T]:
        delays_s = iter(RETRY_DELAYS_S)
        while True:
            try:
                return await run_in_own_thread(lambda: self._send_blocking(request, parse))
            except CaError as error:
                delay_s = next(delays_s, None) if error.is_transient else None
                if delay_s is None or error.retry_after_s > RETRY_AFTER_WAIT_MAX_S:
                    raise
                await self.clock.sleep(max(delay_s, error.retry_after_s))

    def _send_blocking[T](
        self, request: Callable[[], requests.Response], parse: Callable[[requests.Response], T]
    ) -> AcmeResponse[T]:
        self._last_response = None
        try:
            response = request()
            retry_after_s = parse_retry_after_s(response.headers, self.clock.unix_s())
            return AcmeResponse(parse(response), retry_after_s)
        except _ACME_ERRORS as error:
            raise self._convert_error(error) from error

    def _request_directory(self) -> requests.Response:
        self._network.session.mount("https://", _TlsAdapter(self.acme.authority))
        return self._network.get(self.acme.url)

    def _remember_response(self, response: requests.Response, **_: Any) -> None:
        self._last_response = response

    def _convert_error(self, error: Exception) -> CaError:
        response = self._last_response
        if isinstance(error, requests.RequestException) or response is None or response.ok:
            cause: BaseException = error
            while _is_wrapper(cause) and cause.__context__ is not None:
                cause = cause.__context__  # the socket's error says what happened
            text = (cause.strerror if isinstance(cause, OSError) else "") or str(cause)
            return CaError(
                f"{self.acme.url}: {' '.join(text.split()) or type(cause).__name__}",
                is_transient=isinstance(error, _CONNECTION_ERRORS)
                and not isinstance(cause, ssl.SSLCertVerificationError),
            )
        status = response.status_code
        retry_after_s = parse_retry_after_s(response.headers, self.clock.unix_s())
        text, problem_type = f"it responded with HTTP {status}", ""
        # Without a problem document, the status is reported.
        with contextlib.suppress(*_ACME_ERRORS):
            problem = messages.Error.from_json(response.json())
            if problem.typ != "about:blank":
                text, problem_type = describe_problem(problem), problem.typ.rpartition(":")[2]
        return CaError(
            f"{self.acme.url}: {text}",
            status=status,
            problem_type=problem_type,
            retry_after_s=retry_after_s,
            is_transient=status >= HTTPStatus.INTERNAL_SERVER_ERROR
            or problem_type == "badNonce"
            or (status == HTTPStatus.TOO_MANY_REQUESTS and retry_after_s > 0),
        )


def _is_wrapper(error: BaseException) -> bool:
    """Return whether an error is one that the HTTP libraries raise for a socket's error."""
    return isinstance(error, _CONNECTION_ERRORS) or type(error).__module__ == "urllib3.exceptions"


def parse_retry_after_s(headers: Mapping[str, str], now_unix_s: float) -> float:
    """Return a response's Retry-After, given in seconds or as a date; 0: it is absent or invalid.

    A date is compared with the response's own, because the clocks may differ.
    """
    text = headers.get("Retry-After", "").strip()
    if text.isascii() and text.isdigit():
        return min(float(text), RETRY_AFTER_MAX_S)
    sent_unix_s = _parse_date_unix_s(headers.get("Date", ""), now_unix_s)
    return min(max(_parse_date_unix_s(text, sent_unix_s) - sent_unix_s, 0.0), RETRY_AFTER_MAX_S)


def _parse_date_unix_s(text: str, default: float) -> float:
    try:
        return email.utils.parsedate_to_datetime(text).timestamp()
    except ValueError, OverflowError:
        return default


def describe_problem(problem: messages.Error) -> str:
    """Return the CA's explanation of an error, with its subproblems, on one line."""
    parts = (problem, *(problem.subproblems or ()))
    texts = (str(part.detail or part.title or part.typ) for part in parts)
    return " ".join("; ".join(dict.fromkeys(texts)).split())


def _parse_directory(response: requests.Response) -> messages.Directory:
    fields = response.json()
    if not all(isinstance(fields.get(name), str) for name in _REQUIRED_ENDPOINTS):
        raise ValueError("it is not an ACME directory")
    return messages.Directory.from_json(fields)


class _TlsAdapter(HTTPAdapter):
    """An HTTPS adapter that trusts a given CA certificate (PEM), or else the system's."""

    def __init__(self, ca_pem: str) -> None:
        self._context = create_client_context(ca_pem)
        # Only a private CA may name the host in the common name alone.
        self._context.hostname_checks_common_name = bool(ca_pem)
        super().__init__()

    def build_connection_pool_key_attributes(self, *args: Any, **options: Any) -> tuple[Any, Any]:
        """Return the settings of a connection, also through a proxy; called by `HTTPAdapter`."""
        host, pool = super().build_connection_pool_key_attributes(*args, **options)
        return host, {**pool, "ssl_context": self._context}
