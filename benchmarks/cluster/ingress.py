"""Measures the cluster's proxies. Prints JSON.

`python -m benchmarks.cluster.ingress [--operations N]` (as root, with `caddy`, `pebble` and `wrk`)
brings up five nodes of the lab and a client:

- certificate: from the end of `dray up` until every node shows a valid one of an ACME server.
- load: 200 requests a second to two nodes over HTTPS, each on a connection that was used before,
  while the service is replaced, grown and shrunk, another node is drained, and loses power.
  No request is repeated.
- beside: `wrk` asks the proxy of a node, and by turns two more there with the same endpoints in
  their configuration: one that counts nothing, and one with Caddy's usual log of requests.
- leader_killed_s: from the end of `dray up` until all nodes show the certificate of another name,
  while the scheduler that has ordered it is killed.
- follow_s: from the start of a new container until it has answered through all five proxies.
- change_ms: until a proxy has loaded another configuration with 1,000 routes.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster.replica_start_time import started_ns
from benchmarks.cluster.rolling_update import counted
from benchmarks.support.provenance import about
from dray.cluster.node_messages import IngressConfig, IngressTarget
from dray.model import IngressRoute, ServiceKey
from dray.node.features.ingress.core.caddy import build_caddy_config
from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import WEB, Host, Lab
from tests.lab.acme import AcmeServer, acme_server
from tests.lab.etcd import EtcdCluster
from tests.lab.images import Image, image_archive, program_files

NAME: Final = "shop.example.com"
CADDY: Final = "dray-test/caddy:1"
REPLICAS: Final = 4
ROUTES: Final = 1_000
TURNS: Final = 9  # of each proxy under `wrk`
NODES: Final = 5
FOLLOWED: Final = 10  # new containers
COMPOSE: Final = f"""
name: shop
services:
  web:
    image: {CADDY}
    command: ["caddy", "respond", "--listen", ":80", "hello"]
    stop_grace_period: 5s
    x-ports: ["{NAME}:80/https"]
    deploy:
      replicas: {REPLICAS}
      update_config: {{parallelism: 2, order: start-first, monitor: 0s}}
"""
FOLLOW: Final = f"""
name: follow
services:
  web:
    image: {WEB.reference}
    hostname: "{{{{.Task.ID}}}}"
    stop_grace_period: 1s
    x-ports: ["follow.test:80/http"]
    x-dray: {{on_restart: replace}}
    deploy: {{update_config: {{order: start-first, monitor: 0s}}}}
"""
# Asks each proxy every 20 ms, and prints when a container first answered through it.
WATCHER: Final = r"""
import http.client, sys, time
connections, seen = [http.client.HTTPConnection(each, timeout=15) for each in sys.argv[1:]], set()
while True:
    for connection in connections:
        connection.request("GET", "/", headers={"Host": "follow.test"})
        answer = connection.getresponse()
        who = answer.read().decode().strip()
        if answer.status == 200 and (connection.host, who) not in seen:
            seen.add((connection.host, who))
            print(who, time.time(), flush=True)
    time.sleep(0.02)
"""
CLIENT: Final = r"""
import asyncio, json, signal, ssl, sys, time
name, authority, rate, *addresses = sys.argv[1:]
context = ssl.create_default_context(cafile=authority)
counts, failures, times = {"asked": 0, "failed": 0, "connections": 0}, [], []
started_s = time.monotonic()
idle = {address: [] for address in addresses}

async def exchange(address):
    pool = idle[address]
    while pool:
        reader, writer = pool.pop()
        if not reader.at_eof() and not writer.is_closing():
            break
        writer.close()
    else:
        counts["connections"] += 1
        secure = {"ssl": context, "server_hostname": name}
        reader, writer = await asyncio.open_connection(address, 443, **secure)
    try:
        writer.write(f"GET / HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        fields = dict(line.lower().split(": ", 1) for line in head.split("\r\n")[1:] if line)
        body = await reader.readexactly(int(fields["content-length"]))
        if " 200 " not in head.split("\r\n")[0] or body != b"hello":
            raise ValueError(head[:60])
    except BaseException:
        writer.close()
        raise
    pool.append((reader, writer))

async def request(address):
    began_s = time.monotonic()
    counts["asked"] += 1
    try:
        async with asyncio.timeout(15):
            await exchange(address)
        times.append(time.monotonic() - began_s)
    except (OSError, ValueError, EOFError, TimeoutError) as error:
        counts["failed"] += 1
        after_s, took_s = began_s - started_s, time.monotonic() - began_s
        failures.append([round(after_s, 2), round(took_s, 2), address, repr(error)[:100]])

async def main():
    loop, stop, number = asyncio.get_running_loop(), asyncio.Event(), 0
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    async with asyncio.TaskGroup() as group:
        while not stop.is_set():
            group.create_task(request(addresses[number % len(addresses)]))
            number += 1
            await asyncio.sleep(1 / float(rate))
    times.sort()
    figures = {**counts, "failures": failures[:20]}
    for what, part in (("p50_ms", 0.5), ("p99_ms", 0.99)):
        figures[what] = round(times[int(len(times) * part)] * 1000, 1) if times else None
    print(json.dumps(figures))

asyncio.run(main())
"""


@contextlib.contextmanager
def asking(client: Host, acme: AcmeServer, hosts: Sequence[Host]) -> Iterator[dict[str, Any]]:
    """Ask proxies while the block runs; what was counted is given after it."""
    found: dict[str, Any] = {}
    addresses = [host.address for host in hosts]
    command = [sys.executable, "-c", CLIENT, NAME, str(acme.root), "200", *addresses]
    process = client.popen(command, stdout=-1)
    try:
        yield found
    finally:
        found |= counted(process)


def until_valid_s(client: Host, acme: AcmeServer, hosts: Sequence[Host], name: str = NAME) -> float:
    """Return how long it takes until all hosts answer over HTTPS as they should."""
    began_s = time.monotonic()
    for host in hosts:
        resolve = f"{name}:443:{host.address}"
        command = [
            "curl",
            "-sf",
            "--cacert",
            str(acme.root),
            "--resolve",
            resolve,
            f"https://{name}/",
        ]
        while client.exec(command, check=False).stdout != "hello":
            assert time.monotonic() - began_s < 150, "no certificate"
            time.sleep(0.02)
    return round(time.monotonic() - began_s, 2)


def leader_killed_s(cluster: Cluster, client: Host, acme: AcmeServer) -> float:
    """Return how long a certificate takes whose first order loses its scheduler."""
    orders = acme.log.read_text().count("Added order")
    late = COMPOSE.replace("name: shop", "name: late").replace(NAME, "late.example.com")
    leader = str(cluster.json("status")["leader"]["address"])
    index = next(host.index for host in cluster.lab.hosts if leader.startswith(f"{host.address}:"))
    cluster.up(late, "-d")
    began_s = time.monotonic()
    while acme.log.read_text().count("Added order") == orders:
        time.sleep(0.01)
    cluster.schedulers[index].kill()
    took_s = until_valid_s(client, acme, cluster.lab.hosts[:NODES], "late.example.com")
    print(f"killed the leader, {took_s} s", file=sys.stderr, flush=True)
    cluster.start_scheduler(cluster.lab.host(index))
    return round(time.monotonic() - began_s, 2)


def disturbed(cluster: Cluster, client: Host, acme: AcmeServer, operations: int) -> dict[str, Any]:
    """Return what a client counts while a service changes, and when a node is lost."""
    asked, spare = cluster.lab.hosts[:2], cluster.lab.hosts[2]
    steps: Counter[str] = Counter()

    def step(*what: str) -> None:
        steps[" ".join(what)] += 1
        cluster.dray(*what, limit_s=100.0)

    def on_spare() -> int:
        return sum(task["node"] == spare.name for task in cluster.tasks("shop", "web"))

    with asking(client, acme, asked) as changing:
        for number in range(operations):
            match number % 5:
                case 0:
                    step("restart", "-p", "shop", "web")
                case 1:
                    step("scale", f"shop/web={2 * NODES}")  # some go to the spare node
                case 2:
                    step("node", "drain", spare.name)
                    cluster.wait(lambda: not on_spare(), "it is empty")
                    cluster.dray("node", "activate", spare.name)
                case _:
                    step("scale", f"shop/web={REPLICAS - 2 if number % 5 == 3 else REPLICAS}")
    changing["steps"] = steps
    cluster.dray("scale", f"shop/web={2 * NODES}")
    lost = on_spare()
    with asking(client, acme, asked) as losing:
        time.sleep(3.0)
        spare.power_off()
        time.sleep(15.0)
    return {"changes": changing, "power_cut": {"containers_lost": lost, **losing}}


def follow_s(cluster: Cluster, client: Host) -> dict[str, float]:
    """Return how long it takes until all proxies lead to a new container."""
    nodes = cluster.lab.hosts[:NODES]
    cluster.up(FOLLOW)
    addresses = [host.address for host in nodes]
    watcher = client.popen([sys.executable, "-c", WATCHER, *addresses], stdout=-1)
    started_unix_s: dict[str, float] = {}
    try:
        for _ in range(FOLLOWED):
            cluster.dray("restart", "-p", "follow", "web")
            time.sleep(1.0)
            for host in nodes:
                for each in host.containers("dray.project=follow"):
                    started_unix_s[each.attrs["Config"]["Hostname"]] = started_ns(each.attrs) / 1e9
    finally:
        watcher.kill()
    seen = [line.split() for line in watcher.communicate()[0].decode().splitlines()]
    cluster.dray("down", "-p", "follow")
    took_s = []
    for name, began_unix_s in started_unix_s.items():
        times = [float(at) for who, at in seen if who == name]
        assert len(times) == NODES, f"{name} answered through {len(times)} proxies"
        took_s.append(max(times) - began_unix_s)
    return {"median": round(statistics.median(took_s), 2), "worst": round(max(took_s), 2)}


def beside(cluster: Cluster, client: Host, folder: Path) -> dict[str, Any]:
    """Return what `wrk` measures of a node's proxy, and of two that are configured by hand."""
    host = cluster.lab.hosts[0]
    own = json.loads(host.outside_path("/run/dray/ingress/caddy.json").read_text())
    addresses = [task["address"] for task in cluster.tasks("shop", "web") if task["address"]]
    ports = {"dray": 443, "by_hand": 8443, "by_hand_with_log": 8444}
    client.exec(["sh", "-c", f"echo {host.address} {NAME} >>/etc/hosts"])
    runs: dict[str, list[tuple[float, float]]] = {kind: [] for kind in ports}
    with contextlib.ExitStack() as stack:
        for kind, log in (("by_hand", ""), ("by_hand_with_log", "/run/by-hand.log")):
            file = folder / f"{kind}.json"
            file.write_text(json.dumps(_by_hand(ports[kind], addresses, own["apps"]["tls"], log)))
            process = host.popen(["caddy", "run", "--config", str(file)], stderr=-3)
            stack.callback(process.wait)
            stack.callback(process.kill)
        time.sleep(1.0)
        for _ in range(TURNS):
            for kind, port in ports.items():
                runs[kind].append(_wrk(client, f"https://{NAME}:{port}/"))
    return {
        kind: {
            "per_s": round(statistics.median(per_s for per_s, _ in found)),
            "p99_ms": round(statistics.median(p99 for _, p99 in found), 2),
        }
        for kind, found in runs.items()
    }


def _by_hand(port: int, addresses: Sequence[str], tls: object, log: str) -> dict[str, Any]:
    """Return the least configuration of a proxy; with `log`, one that writes requests there."""
    upstreams = [{"dial": f"{address}:80"} for address in addresses]
    server: dict[str, Any] = {
        "listen": [f":{port}"],
        "routes": [{"handle": [{"handler": "reverse_proxy", "upstreams": upstreams}]}],
        "tls_connection_policies": [{}],
        "automatic_https": {"disable": True},
    }
    logs: dict[str, Any] = {"default": {"level": "WARN"}}
    if log:
        server["logs"] = {}
        writer = {"output": "file", "filename": log, "roll_size_mb": 1, "roll_gzip": False}
        logs["requests"] = {"include": ["http.log.access"], "writer": {**writer, "roll_keep": 1}}
    apps = {"http": {"servers": {"by_hand": server}}, "tls": tls}
    return {"admin": {"disabled": True}, "logging": {"logs": logs}, "apps": apps}


def _wrk(client: Host, url: str) -> tuple[float, float]:
    """Return requests a second, and the 99th percentile of their times in ms."""
    said = client.exec(["wrk", "-t1", "-c16", "-d3s", "--latency", url]).stdout
    per_s = re.search(r"Requests/sec:\s+([0-9.]+)", said)
    p99 = re.search(r"99%\s+([0-9.]+)(us|ms|s)", said)
    assert per_s, said
    assert p99, said
    return float(per_s[1]), float(p99[1]) * {"us": 0.001, "ms": 1.0, "s": 1_000.0}[p99[2]]


def change_ms(host: Host, folder: Path) -> float:
    """Return how long a proxy takes to load a change of one among many routes."""
    files = []
    for number in range(8):
        names = [f"n{each}.test" for each in range(ROUTES)] + [f"new{number}.test"]
        service = ServiceKey("shop", "web")
        targets = tuple(
            IngressTarget(service, "10.224.0.1", IngressRoute(name, 80)) for name in names
        )
        config = build_caddy_config(
            IngressConfig(targets, is_served=True), str(folder), "10.0.0.1:53"
        )
        files.append(folder / f"many{number}.json")
        files[-1].write_text(json.dumps(config))
    process = host.popen(["caddy", "run", "--config", str(files[0])], stderr=-3)
    try:
        time.sleep(3.0)
        command = [
            "curl",
            "-sf",
            "--unix-socket",
            str(folder / "admin.sock"),
            "-w",
            "%{time_total}",
        ]
        command += ["-H", "Content-Type: application/json", "http://dray/load", "--data-binary"]
        took = [float(host.exec([*command, f"@{file}"]).stdout) for file in files[1:]]
        return round(statistics.median(took) * 1000, 1)
    finally:
        process.kill()
        process.wait()


def measure(operations: int) -> dict[str, Any]:
    """Return all figures."""
    with Lab.up(NODES + 1) as lab, tempfile.TemporaryDirectory() as name:
        folder, (*nodes, client) = Path(name), lab.hosts
        first, second = nodes[:2]
        archive = image_archive([Image(CADDY, program_files("caddy"))])
        for host in nodes:
            host.load_images(archive)
        with (
            EtcdCluster(1, folder, hosts=[first]) as etcd,
            cluster_on(lab, etcd, [first, second], nodes) as cluster,
            acme_server(client, folder, leads_to=second) as acme,
        ):
            flags = ("--acme-url", acme.url, "--acme-authority", str(acme.authority))
            cluster.dray("ingress", "enable", "-d", "--image", CADDY, *flags)
            cluster.up(COMPOSE, "-d")
            figures: dict[str, Any] = {"certificate_s": until_valid_s(client, acme, nodes)}
            figures["certificates_issued"] = acme.issued
            figures["leader_killed_s"] = leader_killed_s(cluster, client, acme)
            cluster.dray("down", "-p", "late", "--timeout", "50s")
            figures["beside"] = beside(cluster, client, folder)
            figures["follow_s"] = follow_s(cluster, client)
            figures["change_ms"] = change_ms(client, folder)
            print(json.dumps(figures), file=sys.stderr, flush=True)
            return {**figures, "load": disturbed(cluster, client, acme, operations)}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--operations", type=int, default=50)
    given = parser.parse_args()
    version = subprocess.run(["caddy", "version"], capture_output=True, text=True, check=True)
    told = {**about("ingress"), "caddy": version.stdout.split()[0]}
    print(json.dumps({**told, "figures": measure(given.operations)}, indent=2))


if __name__ == "__main__":
    main()
