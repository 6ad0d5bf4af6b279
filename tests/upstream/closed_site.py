"""Deploys a site with a closed path in a lab, and requests it from addresses of the switch."""

from __future__ import annotations

import contextlib
import sys

from tests.lab.images import Image, image_archive, program_files
from tests.lab.wait import wait_for

CADDY = "dray-test/caddy:1"
CLOSED_PATH = "/cgi-bin/who"
_COMPOSE = """
name: shop
services:
  web:
    image: dray-test/web:1
    environment: {RELEASE: "%s"}
    deploy: {update_config: {monitor: 0s}}
    x-dray:
      ingress:
        - {host: shop.test, port: 80, scheme: http}
        - {host: shop.test, port: 80, scheme: http, path: /cgi-bin%s}
"""
# Prints the status from each address, or 0 without a response. With a pause, it repeats that.
_CLIENT = """
import http.client, sys, time
source, path, forwarded_for, pause_s, *addresses = sys.argv[1:]
headers = {"Host": "shop.test", "X-Forwarded-For": forwarded_for}
while True:
    for address in addresses:
        client = http.client.HTTPConnection(address, timeout=20, source_address=(source, 0))
        try:
            client.request("GET", path, None, headers)
            print(client.getresponse().status, flush=True)
        except (OSError, http.client.HTTPException):
            print(0, flush=True)
        client.close()
    if not float(pause_s):
        break
    time.sleep(float(pause_s))
"""


def build_compose(allow=(), release=1):
    """Return the site's file; with `allow`, its `CLOSED_PATH` is closed."""
    return _COMPOSE % (release, f", allow: {list(allow)}" if allow else "")


def enable_proxies(cluster, program, *flags):
    """Run a Caddy of this machine on every node."""
    archive = image_archive([Image(CADDY, program_files(program))])
    for host in cluster.lab.hosts:
        host.load_images(archive)
    cluster.dray("ingress", "enable", "--image", CADDY, *flags)


def add_switch_address(lab, number):
    """Give the switch another IPv4 address, and return it."""
    address = f"{lab.switch_address.rpartition('.')[0]}.{number}"
    lab.switch_exec(["ip", "address", "add", f"{address}/32", "dev", "br0"])
    return address


def fetch_statuses(lab, source, addresses, path=CLOSED_PATH, forwarded_for="192.0.2.1"):
    """Return the status of one request to each address."""
    command = [sys.executable, "-I", "-c", _CLIENT, source, path, forwarded_for, "0", *addresses]
    return [int(status) for status in lab.switch_exec(command).stdout.split()]


@contextlib.contextmanager
def keep_knocking(lab, source):
    """Request the closed path from all nodes during the block, and check that none serves it."""
    log, addresses = lab.directory / "knocks", [host.address for host in lab.hosts]
    command = [sys.executable, "-I", "-c", _CLIENT, source, CLOSED_PATH, "", "0.03", *addresses]
    with log.open("wb") as output:
        process = lab.switch_popen(command, stdout=output)
    try:
        wait_for(log.read_text, "the client starts")
        yield
        assert process.poll() is None
    finally:
        process.terminate()
        process.wait(30)
    statuses = log.read_text().split()
    print({status: statuses.count(status) for status in set(statuses)})
    assert "403" in statuses
    assert "200" not in statuses
