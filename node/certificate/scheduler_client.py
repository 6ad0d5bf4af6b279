"""Requests a new node certificate from a scheduler, and probes the scheduler's TLS handshake."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import Callable
from typing import Final, Protocol

from dray.access.certificate_info import read_validity
from dray.addresses import HostPort
from dray.errors import PeerMisbehaved
from dray.node.certificate.core.tls_diagnosis import HandshakeResult
from dray.tls import Tls, TlsFiles

__all__ = ["CertificateClient", "SchedulerCertificateClient", "probe_schedulers"]

_CALL_TIMEOUT_S: Final = 15.0
_ATTEMPT_TIMEOUT_S: Final = 5.0
_PROBE_TIMEOUT_S: Final = 3.0
_PROBED_SCHEDULERS_MAX: Final = 5  # schedulers per probe
_X509_NO_CHECK_TIME: Final = 0x200000  # X509_V_FLAG_NO_CHECK_TIME of OpenSSL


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
    except OSError:
        return False
