"""An upgrade asks the local etcd for its versions over mutual TLS."""

from __future__ import annotations

import asyncio
import ssl

import pytest

from dray.host.layout import HostLayout
from dray.host.steps import SetupSteps
from dray.host.upgrade import etcd

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 23\r\n\r\n"


def create_server_context(layout: HostLayout) -> ssl.SSLContext:
    """Give a host etcd's certificate, and return the TLS settings of its server."""
    SetupSteps(layout, None, print).ensure_manager_keys("127.0.0.1")
    files = layout.etcd_tls_files
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(files.ca)
    context.load_cert_chain(files.cert, files.key)
    return context


@pytest.mark.parametrize(
    ("response", "version"),
    [(OK + b'{"etcdserver":"3.5.26"}', "3.5.26"), (OK + b'{"etcd', ""), (b"", "")],
    ids=["complete", "cut off", "none"],
)
async def test_read_version_returns_the_version_or_empty_for_a_broken_response(
    tmp_path, monkeypatch, response, version
) -> None:
    """A member that is restarting is no error."""

    async def respond(reader, writer) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.transport.abort()

    layout = HostLayout(tmp_path)
    context = await asyncio.to_thread(create_server_context, layout)
    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as server:
        monkeypatch.setattr(etcd, "STORE_PORT", server.sockets[0].getsockname()[1])
        assert await etcd.LocalEtcd(layout).read_version("etcdserver") == version
