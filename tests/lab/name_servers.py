"""Runs BIND as the primary server of one zone, behind an Unbound cache that asks only that BIND."""

from __future__ import annotations

import base64
import contextlib
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import dns.message
import dns.query

from tests.lab.acme import Place
from tests.lab.ports import free_ports
from tests.lab.wait import wait_for

ZONE: Final = "example.com"


class NameServers:
    """The addresses and files of the two servers."""

    def __init__(self, address: str, directory: Path) -> None:
        self.address, self.directory = address, directory
        self.port, self.resolver_port = free_ports(2)
        self.server = f"{address}:{self.port}"
        self.secret = base64.b64encode(secrets.token_bytes(32)).decode()
        self.credentials = f"hmac-sha256:dray:{self.secret}"
        self.credentials_file = directory / "credentials"

    def build_add_arguments(self, name: str, ttl_s: int = 0) -> list[str]:
        """Return the arguments of the `dray` command that hands a name over."""
        return [
            *("ingress", "dns", "add", name, "--zone", ZONE, "--provider", "rfc2136", "--yes"),
            *("--server", self.server, "--credentials-file", str(self.credentials_file)),
            *(("--ttl", f"{ttl_s}s") if ttl_s else ()),
        ]

    def resolve(self, name: str, record_type: str = "A", *, is_cached: bool = True) -> list[str]:
        """Return a name's values. The calling thread's network must reach `address`."""
        port = self.resolver_port if is_cached else self.port
        query = dns.message.make_query(name, record_type)
        response = dns.query.tcp(query, self.address, timeout=30, port=port)
        return [item.to_text() for rrset in response.answer for item in rrset]


def _write_files(servers: NameServers, records: str) -> None:
    address, directory = servers.address, servers.directory
    servers.credentials_file.write_text(servers.credentials + "\n")
    (directory / "zone").write_text(
        f"$TTL 300\n@ SOA ns admin 1 3600 600 86400 1\n@ NS ns\nns A {address}\n{records}\n"
    )
    (directory / "named.conf").write_text(f"""
        options {{
            directory "{directory}"; pid-file none; session-keyfile none;
            listen-on port {servers.port} {{ {address}; }}; listen-on-v6 {{ none; }};
            recursion no; dnssec-validation no; notify no;
        }};
        controls {{ }};
        key dray {{ algorithm hmac-sha256; secret "{servers.secret}"; }};
        zone "{ZONE}" {{
            type primary; file "zone";
            update-policy {{ deny dray name ns.{ZONE} ANY; grant dray zonesub A AAAA TXT; }};
        }};
    """)
    (directory / "unbound.conf").write_text(f"""
        server:
            interface: {address}@{servers.resolver_port}
            access-control: 0.0.0.0/0 allow
            directory: "{directory}"
            chroot: ""
            username: ""
            pidfile: ""
            use-syslog: no
            module-config: "iterator"
            do-not-query-localhost: no
        forward-zone:
            name: "."
            forward-addr: {address}@{servers.port}
    """)


@contextlib.contextmanager
def name_servers(place: Place, directory: Path, records: str = "") -> Iterator[NameServers]:
    """Run both servers until the end of the block; `records` are lines of the zone's file."""
    directory.mkdir(parents=True, exist_ok=True)
    servers, log_path = NameServers(place.address, directory), directory / "name-servers.log"
    _write_files(servers, records)
    with log_path.open("ab") as log, contextlib.ExitStack() as stack:
        for command in (
            ["named", "-g", "-n", "1", "-c", str(directory / "named.conf")],
            ["unbound", "-d", "-c", str(directory / "unbound.conf")],
        ):
            process = place.popen(command, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
        wait_for(
            lambda: all(
                line in log_path.read_text() for line in (" running\n", "start of service")
            ),
            f"BIND and Unbound run (see {log_path})",
            deadline_s=60,
        )
        yield servers
