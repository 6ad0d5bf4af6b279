"""Orders of certificates from a real ACME server."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import Final

import pytest

from dray.access.authority import PrivateKey, generate_private_key
from dray.clock import SystemClock
from dray.cluster.ingress import Acme
from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition
from dray.scheduler.ingress.dns_records import DnsRecords
from dray.scheduler.ingress.orders import order_certificate, register_account
from dray.scheduler.ingress.pem import jwk_thumbprint, validity_period
from tests.lab.acme import HERE, acme_server

HEAD: Final = b"HTTP/1.0 200 OK\r\n\r\n"


# As lego's provider `exec` calls it; tells the name server that Pebble asks.
HOOK: Final = """#!/bin/sh
echo "$@" >>"$0.log"
[ "$1" = present ] && what=set-txt || what=clear-txt
exec curl -sf -d "{\\"host\\": \\"$2\\", \\"value\\": \\"$3\\"}" "http://127.0.0.1:8055/$what"
"""


async def _wildcard(acme: Acme, key: PrivateKey, account: str, hook: Path) -> None:
    """Order a wildcard name without the command that sets its record, and with a broken one."""
    host, clock, log = "*.example.com", SystemClock(), get_logger("test")
    for command, why in (("", "needs a DNS-01 challenge"), ("false", "acme_dns failed: status 1")):
        with pytest.raises(FailedPrecondition, match=why):
            await order_certificate(acme, key, account, host, clock, DnsRecords(command, log))
    chain, _ = await order_certificate(acme, key, account, host, clock, DnsRecords(str(hook), log))
    assert validity_period(chain)[1] > clock.unix_s()
    said = (await asyncio.to_thread(Path(f"{hook}.log").read_text)).splitlines()
    assert [each.split()[:2] for each in said] == [
        ["present", "_acme-challenge.example.com."],
        ["cleanup", "_acme-challenge.example.com."],
    ]


async def _orders(acme: Acme, port: int, hook: Path) -> None:
    """Order while nobody answers for the name, somebody else does, and the right one."""
    key, clock, records = generate_private_key(), SystemClock(), DnsRecords("", get_logger("test"))
    account = await register_account(acme, key)
    assert await register_account(acme, key) == account
    with pytest.raises(FailedPrecondition, match="connection refused"):
        await order_certificate(acme, key, account, "a.example.com", clock, records)
    print_ = "wrong"

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        token = (await reader.readuntil(b"\r\n\r\n")).split()[1].rpartition(b"/")[2]
        writer.write(HEAD + token + b"." + print_.encode())
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", port):
        with pytest.raises(FailedPrecondition, match="did not match this challenge"):
            await order_certificate(acme, key, account, "b.example.com", clock, records)
        print_ = jwk_thumbprint(key)
        chain, _ = await order_certificate(acme, key, account, "c.example.com", clock, records)
        assert validity_period(chain)[1] > clock.unix_s()
    with pytest.raises(FailedPrecondition, match="certificate verify failed"):
        await register_account(Acme(acme.url), key)
    await _wildcard(acme, key, account, hook)


def test_an_order_ends_with_a_certificate_or_with_its_reason(tmp_path: Path) -> None:
    """The words of the authority reach people; an account is made once."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    hook = tmp_path / "hook"
    hook.write_text(HOOK)
    hook.chmod(0o700)
    with acme_server(HERE, tmp_path, leads_to=HERE, http_port=port) as server:
        asyncio.run(_orders(Acme(server.url, server.authority.read_text()), port, hook))
