"""Every client for servers outside the cluster accepts a CA without the extensions of RFC 5280."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import http.server
import json
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from aiosmtpd.smtp import SMTP
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from dray.access.authority import generate_private_key, private_key_to_pem
from dray.clock import SystemClock
from dray.cluster.ingress import Acme
from dray.errors import FailedPrecondition, Unavailable
from dray.scheduler.features.alerts.core.messages import TEST_MESSAGE
from dray.scheduler.features.alerts.sender import send_message
from dray.scheduler.features.ingress.acme_session import AcmeSession
from dray.scheduler.features.ingress.core.errors import CaError
from dray.utils.json_download import download_json

DIRECTORY = dict.fromkeys(("newNonce", "newAccount", "newOrder"), "https://localhost/")


def create_certificates(directory: Path) -> tuple[Path, Path]:
    """Write a CA without `keyUsage`, and its certificate for localhost with the key."""
    ca_key, key, now = (
        generate_private_key(),
        generate_private_key(),
        datetime.datetime.now(datetime.UTC),
    )
    day, ca_name = datetime.timedelta(days=1), x509.Name.from_rfc4514_string("CN=Home")

    def sign(name: x509.Name, subject_key, extension: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(
            ca_name,
            name,
            subject_key.public_key(),
            x509.random_serial_number(),
            now - day,
            now + day,
        )
        signed = builder.add_extension(extension, critical=False).sign(ca_key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM)

    ca, server = directory / "ca.pem", directory / "server.pem"
    ca.write_bytes(sign(ca_name, ca_key, x509.BasicConstraints(ca=True, path_length=None)))
    names = x509.SubjectAlternativeName([x509.DNSName("localhost")])
    server.write_bytes(
        sign(x509.Name.from_rfc4514_string("CN=server"), key, names) + private_key_to_pem(key)
    )
    return ca, server


class _Handler(http.server.BaseHTTPRequestHandler):
    """Responds to every request with an ACME directory."""

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = json.dumps(DIRECTORY).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[tuple[Path, str, int]]:
    """Runs an HTTPS server; the file and the text of its CA, and its port."""
    ca, certificate = create_certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with http.server.HTTPServer(("127.0.0.1", 0), _Handler) as https:
        https.socket = context.wrap_socket(https.socket, server_side=True)
        thread = threading.Thread(target=https.serve_forever, args=(0.01,))
        thread.start()
        yield ca, ca.read_text(), https.server_port
        https.shutdown()
        thread.join()


async def test_an_alert_reaches_a_server_of_a_ca_that_the_system_trusts(server, monkeypatch):
    """The CA and the host name are still checked."""
    ca, _, port = server
    with pytest.raises(FailedPrecondition, match="CERTIFICATE_VERIFY_FAILED"):
        await send_message(f"https://localhost:{port}/", TEST_MESSAGE, "Webhook")
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    await send_message(f"https://localhost:{port}/", TEST_MESSAGE, "Webhook")
    await send_message(f"jsons://localhost:{port}/", TEST_MESSAGE)
    with pytest.raises(FailedPrecondition, match="mismatch"):
        await send_message(f"https://127.0.0.1:{port}/", TEST_MESSAGE, "Webhook")


async def test_a_mail_reaches_a_server_of_such_a_ca(tmp_path, monkeypatch):
    """Apprise sends it without `requests`."""
    ca, certificate = await asyncio.to_thread(create_certificates, tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    await asyncio.to_thread(context.load_cert_chain, certificate)
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    mailbox = Mock(spec=["handle_DATA"], handle_DATA=AsyncMock(return_value="250 OK"))
    options = {"hostname": "t", "tls_context": context, "require_starttls": True}
    loop = asyncio.get_running_loop()
    async with await loop.create_server(lambda: SMTP(mailbox, **options), "127.0.0.1") as smtp:
        port = smtp.sockets[0].getsockname()[1]
        await send_message(f"mailtos://localhost:{port}?from=a@a.test&to=b@a.test", TEST_MESSAGE)
    mailbox.handle_DATA.assert_awaited_once()


@pytest.mark.parametrize("is_in_system", [False, True])
async def test_an_acme_server_and_an_issuer_may_have_such_a_ca(server, monkeypatch, is_in_system):
    """The user names it, or has added it to the system's."""
    ca, ca_pem, port = server
    monkeypatch.setattr("dray.scheduler.features.ingress.acme_session.RETRY_DELAYS_S", ())
    if is_in_system:
        monkeypatch.setenv("SSL_CERT_FILE", str(ca))
        ca_pem = ""

    async def get_directory(url: str):
        with contextlib.closing(
            AcmeSession(Acme(url=url, authority=ca_pem), SystemClock())
        ) as session:
            return await session.get_directory()

    async def download(url: str):
        return await asyncio.to_thread(download_json, url, timeout_s=30, ca=ca_pem.encode())

    for fetch in (get_directory, download):
        assert (await fetch(f"https://localhost:{port}/"))["newOrder"] == DIRECTORY["newOrder"]
        with pytest.raises((CaError, Unavailable), match="mismatch"):
            await fetch(f"https://127.0.0.1:{port}/")
