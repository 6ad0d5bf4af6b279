"""Measures canary updates. Prints JSON.

`python -m benchmarks.cluster.canary [--pause S]` (as root, with `caddy`) brings up two nodes of the
lab with proxies, and clients that never pause:

- https: 200 requests a second to both nodes.
- vip: 200 requests a second from a container, each on a connection of its own, to the address of
  the service.
- names: the same, to the first address that `tasks.web` is answered with.

- shares: what each step of a good update asked for, and which part of the requests got the new
  revision, per cent.
- bad: an update answers 5 % of its requests with an error; its steps last 2 minutes. How long it
  has traffic, and which part of the requests of that time it answered, and failed.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster.rolling_update import counted
from benchmarks.support.dns_and_balancer_probes import RESOLVE, Asker, container_of, gateway
from benchmarks.support.provenance import about
from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import BUSYBOX, Lab
from tests.lab.etcd import EtcdCluster
from tests.lab.images import Image, image_archive, program_files

NAME: Final = "shop.test"
CADDY: Final = "dray-test/caddy:1"
STEPS: Final = (5, 25, 50)
LIMIT_S: Final = 240.0
COMPOSE: Final = f"""
name: shop
services:
  web:
    image: {CADDY}
    command: ["caddy", "run", "--config", "/web", "--adapter", "caddyfile"]
    configs: [{{source: web, target: /web}}]
    stop_grace_period: 5s
    x-ports: ["{NAME}:80/https"]
    deploy: {{replicas: 4, update_config: {{parallelism: 0, order: start-first, monitor: 0s}}}}
    x-dray: {{canary: {{steps: {[*STEPS]}, pause: PAUSEs, error_percent: 1}}}}
  client:
    image: {BUSYBOX.reference}
    command: ["sleep", "100000"]
    stop_grace_period: 1s
    deploy: {{placement: {{constraints: ["node.hostname == host1"]}}}}
configs:
  web:
    content: |
      {{
        admin off
      }}
      :80 {{
        @bad vars_regexp {{http.request.uuid}} ERRORS
        respond @bad "BODY" 500
        respond "BODY"
      }}
"""
NEVER: Final = "^x"
OF_20: Final = "^0[0-9a-c]"  # 13 of 256
# Writes a line for each request: when it was answered, by which revision, and the status.
CLIENT: Final = (
    RESOLVE
    + r"""
import asyncio, itertools, json, signal, ssl, sys, time
kind, server, rate, path, *addresses = sys.argv[1:]
context = ssl.create_default_context()
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
idle = {address: [] for address in addresses}
turns, lines = itertools.cycle(addresses), open(path, "w")
counts = {"asked": 0, "failed": 0}
cache = ("", 0.0)

def named():
    global cache
    if time.monotonic() >= cache[1]:
        name = "tasks.web.shop.dray.internal" if kind == "names" else "web.shop.dray.internal"
        found, _ = resolve(server, name)
        cache = (found[0], time.monotonic() + (0.05 if kind == "names" else 1.0))
    return cache[0]

async def opened():
    if kind != "https":
        return named(), *await asyncio.open_connection(named(), 80)
    address = next(turns)
    while idle[address]:
        reader, writer = idle[address].pop()
        if not reader.at_eof() and not writer.is_closing():
            return address, reader, writer
        writer.close()
    secure = {"ssl": context, "server_hostname": "shop.test"}
    return address, *await asyncio.open_connection(address, 443, **secure)

async def request():
    counts["asked"] += 1
    try:
        async with asyncio.timeout(15):
            address, reader, writer = await opened()
            writer.write(b"GET / HTTP/1.1\r\nHost: shop.test\r\n\r\n")
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            fields = dict(line.split(": ", 1) for line in head.split("\r\n")[1:] if line)
            body = (await reader.readexactly(int(fields["content-length"]))).decode()
            if kind == "https":
                idle[address].append((reader, writer))
            else:
                writer.close()
            print(f"{time.time():.3f} {body or '-'} {head.split()[1]}", file=lines)
    except (OSError, ValueError, EOFError, TimeoutError) as error:
        counts["failed"] += 1

async def main():
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    async with asyncio.TaskGroup() as group:
        while not stop.is_set():
            group.create_task(request())
            await asyncio.sleep(1 / float(rate))
    lines.close()
    print(json.dumps(counts))

asyncio.run(main())
"""
)


def file_of(body: str, errors: str, pause_s: int) -> str:
    """Return the Compose file of a revision."""
    told = COMPOSE.replace("PAUSE", str(pause_s)).replace("BODY", body)
    return told.replace("ERRORS", errors)


def rollout(cluster: Cluster) -> dict[str, Any]:
    """Return how the update stands."""
    found: dict[str, Any] = cluster.json("explain", "shop/web")["rollout"] or {}
    return found


def followed(cluster: Cluster, revision: int) -> tuple[str, dict[int, float]]:
    """Return how the update to a revision has ended, and when each of its shares did."""
    ends: dict[int, float] = {}
    ends_at_s = time.monotonic() + LIMIT_S
    while time.monotonic() < ends_at_s:
        found = rollout(cluster)
        if found.get("to_revision") != revision:
            continue
        canary = found["canary"] or {"percent": 0, "until": ""}
        if canary["until"] and canary["percent"] not in ends:
            ends[canary["percent"]] = datetime.fromisoformat(canary["until"]).timestamp()
            print(found["message"], file=sys.stderr, flush=True)
        if found["state"] in ("completed", "rolled_back", "paused"):
            print(found["state"], found["message"], file=sys.stderr, flush=True)
            return found["state"], ends
        time.sleep(0.2)
    raise AssertionError(f"the update has not ended: {rollout(cluster)}")


def answers(path: Path, begin_s: float, end_s: float) -> list[tuple[str, int]]:
    """Return the revision and the status of the requests that were answered in a time."""
    found = [line.split() for line in path.read_text().splitlines()]
    return [(body, int(code)) for at, body, code in found if begin_s <= float(at) < end_s]


def share(found: list[tuple[str, int]], body: str) -> float:
    """Return which part a revision has answered, per cent."""
    return round(100 * sum(each == body for each, _ in found) / max(1, len(found)), 1)


def measure(pause_s: int) -> dict[str, Any]:
    """Return all figures."""
    with Lab.up(2) as lab, tempfile.TemporaryDirectory() as name:
        folder, (first, second) = Path(name), lab.hosts
        archive = image_archive([Image(CADDY, program_files("caddy"))])
        for host in lab.hosts:
            host.load_images(archive)
        with (
            EtcdCluster(1, folder, hosts=[first]) as etcd,
            cluster_on(lab, etcd, [first], [first, second]) as cluster,
        ):
            cluster.dray("ingress", "enable", "--image", CADDY)
            cluster.up(file_of("one", NEVER, pause_s))
            files = {kind: folder / kind for kind in ("https", "vip", "names")}
            (here,) = first.docker.api.containers(filters={"label": "dray.service=client"})
            outside = Asker(first, gateway(first))
            inside = dataclasses.replace(container_of(first, here["Id"]), server=outside.server)
            addresses = [host.address for host in lab.hosts]
            clients = [
                (outside if kind == "https" else inside).run(
                    CLIENT, kind, inside.server, "200", str(path), *addresses
                )
                for kind, path in files.items()
            ]
            time.sleep(2.0)
            cluster.up(file_of("two", NEVER, pause_s), "-d")
            _, ends = followed(cluster, 2)
            cluster.up(file_of("three", OF_20, 120), "-d")
            began_s = time.time()
            state, _ = followed(cluster, 3)
            time.sleep(2.0)
            totals = {kind: counted(client) for kind, client in zip(files, clients, strict=True)}
            return {
                "shares": shares(files, ends, pause_s),
                "bad": {"state": state, **met(files["https"], began_s - 60)},
                "clients": totals,
            }


def shares(files: dict[str, Path], ends: dict[int, float], pause_s: int) -> dict[str, Any]:
    """Return the shares of the new revision at each step, beside what was asked."""
    return {
        str(percent): {
            # Proxies and clients use an answer of the name server for up to a second.
            kind: share(answers(path, end_s - pause_s + 2.0, end_s), "two")
            for kind, path in files.items()
        }
        for percent, end_s in ends.items()
    }


def met(path: Path, begin_s: float) -> dict[str, Any]:
    """Return what came of the requests while a bad revision answered some."""
    lines = [line.split() for line in path.read_text().splitlines()]
    times = [float(at) for at, body, _ in lines if body == "three" and float(at) >= begin_s]
    if not times:
        return {"requests": 0}
    found = answers(path, times[0], times[-1] + 0.001)
    errors = sum(code >= 500 for _, code in found)
    return {
        "took_s": round(times[-1] - times[0], 1),
        "requests": len(found),
        "met_percent": share(found, "three"),
        "failed_percent": round(100 * errors / len(found), 2),
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pause", type=int, default=20, help="seconds of each step")
    given = parser.parse_args()
    print(json.dumps({**about("canary"), "figures": measure(given.pause)}, indent=2))


if __name__ == "__main__":
    main()
