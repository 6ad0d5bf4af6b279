"""Renews the node's certificate before it expires, and reports problems with it as faults.

A certificate from the cluster's own CA is renewed through any scheduler when a third of its
validity is left, or within minutes of a CA rotation. Open connections keep using the old one. If
the clocks were wrong during a renewal, the previous certificate is restored after they are
corrected.
"""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from dray.access.certificate_info import Validity, read_ca_ids, read_issuer_id, read_validity
from dray.addresses import HostPort
from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError, PeerMisbehaved
from dray.model import FaultKind
from dray.node.certificate.core.renewal_timing import (
    compute_renewal_unix_s,
    format_rough_duration,
    format_utc_time,
    is_expiring_soon,
    poll_interval_s,
    renew_after_rotation_unix_s,
    retry_bounds_s,
)
from dray.node.certificate.core.tls_diagnosis import HandshakeResult, diagnose_tls_failure
from dray.node.certificate.files import CertificateStore
from dray.node.system.faults import FaultRegistry
from dray.tls import Tls, TlsFiles
from dray.utils.backoff import Backoff

_CALL_TIMEOUT_S: Final = 15.0
_ATTEMPT_TIMEOUT_S: Final = 5.0
_PROBE_TIMEOUT_S: Final = 3.0
_PROBED_SCHEDULERS_MAX: Final = 5  # schedulers per probe
_X509_NO_CHECK_TIME: Final = 0x200000  # X509_V_FLAG_NO_CHECK_TIME of OpenSSL


class CertificateRenewer:
    """The loop that renews and monitors the node's certificate."""

    def __init__(
        self,
        certificate: CertificateStore,
        client: CertificateClient,
        *,
        is_connected: Callable[[], bool],
        authorities: Callable[[], tuple[str, ...]],
        reconnect: Callable[[], Awaitable[None]],
        faults: FaultRegistry,
        clock: Clock,
        rng: random.Random,
        log: Logger,
    ) -> None:
        """Set up the loop.

        Args:
            is_connected: Returns whether there is a stream to the leader, which proves that TLS
                works.
            authorities: Returns the ids of the cluster's trusted CAs, the signing one first; empty
                if unknown.
            reconnect: Reopens the stream to the leader, with the new certificate.
            clock: Its wall clock is compared with the certificate's dates.
            log: Gets a line for each renewal and each failure.
        """
        self._certificate = certificate
        self._client = client
        self._is_connected = is_connected
        self._get_trusted_ca_ids = authorities
        self._reconnect = reconnect
        self._faults = faults
        self._clock = clock
        self._rng = rng
        self._log = log
        self._validity: Validity | None = None
        self._renew_at_unix_s = 0.0
        self._jitter = 0.0  # drawn for each certificate
        self._failures = 0
        self._retry_at_s = 0.0  # monotonic
        self._last_error = ""

    async def run(self) -> None:
        """Renew and monitor the certificate until cancelled."""
        has_renewed = False
        while True:
            tls = await self._certificate.read_async()
            validity = read_validity(tls.cert)
            if tls.server_name and await self._restore_previous_if_valid(validity):
                continue
            if has_renewed or validity != self._validity:
                self._validity, self._failures, self._last_error = validity, 0, ""
                self._jitter = self._rng.random()
                self._renew_at_unix_s = compute_renewal_unix_s(validity, self._jitter)
                # If the clock is ahead of the issuer's, every new certificate is due at once.
                is_futile = has_renewed and self._clock.unix_s() >= self._renew_at_unix_s
                delay_s = retry_bounds_s(validity)[1] if is_futile else 0.0
                self._retry_at_s = self._clock.monotonic_s() + delay_s
            if self._has_ca_rotated(tls):  # at every poll, since the clock may have been set back
                soon_unix_s = renew_after_rotation_unix_s(
                    validity, self._clock.unix_s(), self._jitter
                )
                self._renew_at_unix_s = min(self._renew_at_unix_s, soon_unix_s)
            has_renewed = self._is_renewal_due(tls) and await self._renew(tls, validity)
            if has_renewed:
                continue
            self._faults.set_fault_messages("certificate", await self._find_faults(tls, validity))
            await self._clock.sleep(poll_interval_s(validity))

    async def _restore_previous_if_valid(self, validity: Validity) -> bool:
        """Use the previous certificate if only that one is valid now; return whether it is."""
        now_unix_s = self._clock.unix_s()
        if validity.is_valid_at(now_unix_s):
            return False
        try:
            has_swapped = await asyncio.to_thread(
                self._certificate.restore_previous_if_valid, now_unix_s
            )
        except DrayError as error:
            self._log.warning("previous certificate not restored", error=str(error))
            return False
        if has_swapped:
            self._log.warning("previous certificate restored", reason="a clock is or was wrong")
        return has_swapped

    def _is_renewal_due(self, tls: Tls) -> bool:
        """Return whether to renew now; certificates from an external CA are never renewed."""
        is_old = self._clock.unix_s() >= self._renew_at_unix_s
        return bool(tls.server_name) and is_old and self._clock.monotonic_s() >= self._retry_at_s

    def _has_ca_rotated(self, tls: Tls) -> bool:
        """Return whether the cluster's CAs have changed since the certificate was issued."""
        ca_ids = self._get_trusted_ca_ids()
        if not ca_ids or not tls.server_name:
            return False
        return read_issuer_id(tls.cert) != ca_ids[0] or set(read_ca_ids(tls.ca)) != set(ca_ids)

    async def _renew(self, tls: Tls, validity: Validity) -> bool:
        """Replace the certificate; return False if that failed, and is to be tried later."""
        try:
            renewed = await self._client.request_certificate(tls)
            await asyncio.to_thread(self._certificate.replace, renewed)
        except DrayError as error:
            self._failures += 1
            self._last_error = str(error)
            wait_s = Backoff(*retry_bounds_s(validity)).delay_s(self._failures, self._rng)
            self._retry_at_s = self._clock.monotonic_s() + wait_s
            until = format_utc_time(validity.expires_unix_s)
            self._log.warning("certificate not renewed", error=self._last_error, until=until)
            return False
        self._log.info(
            "certificate renewed", until=format_utc_time(read_validity(renewed.cert).expires_unix_s)
        )
        if read_issuer_id(renewed.cert) != read_issuer_id(tls.cert):
            await self._reconnect()  # the leader counts nodes still on the old CA
        return True

    async def _find_faults(self, tls: Tls, validity: Validity) -> dict[FaultKind, str]:
        """Return the faults of the certificate, or of the clock that it is checked against."""
        faults = {}
        now_unix_s = self._clock.unix_s()
        if self._certificate.load_error:
            faults[FaultKind.CERTIFICATE] = self._certificate.load_error
        elif is_expiring_soon(validity, now_unix_s) and now_unix_s < validity.expires_unix_s:
            remaining = format_rough_duration(validity.expires_unix_s - now_unix_s)
            reason = f", and could not be renewed: {self._last_error}" if self._last_error else ""
            text = (
                f"this node's certificate expires in {remaining}, "
                f"on {format_utc_time(validity.expires_unix_s)}{reason}"
            )
            faults[FaultKind.CERTIFICATE] = text
        if self._is_connected():
            return faults
        is_issued = bool(tls.server_name)
        diagnosis = diagnose_tls_failure(
            validity, await self._client.probe_handshake(), now_unix_s, is_issued=is_issued
        )
        if diagnosis is not None:
            kind = FaultKind.CLOCK_OFF if diagnosis.is_clock_problem else FaultKind.CERTIFICATE
            faults[kind] = f"{diagnosis.problem}; {diagnosis.remedy}"
        return faults


class CertificateClient(Protocol):
    """The scheduler calls that certificate renewal needs."""

    async def request_certificate(self, tls: Tls) -> Tls:
        """Return a new certificate for a new key, and the CAs to trust from now on.

        Raises:
            DrayError: No scheduler gives one.
        """
        ...

    async def probe_handshake(self) -> HandshakeResult | None:
        """Probe a scheduler's TLS handshake; return None if no scheduler responds."""
        ...


class SchedulerCertificateClient:
    """The `CertificateClient` over the network."""

    def __init__(
        self, files: TlsFiles, schedulers: Callable[[], tuple[HostPort, ...]], rng: random.Random
    ) -> None:
        """Present the certificate in `files` to the addresses that `schedulers` returns."""
        self._files = files
        self._list_schedulers = schedulers
        self._rng = rng

    async def request_certificate(self, tls: Tls) -> Tls:
        """Request a certificate; the private key never leaves this host."""
        # Imported late: they are large, and needed once in several weeks.
        from dray.access.authority import (
            create_csr,
            generate_private_key,
            is_issued_for_key,
            private_key_to_pem,
        )
        from dray.client import Client, ClientLimits

        limits = ClientLimits(call_s=_CALL_TIMEOUT_S, attempt_s=_ATTEMPT_TIMEOUT_S)
        key = generate_private_key()
        async with Client(self._list_schedulers(), tls=tls, limits=limits, rng=self._rng) as client:
            reply = await client.renew_certificate(create_csr(key))
        if not is_issued_for_key(reply.certificate, key, reply.authorities):
            raise PeerMisbehaved("the new certificate does not match its key or CA")
        return Tls(reply.certificate, private_key_to_pem(key), reply.authorities, tls.server_name)

    async def probe_handshake(self) -> HandshakeResult | None:
        """Try one scheduler after another."""
        return await asyncio.to_thread(probe_schedulers, self._list_schedulers(), self._files)


def probe_schedulers(addresses: tuple[HostPort, ...], files: TlsFiles) -> HandshakeResult | None:
    """Return the TLS probe result of the first scheduler that responds. Blocks."""
    for address in addresses[:_PROBED_SCHEDULERS_MAX]:
        result = _probe_handshake(address, files)
        if result is not None:
            return result
    return None


def _probe_handshake(address: HostPort, files: TlsFiles) -> HandshakeResult | None:
    """Connect as the node does, but ignore the validity dates of the scheduler's certificate.

    gRPC would only report that the connection was closed.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= _X509_NO_CHECK_TIME
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(files.ca)
        context.load_cert_chain(files.cert, files.key)
        with (
            socket.create_connection(
                (address.host, address.port), timeout=_PROBE_TIMEOUT_S
            ) as plain,
            context.wrap_socket(plain) as connection,
        ):
            server_certificate = connection.getpeercert(binary_form=True)
            assert server_certificate is not None, "a server without a certificate"
            validity = read_validity(ssl.DER_cert_to_PEM_cert(server_certificate).encode())
            return HandshakeResult(
                address, validity, is_client_cert_accepted=_is_client_cert_accepted(connection)
            )
    except ssl.SSLCertVerificationError:
        return HandshakeResult(address, None)
    except OSError:  # includes TLS errors
        return None


def _is_client_cert_accepted(connection: ssl.SSLSocket) -> bool:
    """Return whether the server begins to speak HTTP/2: else it has refused the certificate."""
    try:
        return bool(connection.recv(1))
    except TimeoutError:
        return True
    except OSError:  # a rejection arrives as a TLS alert or a reset
        return False
