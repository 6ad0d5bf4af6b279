"""An inconclusive TLS probe is not reported as a wrong certificate."""

import socket

import pytest

from dray.access import tls_probe
from dray.access.authority import CertificateAuthority
from dray.addresses import HostPort
from dray.errors import Unavailable
from dray.scheduler.features.ingress.pem import issue_local_certificate
from dray.tls import Tls


def test_a_stalled_handshake_is_reported_as_an_unresponsive_server(monkeypatch):
    """The kernel accepts the connection, and nothing reads it."""
    monkeypatch.setattr(tls_probe, "_PROBE_TIMEOUT_S", 0.05)
    authority = CertificateAuthority.new(1_800_000_000.0)
    cert, key = issue_local_certificate(authority, "a.test", 1_800_000_000.0)
    tls = Tls(ca=authority.pem, cert=cert, key=key, server_name="a.test")
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = HostPort(*server.getsockname())
        with pytest.raises(Unavailable, match="does not respond"):
            tls_probe.probe_scheduler(address, tls)
