"""Changes records by dynamic updates (RFC 2136) with a TSIG key, as BIND and PowerDNS accept."""

from __future__ import annotations

import socket

import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.tsig
import dns.update

from dray.errors import FailedPrecondition
from dray.scheduler.features.ingress.dns.core.record_sets import (
    ADDRESS_TYPES,
    RecordSet,
    normalize_value,
)
from dray.scheduler.features.ingress.dns.providers.interface import REQUEST_TIMEOUT_S


class Rfc2136:
    """A zone on its primary server."""

    def __init__(self, zone: str, server: str, credentials: str) -> None:
        algorithm, key_name, secret = credentials.split(":")
        host, _, port = server.rpartition(":")
        self._zone = zone
        self._server = (host.strip("[]"), int(port))
        self._key = dns.tsig.Key(key_name, secret, algorithm)

    def read(self, name: str) -> dict[str, RecordSet]:
        """Return a name's own records by type."""
        owner, found = dns.name.from_text(name), {}
        # A query cannot tell a name's records from those of a wildcard, but a prerequisite can.
        probe = dns.update.UpdateMessage(self._zone)
        probe.present(owner)
        exists = self._send(probe).rcode() == dns.rcode.NOERROR
        for record_type in (*ADDRESS_TYPES, "TXT"):
            response = self._send(dns.message.make_query(owner, record_type, flags=0))
            if not response.flags & dns.flags.AA:
                raise FailedPrecondition(f"the server is not authoritative for {name}")
            for rrset in response.answer:
                if exists and rrset.name == owner:
                    kind = rrset.rdtype.name
                    values = frozenset(normalize_value(kind, item.to_text()) for item in rrset)
                    found[kind] = RecordSet(values, rrset.ttl)
        return found

    def write(self, name: str, record_type: str, records: RecordSet) -> None:
        """Replace a set in one update, which the server applies atomically."""
        owner, update = dns.name.from_text(name), dns.update.UpdateMessage(self._zone)
        update.delete(owner, record_type)
        for value in sorted(records.values):
            update.add(owner, records.ttl_s, record_type, value)
        self._send(update)

    def _send(self, message: dns.message.Message) -> dns.message.Message:
        message.use_tsig(self._key)  # queries too, since the key may select the server's view
        with socket.create_connection(self._server, REQUEST_TIMEOUT_S) as connection:
            connection.setblocking(False)
            address = connection.getpeername()[0]
            response = dns.query.tcp(message, address, REQUEST_TIMEOUT_S, sock=connection)
        if response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            code = dns.rcode.to_text(response.rcode())
            raise FailedPrecondition(
                f"the server responds with {code}; check that the key may update {self._zone}"
            )
        return response
