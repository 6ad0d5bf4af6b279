"""Creates every gRPC channel and server, with mTLS and keepalive settings.

All connections share the same options, so that a hung peer is always detected and no connection is
closed for pinging too often. Without TLS only loopback addresses are allowed, unless the operator
overrides that.

etcd allows no pings on a connection without calls, and one per 5 s otherwise. The third violation
closes the connection ("too_many_pings"), and gRPC then halves its ping rate. `ETCD_PINGS` stays
within that limit.

Why these options (each was measured): a channel pings after 5 s of silence and gives up 2 s later.
Without `grpc.http2.ping_timeout_ms` a peer that hangs (SIGSTOP) was noticed after 62 s instead of
about 7. A server that does not allow frequent pings answers them with GOAWAY "too many pings" after
15 to 20 s; the option that allows them is spelled `min_ping_interval_without_data_ms`, although its
constant in gRPC's source says `MIN_RECV_PING_INTERVAL` (the latter, as a name, does nothing).
"""

from __future__ import annotations

import functools
import re
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

from dray.access.identity import CA_ORGANIZATION_NAME, SCHEDULER_TLS_SERVER_NAME
from dray.addresses import HostPort, is_ip, is_loopback
from dray.errors import DrayError, FailedPrecondition, InvalidRequest

if TYPE_CHECKING:
    import grpc
    from grpc_health.v1.health import aio as health_aio


MESSAGE_BYTES_MAX: Final = 4_194_304  # gRPC's own default for receiving
LIST_MESSAGE_BYTES_MAX: Final = 67_108_864  # pages of the store: 1,000 keys of up to 64 kB
CALLS_MAX: Final = 20_000  # calls at once on a server: two long streams for each of 10,000 nodes

MIN_ALLOWED_PING_INTERVAL_MS: Final = 1_000  # what a server allows: well below `PINGS`
RECONNECT_BACKOFF_MIN_MS: Final = 100
RECONNECT_BACKOFF_MAX_MS: Final = 2_000  # gRPC's own 120 s would outlast any failover
CONNECT_TIMEOUT_MS: Final = 5_000
PEM_BYTES_MAX: Final = 1_048_576
_PEM_CERTIFICATE_PATTERN: Final = re.compile(
    rb"(?s)-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----"
)
_PEM_PRIVATE_KEY_PATTERN: Final = re.compile(
    rb"(?s)-----BEGIN ([A-Z ]*PRIVATE KEY)-----.+?-----END \1-----"
)

GrpcOptions: TypeAlias = list[tuple[str, int | str]]
TlsSource: TypeAlias = "Callable[[], Tls]"
"""Returns a server's current certificates; called from a gRPC thread at each handshake."""


@dataclass(frozen=True, slots=True)
class Pings:
    """Keepalive settings that detect a dead peer.

    Attributes:
        after_ms: Silence before a ping.
        answer_ms: Ping timeout, after which the connection is closed.
        without_calls_ms: Idle timeout of a connection without calls, which is then not pinged.
            None: it stays open and is pinged.
    """

    after_ms: int = 5_000
    answer_ms: int = 2_000
    without_calls_ms: int | None = None


PINGS: Final = Pings()
ETCD_PINGS: Final = Pings(after_ms=5_500, answer_ms=1_500, without_calls_ms=10_000)
"""Detects failure as fast as `PINGS`, with 0.5 s of margin for network jitter."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The PEM files of one side; both sides show a certificate (mutual TLS).

    Attributes:
        cert: Certificate, and any chain above it. May be the same file as `key`.
        key: The private key of `cert`.
        ca: Certificates that the other side's must come from.
    """

    cert: Path
    key: Path
    ca: Path

    def read(self) -> Tls:
        """Read and check the files. Blocks on the disk: call it before the event loop runs.

        Raises:
            FailedPrecondition: A file is missing, cannot be read, is not what it should be, or the
                key does not belong to the certificate.
        """
        cert, key, ca = (_read_pem_file(path) for path in (self.cert, self.key, self.ca))
        context = _create_client_ssl_context(ca, self.ca)
        try:
            context.load_cert_chain(self.cert, self.key, password=_empty_passphrase)
        except (ssl.SSLError, ValueError) as error:
            raise FailedPrecondition(
                f"{self.key} is not the unencrypted PEM key of the certificate in {self.cert}"
            ) from error
        return Tls(*_split_cert_and_key(cert, key), ca, _expected_server_name(context))


@dataclass(frozen=True, slots=True)
class Tls:
    """The contents of `TlsFiles`, in PEM; the key never shows in `repr` or logs.

    Attributes:
        cert: Own certificate; empty: a client that shows none.
        key: The private key of `cert`; empty with `cert`.
        ca: Certificates that the other side's must come from.
        server_name: Name that a server's certificate must have; empty: the one it is called by.
    """

    cert: bytes
    key: bytes
    ca: bytes
    server_name: str = ""

    def __repr__(self) -> str:
        """Return the sizes only."""
        return f"Tls(cert=<{len(self.cert)} bytes>, key=<hidden>, ca=<{len(self.ca)} bytes>)"


def read_authority(path: Path) -> Tls:
    """Read the CA bundle for a client that has no certificate.

    For etcd with password authentication. Blocks on the disk.

    Raises:
        FailedPrecondition: The file cannot be read, or holds no certificate.
    """
    ca = _read_pem_file(path)
    _create_client_ssl_context(ca, path)
    return Tls(b"", b"", ca)


@dataclass(frozen=True, slots=True)
class BoundServer:
    """A server that owns its port and is not started yet.

    Attributes:
        server: Add services, then `await server.start()`.
        address: Where the server will listen; the port is the real one also when 0 was asked for.
    """

    server: grpc.aio.Server
    address: HostPort


def channel_options(
    message_bytes_max: int = MESSAGE_BYTES_MAX, pings: Pings = PINGS
) -> GrpcOptions:
    """Return the options of every channel."""
    idle = pings.without_calls_ms
    return [
        *_shared_options(message_bytes_max, pings),
        *(() if idle is None else (("grpc.client_idle_timeout_ms", idle),)),
        ("grpc.http2.max_pings_without_data", 0),  # 0: no limit, else an idle channel stops asking
        ("grpc.initial_reconnect_backoff_ms", RECONNECT_BACKOFF_MIN_MS),
        ("grpc.min_reconnect_backoff_ms", CONNECT_TIMEOUT_MS),
        ("grpc.max_reconnect_backoff_ms", RECONNECT_BACKOFF_MAX_MS),
        ("grpc.enable_http_proxy", 0),  # `https_proxy` is for the web, not for a cluster
    ]


def server_options(message_bytes_max: int = MESSAGE_BYTES_MAX) -> GrpcOptions:
    """Return the options of every server."""
    return [
        *_shared_options(message_bytes_max, PINGS),
        ("grpc.http2.min_ping_interval_without_data_ms", MIN_ALLOWED_PING_INTERVAL_MS),
        ("grpc.so_reuseport", 0),  # a port in use is an error, not a second listener
    ]


def _shared_options(message_bytes_max: int, pings: Pings) -> GrpcOptions:
    return [
        ("grpc.keepalive_time_ms", pings.after_ms),
        ("grpc.keepalive_timeout_ms", pings.answer_ms),
        ("grpc.http2.ping_timeout_ms", pings.answer_ms),
        ("grpc.keepalive_permit_without_calls", int(pings.without_calls_ms is None)),
        ("grpc.max_receive_message_length", message_bytes_max),
        ("grpc.max_send_message_length", message_bytes_max),
    ]


def client_channel(
    address: HostPort | Sequence[HostPort],
    tls: Tls | None,
    *,
    insecure: bool = False,
    message_bytes_max: int = MESSAGE_BYTES_MAX,
    interceptors: Sequence[grpc.aio.ClientInterceptor] = (),
    has_own_connection: bool = False,
    pings: Pings = PINGS,
) -> grpc.aio.Channel:
    """Return a channel; it connects on first use. Close it with `await channel.close()`.

    Args:
        address: Where to connect; of several the first that answers. Several must be IP addresses
            of one family, and have no TLS: callers that want more hold a channel for each.
        tls: Certificates, or None for plain text.
        insecure: Allow plain text beyond this host.
        message_bytes_max: Largest message either way; `LIST_MESSAGE_BYTES_MAX` for the store.
        interceptors: Applied to every call.
        has_own_connection: Share no connection with other channels to the same address, so that
            what is not read here holds up nothing there.
        pings: How the channel finds out that the other side is gone: `ETCD_PINGS` for etcd.

    Raises:
        FailedPrecondition: Plain text to another host without `insecure`.
        InvalidRequest: Several addresses that one channel cannot serve.
    """
    import grpc

    _keep_grpc_poller_alive()
    addresses = (address,) if isinstance(address, HostPort) else tuple(address)
    target = _build_grpc_target(addresses, has_tls=tls is not None)
    options = channel_options(message_bytes_max, pings)
    if has_own_connection:
        options.append(("grpc.use_local_subchannel_pool", 1))
    if tls is None:
        _check_plaintext_allowed(addresses, insecure=insecure, verb="connect to")
        return grpc.aio.insecure_channel(target, options=options, interceptors=interceptors)
    credentials = grpc.ssl_channel_credentials(tls.ca, tls.key or None, tls.cert or None)
    if tls.server_name:
        options.append(("grpc.ssl_target_name_override", tls.server_name))
    return grpc.aio.secure_channel(target, credentials, options=options, interceptors=interceptors)


def server(
    address: HostPort,
    tls: Tls | TlsSource | None,
    *,
    insecure: bool = False,
    message_bytes_max: int = MESSAGE_BYTES_MAX,
    calls_max: int = CALLS_MAX,
    interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
) -> BoundServer:
    """Return a server that owns its port. Call it within the event loop that will serve.

    Args:
        address: An IP address of this host (0.0.0.0 and :: mean all) or `localhost`, and a port.
        tls: Certificates, or None for plain text. With TLS a client must show one of `tls.ca`.
            A source may return others later, for new connections.
        insecure: Allow plain text beyond this host.
        message_bytes_max: Largest message either way.
        calls_max: Calls at once; more are refused with RESOURCE_EXHAUSTED.
        interceptors: Applied to every call, the first outermost.

    Raises:
        FailedPrecondition: Plain text for other hosts without `insecure`, or the port is taken.
        InvalidRequest: The address is a host name.
    """
    import grpc

    if not is_ip(address.host) and not is_loopback(address.host):
        raise InvalidRequest(
            f"cannot listen on a host name: {address.host!r}", hint="use an IP address of this host"
        )
    if tls is None:
        _check_plaintext_allowed((address,), insecure=insecure, verb="listen on")
    assert not isinstance(tls, Tls) or tls.cert, "a server without a certificate"
    _keep_grpc_poller_alive()
    grpc_server = grpc.aio.server(
        interceptors=tuple(interceptors),
        options=server_options(message_bytes_max),
        maximum_concurrent_rpcs=calls_max,
    )
    try:
        if tls is None:
            port = grpc_server.add_insecure_port(str(address))
        else:
            port = grpc_server.add_secure_port(str(address), _server_credentials(tls))
    except RuntimeError as error:
        raise _listen_error(address) from error
    if port == 0:
        raise _listen_error(address)
    return BoundServer(grpc_server, HostPort(address.host, port))


def add_health_and_reflection(
    bound: BoundServer, services: Sequence[str]
) -> health_aio.HealthServicer:
    """Register the standard health and reflection services, so that standard tools work.

    Args:
        bound: The server, not started yet.
        services: Full names of its own services: "dray.api.v1.ClusterService".

    Returns:
        The health service. It answers SERVING for the server as a whole (the empty name) at once;
        the daemon sets its services' states as it comes up and goes down.
    """
    from grpc_health.v1 import health, health_pb2_grpc

    from dray.daemon.reflection import REFLECTION, LateReflection

    servicer = health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, bound.server)
    names = (*services, health.SERVICE_NAME, REFLECTION)
    bound.server.add_generic_rpc_handlers((LateReflection(names),))
    return servicer


def _server_credentials(tls: Tls | TlsSource) -> grpc.ServerCredentials:
    """Return mTLS server credentials; a `TlsSource` is called for each connection."""
    import grpc

    if isinstance(tls, Tls):
        pairs = [(tls.key, tls.cert)]
        return grpc.ssl_server_credentials(pairs, tls.ca, require_client_auth=True)
    source = tls
    last = source()

    def configuration(current: Tls) -> grpc.ServerCertificateConfiguration:
        pairs = [(current.key, current.cert)]
        return grpc.ssl_server_certificate_configuration(pairs, current.ca)

    def fetch_if_changed() -> grpc.ServerCertificateConfiguration | None:
        """Return the certificates if they have changed since the last connection."""
        nonlocal last
        current = source()
        if current == last:
            return None
        last = current
        return configuration(current)

    return grpc.dynamic_ssl_server_credentials(
        configuration(last),
        fetch_if_changed,  # type: ignore[arg-type]  # its stub forgets None
        require_client_authentication=True,
    )


@functools.cache
def _keep_grpc_poller_alive() -> None:
    """Keep gRPC's polling thread for the life of the process.

    Else it ends with the last channel and its end is waited for within the event loop.
    """
    import grpc

    grpc.aio.init_grpc_aio()


def _build_grpc_target(addresses: tuple[HostPort, ...], *, has_tls: bool) -> str:
    if not addresses:
        raise InvalidRequest("there is no address to connect to")
    if len(addresses) == 1:
        host = addresses[0].host
        if is_ip(host):
            return f"{'ipv6' if ':' in host else 'ipv4'}:{addresses[0]}"
        return f"dns:///{addresses[0]}"
    shown = ",".join(map(str, addresses))
    families = {":" in address.host for address in addresses}
    if has_tls or len(families) > 1 or not all(is_ip(address.host) for address in addresses):
        raise InvalidRequest(
            f"one channel cannot serve {shown}", hint="open a channel for each address"
        )
    return f"{'ipv6' if families.pop() else 'ipv4'}:{shown}"


def _check_plaintext_allowed(addresses: Sequence[HostPort], *, insecure: bool, verb: str) -> None:
    for address in addresses:
        if not insecure and not is_loopback(address.host):
            raise FailedPrecondition(
                f"refused to {verb} {address} without TLS",
                hint="give certificate, key and CA, or --insecure on a network you trust",
                context={"address": str(address)},
            )


def _listen_error(address: HostPort) -> DrayError:
    return FailedPrecondition(
        f"cannot listen on {address}",
        hint="the port is in use, or the address does not belong to this host",
        context={"address": str(address)},
    )


def _create_client_ssl_context(ca: bytes, path: Path) -> ssl.SSLContext:
    """Return a context that trusts the certificates of a file."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=ca.decode("ascii", "ignore"))
    except (ssl.SSLError, ValueError) as error:
        raise FailedPrecondition(f"{path} contains no PEM certificate") from error
    return context


def _expected_server_name(context: ssl.SSLContext) -> str:
    """Return `SCHEDULER_TLS_SERVER_NAME` if the CA was generated by a dray cluster, otherwise "".

    Its certificates hold no addresses, because those change.
    """
    for authority in context.get_ca_certs():
        for part in authority.get("subject", ()):
            if part == (("organizationName", CA_ORGANIZATION_NAME),):
                return SCHEDULER_TLS_SERVER_NAME
    return ""


def _split_cert_and_key(cert: bytes, key: bytes) -> tuple[bytes, bytes]:
    """Separate certificates from the key, which may share one file."""
    if b"PRIVATE KEY-----" in cert:
        cert = b"".join(match[0] + b"\n" for match in _PEM_CERTIFICATE_PATTERN.finditer(cert))
    if b"-----BEGIN CERTIFICATE-----" in key:
        key = b"".join(match[0] + b"\n" for match in _PEM_PRIVATE_KEY_PATTERN.finditer(key))
    return cert, key


def _read_pem_file(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            content = file.read(PEM_BYTES_MAX + 1)
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from error
    if len(content) > PEM_BYTES_MAX:
        raise FailedPrecondition(f"{path} is larger than {PEM_BYTES_MAX} bytes")
    return content


def _empty_passphrase() -> str:
    """Return an empty passphrase; otherwise OpenSSL prompts on the terminal."""
    return ""
