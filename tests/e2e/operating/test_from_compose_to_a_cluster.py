"""The steps of docs/guides/migrate-from-compose.md, and then the first server loses power.

With `-s` it prints the downtimes. `DRAY_LAB_COMPOSE` names another release of Compose.
"""

from __future__ import annotations

import itertools
import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from benchmarks.soak.images import build_archives
from tests.e2e.docker_compose import ComposeProject
from tests.e2e.hosts import TOKEN, Machines, machines
from tests.lab import Host, LabError
from tests.lab.wait import wait_for

LOSS_MAX_S: Final = 60
COMPOSE: Final = """
services:
  db:
    image: dray-test/postgres:1
    restart: unless-stopped
    expose: ["5432"]  # as the official image does
    secrets: [db_password]
    volumes: ["pgdata:/data"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1, -U, shop], interval: 10s}
  app:
    build: ./app
    restart: unless-stopped
    environment: {PGHOST: db, PGUSER: shop, PGPASSWORD: "${DB_PASSWORD}"}
    volumes: ["./data:/uploads"]
    depends_on: {db: {condition: service_healthy}}
  proxy:
    image: dray-test/nginx:1
    restart: unless-stopped
    ports: ["8080:80"]
    volumes: ["./conf:/etc/nginx:ro", "./data:/www/uploads:ro"]
    depends_on: [app]
secrets: {db_password: {file: ./db_password}}
volumes: {pgdata: {}}
"""
NGINX: Final = """
daemon off; user root; pid /tmp/pid; error_log stderr; events {}
http {
  access_log off;
  client_body_temp_path /tmp/1; proxy_temp_path /tmp/2; fastcgi_temp_path /tmp/3;
  uwsgi_temp_path /tmp/4; scgi_temp_path /tmp/5;
  server {
    location /uploads/ { root /www; autoindex on; autoindex_format json; }
    resolver 127.0.0.11 valid=1s ipv6=off;
    location / { set $app app; proxy_pass http://$app:8000; proxy_connect_timeout 1s; }
  }
}
"""
APP: Final = """
import contextlib, http.server, json, os, signal, psycopg2

def query(statement, *values):
    with contextlib.closing(psycopg2.connect(connect_timeout=2)) as db, db, db.cursor() as cursor:
        cursor.execute("create table if not exists orders (id int); " + statement, values)
        return [row[0] for row in cursor]

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.reply(query("select id from orders"))

    def do_POST(self):
        with open("/uploads" + self.path, "w") as file:
            os.fsync(file.fileno())
        self.reply(query("insert into orders values (%s) returning id", self.path[1:]))

    def reply(self, value):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *_):
        pass

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
FILES: Final = {
    "docker-compose.yml": COMPOSE,
    ".env": "DB_PASSWORD=secret\n",
    "db_password": "secret",
    "conf/nginx.conf": NGINX,
    "app/app.py": APP,
    "app/Dockerfile": 'FROM dray-test/shop-app:1\nCOPY app.py /\nCMD ["python3", "/app.py"]\n',
}
# Prints the number and the time of each acknowledged order. The site's name is a file with
# one address, and no other is ever tried.
CLIENT: Final = """
import itertools, pathlib, sys, time, urllib.request
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
name = pathlib.Path(sys.argv[1])
for number in itertools.count():
    try:
        opener.open(f"http://{name.read_text()}:8080/{number}", b"", timeout=1).read()
        print(number, time.time(), flush=True)
    except Exception:
        pass
    time.sleep(0.05)
"""


class Customers:
    """The orders that the site has acknowledged."""

    def __init__(self, host: Host, path: Path) -> None:
        self._host = host
        self._path = path

    def list_orders(self) -> dict[int, float]:
        """Return their times by number."""
        lines = self._path.read_text().split("\n")[:-1]
        return {int(number): float(unix_s) for number, unix_s in map(str.split, lines)}

    def wait_until_served(self, since_unix_s: float) -> float:
        """Wait for a few more orders; return the longest time without one since a moment."""
        count = len(self.list_orders())
        wait_for(lambda: len(self.list_orders()) > count + 5, "the site serves", deadline_s=180.0)
        pairs = itertools.pairwise(self.list_orders().values())
        return max(after - before for before, after in pairs if after > since_unix_s)

    def list_lost(self, server: Host) -> list[float]:
        """Return the times of the orders whose row or upload a server lacks."""
        orders, url = self.list_orders(), f"http://{server.address}:8080/"
        rows, uploads = (json.loads(self._fetch(url + path)) for path in ("", "uploads/"))
        kept = set(rows) & {int(upload["name"]) for upload in uploads}
        return [unix_s for number, unix_s in orders.items() if number not in kept]

    def _fetch(self, url: str) -> str:
        """Return the first successful response; the site's own timeouts are one and two seconds."""
        request = ["curl", "-sSf", "--noproxy", "*", url]
        return wait_for(
            lambda: self._host.exec(request).stdout,
            f"{url} responds",
            deadline_s=60.0,
            ignore=(LabError,),
        )


@contextmanager
def ordering(host: Host, name: Path, path: Path) -> Iterator[Customers]:
    """Place orders from a host until the block ends."""
    with path.open("wb") as log:
        client = host.popen([sys.executable, "-I", "-c", CLIENT, str(name)], stdout=log)
    try:
        yield Customers(host, path)
    finally:
        client.kill()
        client.wait(60)


def wait_until_protected(made: Machines, laptop: Host, access: dict[str, str]) -> None:
    """Wait until each volume would fail over."""

    def are_armed() -> bool:
        listed = json.loads(made.dray(laptop, "volume", "ls", "--format", "json", **access))
        volumes = [volume for volume in listed if not volume["is_stale"]]
        armed = [v for v in volumes if (v.get("replication") or {}).get("is_failover_armed")]
        return len(armed) == 2

    wait_for(are_armed, "both volumes would fail over", deadline_s=180.0, poll_s=1.0)


@pytest.mark.timeout(900)
def test_a_compose_server_becomes_a_cluster_that_survives_it(lab_factory, tmp_path: Path) -> None:
    """Only the first server has the files and the images; the third host is the laptop."""
    lab = lab_factory(3)
    server, second, third = lab.hosts
    for archive in build_archives():
        server.load_images(archive)
    shop = ComposeProject(server, "shop", FILES)
    shop.compose("up", "-d")
    access = {"XDG_CONFIG_HOME": str(tmp_path / "config")}
    name, floating_address = tmp_path / "shop.example.com", f"{server.address}0"
    name.write_text(server.address)
    with machines(lab) as made, ordering(third, name, tmp_path / "log") as customers:
        customers.wait_until_served(0.0)
        flags = ("--advertise", server.address, "--no-encryption")
        _, token = TOKEN.findall(made.dray(server, "init", *flags, **access))

        started_unix_s = time.time()
        shop.compose("restart")
        restart_s = customers.wait_until_served(started_unix_s)

        started_unix_s = time.time()
        made.dray(third, "import", "compose", "shop", "--yes", **access)
        takeover_s = customers.wait_until_served(started_unix_s)
        print(f"\ndowntime of the takeover: {takeover_s:.1f} s; of a restart: {restart_s:.1f} s")
        assert not shop.list_states()
        assert not customers.list_lost(server)

        assert server.name in made.dray(
            third, "ingress", "address", "add", floating_address, **access
        )
        name.write_text(floating_address)
        for host in (second, third):
            made.join(host, token, is_manager=True)
        protection = ("--copies", "2", "--volume-loss", f"{LOSS_MAX_S}s", "--yes")
        made.dray(third, "cluster", "protect", *protection, **access)
        wait_until_protected(made, third, access)
        customers.wait_until_served(0.0)
        assert not customers.list_lost(second)
        assert shop.read("docker-compose.yml") == COMPOSE
        assert "/shop/data" in server.exec(["findmnt", "-lnt", "btrfs", "-o", "TARGET"]).stdout

        cut_unix_s = time.time()
        server.power_off()
        outage_s = customers.wait_until_served(cut_unix_s)
        lost = customers.list_lost(second)
        loss_s = cut_unix_s - min(lost, default=cut_unix_s)
        print(f"downtime after the power cut: {outage_s:.1f} s; writes lost: {loss_s:.1f} s")
        assert loss_s <= LOSS_MAX_S
        assert max(lost, default=0.0) < cut_unix_s + outage_s / 2  # none from after the failover
