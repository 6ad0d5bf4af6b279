"""A real proxy serves each certificate only for the host name that it was stored for."""

from __future__ import annotations

import asyncio
import datetime
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from dray.access.authority import generate_private_key, private_key_to_pem
from dray.cluster.node_messages import IngressCertificate, IngressConfig
from tests.support.servers.caddy import run_proxy


def sign_certificate(serial, *names):
    """Return a self-signed certificate and its key."""
    key, now = generate_private_key(), datetime.datetime.now(datetime.UTC)
    subject, day = x509.Name.from_rfc4514_string("O=test"), datetime.timedelta(1)
    builder = x509.CertificateBuilder(
        subject, subject, key.public_key(), serial, now - day, now + day
    )
    extension = x509.SubjectAlternativeName(map(x509.DNSName, names))
    certificate = builder.add_extension(extension, critical=False).sign(key, hashes.SHA256())
    return certificate.public_bytes(serialization.Encoding.PEM), private_key_to_pem(key)


async def fetch_serial(port, host):
    """Return the serial number of the certificate that the proxy serves for a name."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname=host)
    encoded = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return x509.load_der_x509_certificate(encoded).serial_number


@pytest.mark.parametrize("further", [0, 40])  # Caddy indexes more than 30 policies by name
async def test_a_certificate_is_served_only_for_its_routes_host_not_its_other_names(
    caddy_program, tmp_path, further
):
    """Not for another project's name, one below its wildcard, or one without a certificate yet."""
    shop = sign_certificate(1, "shop.test", "*.shop.test", "bank.test", "a.bank.test", "new.test")
    pairs = {
        "shop.test": shop,
        "*.shop.test": shop,
        "*.bank.test": sign_certificate(2, "*.bank.test"),
        "bank.test": sign_certificate(3, "bank.test"),
        "pay.shop.test": sign_certificate(4, "*.shop.test"),
        **{f"{number}.test": sign_certificate(5, f"{number}.test") for number in range(further)},
    }
    certificates = tuple(IngressCertificate(*pair, host) for host, pair in pairs.items())
    expected = {"shop.test": 1, "a.shop.test": 1, "a.bank.test": 2, "b.bank.test": 2}
    expected |= {"bank.test": 3, "BANK.test": 3, "pay.shop.test": 4}
    async with run_proxy(caddy_program, IngressConfig((), certificates), tmp_path, ()) as proxy:
        port = proxy.ports["https"]
        assert {host: await fetch_serial(port, host) for host in expected} == expected
        with pytest.raises(ssl.SSLError):
            await fetch_serial(port, "new.test")
