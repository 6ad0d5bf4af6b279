"""Probes a scheduler's address to diagnose why a TLS connection to it fails.

gRPC reports every such failure as "no connection", and a scheduler that rejects a client
certificate just closes the connection.
"""

from __future__ import annotations

import datetime
import enum
import socket
import ssl
import tempfile
from typing import Final

from dray.access.identity import CA_ORGANIZATION_NAME
from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.cluster.fixed_phrases import NO_RESPONSE
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.tls import Tls

_PROBE_TIMEOUT_S: Final = 5.0  # for connecting, and for each response
_VALIDITY_ERROR_CODES: Final = frozenset({9, 10})  # OpenSSL: certificate not yet valid, expired
# What every HTTP/2 connection begins with: the preface and empty settings.
_HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"


class ProbeResult(enum.Enum):
    """The kind of server that a probe found."""

    ACCEPTED = "ours"
    """A scheduler of the expected cluster that accepts the client certificate."""
    CERTIFICATE_REJECTED = "refuses"
    """A scheduler of that cluster, which does not accept the certificate."""
    OTHER_CLUSTER = "others"
    """A scheduler of another cluster."""


class HandshakeStalled(Unavailable):
    """The address accepts connections, but its server does not finish the TLS handshake."""


def probe_scheduler(address: HostPort, tls: Tls) -> ProbeResult:
    """Open a TLS connection as a dray client would, and classify the server. Blocks.

    Args:
        tls: The client certificate, trusted CAs and server name.

    Raises:
        Unavailable: The address is unreachable, or its server does not respond.
        FailedPrecondition: The server is not a scheduler with a cluster-issued certificate, or the
            local clock is wrong.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=tls.ca.decode("ascii"))
    context.set_alpn_protocols(["h2"])
    with tempfile.NamedTemporaryFile(prefix="dray-") as pair:  # ssl takes files only
        pair.write(tls.cert + tls.key)
        pair.flush()
        context.load_cert_chain(pair.name)
    with _connect(address) as plain:
        try:
            connection = context.wrap_socket(plain, server_hostname=tls.server_name)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in _VALIDITY_ERROR_CODES:
                raise _make_wrong_clock_error(address) from error
            if CA_ORGANIZATION_NAME.encode() in _fetch_server_certificate(address):
                return ProbeResult.OTHER_CLUSTER
            raise _make_not_scheduler_error(address) from error
        except TimeoutError as error:
            raise _make_stalled_error(address) from error
        except OSError as error:
            if getattr(error, "reason", "") == "WRONG_VERSION_NUMBER":
                raise _make_no_tls_error(address) from error
            raise _make_not_scheduler_error(address) from error
        with connection:
            return _send_preface(connection)


def _send_preface(connection: ssl.SSLSocket) -> ProbeResult:
    """Send the HTTP/2 preface; a server rejects a client certificate only after data is sent."""
    try:
        connection.sendall(_HTTP2_PREFACE)
        return ProbeResult.ACCEPTED if connection.recv(1) else ProbeResult.CERTIFICATE_REJECTED
    except TimeoutError:
        return ProbeResult.ACCEPTED  # it is busy
    except OSError:  # a rejection arrives as a TLS alert or a reset
        return ProbeResult.CERTIFICATE_REJECTED


def _connect(address: HostPort) -> socket.socket:
    try:
        return socket.create_connection((address.host, address.port), _PROBE_TIMEOUT_S)
    except OSError as error:
        if isinstance(error, ConnectionRefusedError):
            reason = "refuses connections: no scheduler runs there"
        elif isinstance(error, TimeoutError):
            reason = NO_RESPONSE
        else:
            reason = f"cannot be reached: {error.strerror or error}"
        raise Unavailable(
            f"{address} {reason}",
            retryable=False,
            hint="check that it is a manager's address, and that no firewall blocks its port",
        ) from error


def _fetch_server_certificate(address: HostPort) -> bytes:
    """Return the server's certificate (DER) without verifying it; empty if it presents none."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # nothing is sent; only the name is inspected
    try:
        with _connect(address) as plain, context.wrap_socket(plain) as connection:
            return connection.getpeercert(binary_form=True) or b""
    except TimeoutError as error:
        raise _make_stalled_error(address) from error
    except OSError:  # the handshake has failed
        return b""


def _make_stalled_error(address: HostPort) -> DrayError:
    return HandshakeStalled(
        f"{address} accepts connections, but {NO_RESPONSE}",
        retryable=False,
        hint="retry; if it lasts, check the load and the scheduler's log on that host",
    )


def _make_not_scheduler_error(address: HostPort) -> DrayError:
    return FailedPrecondition(
        f"{address} is not a scheduler with a certificate from a dray cluster's CA",
        hint="check the address and the port; schedulers listen on 7400 by default",
    )


def _make_no_tls_error(address: HostPort) -> DrayError:
    return FailedPrecondition(
        f"{address} responds without TLS, so users cannot log in and hosts cannot join there",
        hint=f"if the cluster has no certificates: DRAY_HOST={address} DRAY_INSECURE=1 dray status",
    )


def _make_wrong_clock_error(address: HostPort) -> DrayError:
    now = datetime.datetime.fromtimestamp(SystemClock().unix_s(), datetime.UTC)
    return FailedPrecondition(
        f"the certificate of {address} is not valid at {now:%Y-%m-%d %H:%M} UTC, the "
        "time on this host",
        hint="set the clock: `timedatectl set-ntp true`",
    )
