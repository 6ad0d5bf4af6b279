"""Host names lead to services, over HTTPS, with one certificate on every node."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import Cluster
from tests.lab import Host
from tests.lab.acme import acme_server
from tests.lab.images import Image, image_archive, program_files

CADDY: Final = "dray-test/caddy:1"
COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/web:1
    x-ports: ["shop.example.com:80/https", "shop.test:80/https"]
    deploy: {replicas: 2}
  api:
    image: dray-test/web:1
    x-dray: {ingress: [{host: shop.example.com, port: 80, path: /cgi-bin}]}
"""
# Runs on a host: asks for a page over HTTPS; prints the status, the body and the certificate.
ASK: Final = """
import hashlib, json, socket, ssl, sys
address, host, path, authority = sys.argv[1:]
context = ssl.create_default_context(cafile=authority)
with socket.create_connection((address, 443), 5) as plain:
    with context.wrap_socket(plain, server_hostname=host) as connection:
        connection.sendall(f"GET {path} HTTP/1.0\\r\\nHost: {host}\\r\\n\\r\\n".encode())
        data = b""
        while piece := connection.recv(65536):
            data += piece
        shown = connection.getpeercert(binary_form=True)
head, _, body = data.decode().partition("\\r\\n\\r\\n")
print(json.dumps([int(head.split()[1]), body.strip(), hashlib.sha256(shown).hexdigest()]))
"""


def _asked(on: Host, address: str, host: str, path: str, authority: Path) -> tuple[int, str, str]:
    """Return the answer to a request; all empty while there is none."""
    command = [sys.executable, "-I", "-S", "-c", ASK, address, host, path, str(authority)]
    done = on.exec(command, check=False)
    status, body, shown = json.loads(done.stdout) if not done.returncode else (0, "", "")
    return status, body, shown


@pytest.mark.timeout(300)
def test_every_node_routes_host_names_with_one_shared_acme_certificate(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Public ones with a certificate that was ordered once, others with the cluster's own."""
    first, second = cluster.lab.hosts
    archive = image_archive([Image(CADDY, program_files("caddy"))])
    for host in cluster.lab.hosts:
        host.load_images(archive)
    with acme_server(first, tmp_path, leads_to=second) as acme:
        flags = ("--acme-url", acme.url, "--acme-authority", str(acme.authority))
        cluster.dray("ingress", "enable", "-d", "--image", CADDY, *flags)
        cluster.up(COMPOSE, "-d")
        public, own = acme.root, tmp_path / "own.pem"
        cluster.wait(
            lambda: all(each["ends"] for each in cluster.json("ingress", "status")["routes"]),
            "all names have a certificate",
        )
        own.write_text(cluster.dray("ingress", "root-cert"))
        asked = {
            ("shop.example.com", "/", public): "web-",
            ("shop.example.com", "/cgi-bin/who", public): "api-1 ",
            ("shop.test", "/", own): "web-",
        }
        for question, answer in asked.items():
            cluster.wait(
                lambda q=question, a=answer: all(  # type: ignore[misc]
                    _asked(first, host.address, *q)[1].startswith(a) for host in cluster.lab.hosts
                ),
                f"{question[0]}{question[1]} is served by both nodes",
            )
        answers = [
            _asked(first, host.address, "shop.example.com", "/", public)
            for host in cluster.lab.hosts
        ]
        assert len({shown for _, _, shown in answers}) == acme.issued == 1
