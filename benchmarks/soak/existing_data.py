"""Leaves data on two hosts before the first `dray up`, as `docker compose` would have.

Each store gets one write, which the checker then expects in every read.
"""

from __future__ import annotations

import random
import time
from typing import Final

from benchmarks.soak import images
from benchmarks.soak.clients import DB_PASSWORD
from benchmarks.soak.cluster import Cluster
from benchmarks.soak.history import Recorder, Write
from benchmarks.soak.volume_inspection import VOLUMES
from tests.lab.host import Host

FIRST_KEY: Final = 0  # the clients count from 1
_SQL: Final = (
    "create table orders (id int primary key, done timestamptz); "
    "insert into orders values (0, now())"
)


def create_existing_data(cluster: Cluster, recorder: Recorder, seed: int) -> None:
    """Create PostgreSQL's volume and Redis's directory, without dray."""
    volume_host, directory_host = random.Random(seed).sample(cluster.hosts, 2)
    _create_volume(volume_host)
    directory = directory_host.outside_path(VOLUMES["redis"])
    directory.mkdir(parents=True)
    command = b"*3\r\n$4\r\nSADD\r\n$6\r\nledger\r\n$1\r\n%d\r\n" % FIRST_KEY
    (directory / "appendonly.aof").write_bytes(command)
    for store in ("db", "redis"):
        recorder.add(Write(time.time(), store, FIRST_KEY))


def _create_volume(host: Host) -> None:
    key = VOLUMES["db"]
    labels = {"com.docker.compose.project": "shop", "com.docker.compose.volume": key}
    host.docker.api.create_volume(f"shop_{key}", labels=labels)
    steps = (
        f"mkdir -p /run/secrets; echo {DB_PASSWORD} >/run/secrets/db_password",
        (images.SHOP / "postgres-entrypoint").read_text().partition("\nexec ")[0],
        f"echo '{_SQL}' | $as_nobody $bin/postgres -- --single -D /data/pg shop",
    )
    run = ("docker", "run", "--rm", "--network=none", "-v", f"shop_{key}:/data")
    host.exec([*run, "dray-test/postgres:1", "sh", "-c", "\n".join(steps)], timeout_s=180)
