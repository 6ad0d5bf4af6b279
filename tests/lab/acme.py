"""An ACME server (Pebble) on a host of the lab or on this machine, for which any name exists."""

from __future__ import annotations

import contextlib
import functools
import json
import ssl
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.clock import SystemClock
from tests.lab.ports import free_ports
from tests.lab.process import Process, spawn
from tests.lab.wait import wait_for

__all__ = ["EAB_KEY", "EAB_KEY_ID", "HERE", "AcmeServer", "Place", "acme_server"]

EAB_KEY_ID: Final = "shop"
EAB_KEY: Final = "ZXh0ZXJuYWwgYWNjb3VudCBiaW5kaW5nIG9mIGEgdGVzdA"


class Place(Protocol):
    """Where programs run: a host of the lab, or `HERE`."""

    @property
    def address(self) -> str: ...  # noqa: D102

    @property
    def popen(self) -> Callable[..., Process]: ...  # noqa: D102


@dataclass(frozen=True)
class _Here:
    """This machine."""

    address: str = "127.0.0.1"
    popen: Callable[..., Process] = spawn


HERE: Final = _Here()


class AcmeServer:
    """A running server.

    Attributes:
        url: Its directory.
        authority: File with the certificate by which its own is checked.
        root: File with the certificate by which those are checked that it issues.
        log: File with what it says.
        management_url: Its management API.
        dns_management_url: The API of the name server that it asks, from the same host.
    """

    def __init__(self, host: Place, folder: Path) -> None:
        """Describe the server of a host whose files are in a folder."""
        self.port, self.management_port, self.dns_port, self.dns_management_port = free_ports(4)
        self.url = f"https://{host.address}:{self.port}/dir"
        self.management_url = f"https://{host.address}:{self.management_port}"
        self.dns_management_url = f"http://127.0.0.1:{self.dns_management_port}"
        self.directory = folder
        self.authority = folder / "authority.pem"
        self.root = folder / "root.pem"
        self.log = folder / "pebble.log"

    @functools.cached_property
    def tls(self) -> ssl.SSLContext:
        """A client's context that trusts the server."""
        return ssl.create_default_context(cafile=self.authority)

    @property
    def issued(self) -> int:
        """How many certificates it has issued."""
        return self.log.read_text(errors="replace").count("Issued certificate serial")


def _write_tls_files(server: AcmeServer, address: str) -> None:
    """Write the server's own certificate, its key and its CA."""
    now_unix_s, key = SystemClock().unix_s(), generate_private_key()
    authority = CertificateAuthority.new(now_unix_s)
    server.authority.write_bytes(authority.pem)
    (server.directory / "key.pem").write_bytes(private_key_to_pem(key))
    certificate = authority.issue_host_certificate(key.public_key(), address, now_unix_s)
    (server.directory / "certificate.pem").write_bytes(certificate)


@contextlib.contextmanager
def acme_server(
    host: Place,
    folder: Path,
    *,
    leads_to: Place,
    http_port: int = 80,
    requires_eab: bool = False,
    programs: Path | None = None,
    resolver: str = "",
) -> Iterator[AcmeServer]:
    """Run a server until the end of the block. It checks names at once, and never by chance.

    Args:
        host: Where it runs.
        folder: For its files.
        leads_to: Where it finds every name.
        http_port: The port that it asks there.
        requires_eab: New accounts need `EAB_KEY_ID` and `EAB_KEY`.
        programs: The directory of Pebble 2.10; None: the installed release.
        resolver: The ADDRESS:PORT of a name server to ask instead of using `leads_to`.
    """
    server = AcmeServer(host, folder)
    _write_tls_files(server, host.address)
    settings = {
        "listenAddress": f"{host.address}:{server.port}",
        "managementListenAddress": f"{host.address}:{server.management_port}",
        "certificate": str(folder / "certificate.pem"),
        "privateKey": str(folder / "key.pem"),
        "httpPort": http_port,
        "tlsPort": 443,
        "externalAccountBindingRequired": requires_eab,
        "externalAccountMACKeys": {EAB_KEY_ID: EAB_KEY},
    }
    (folder / "pebble.json").write_text(json.dumps({"pebble": settings}))
    prefix, dns = f"{programs}/" if programs else "", f"127.0.0.1:{server.dns_port}"
    names = [
        f"{prefix}pebble-challtestsrv",
        *(("-dnsserver", dns, "-doh", "") if programs else ("-dns01", dns)),
        *("-defaultIPv4", leads_to.address, "-defaultIPv6", ""),
        *("-management", f"127.0.0.1:{server.dns_management_port}"),
        *("-http01", "", "-https01", "", "-tlsalpn01", ""),
    ]
    pebble = [
        *(f"{prefix}pebble", "-config", str(folder / "pebble.json"), "-dnsserver", resolver or dns),
        "-strict",
    ]
    sure = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}
    with server.log.open("wb") as log:
        running = [
            host.popen(names, stdout=log, stderr=log),
            host.popen(pebble, stdout=log, stderr=log, environment=sure),
        ]
        try:
            wait_for(
                lambda: "ACME directory available" in server.log.read_text(errors="replace"),
                "the ACME server runs",
                deadline_s=20,
            )
            roots = f"{server.management_url}/roots/0"
            asked = host.popen(["curl", "-sk", roots], stdout=subprocess.PIPE)
            server.root.write_bytes(asked.communicate()[0])
            yield server
        finally:
            for process in running:
                process.kill()
                process.wait()
