"""Measures the CPU time that one node needs to learn all endpoints of a cluster. Needs root.

    python -m benchmarks.node.endpoint_learning_cost [--endpoints 2000,10000,20000] [--runs 3]

The node has the daemon's gossip with its sockets and encryption, its nftables writer and its DNS
server. CPU time is that of all three processes, until the node's view equals its peers' and both
readers have followed. The peers are simulated, in another process: each has 40 endpoints, of
services with 20 replicas. In `join` they have them before the node starts; in `deploy` they publish
them afterwards, at the same rate for every size. Each run has a private network namespace.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import ipaddress
import json
import random
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import structlog

from benchmarks.node.endpoint_change_cost import READERS, SERVER, read_cpu_s
from benchmarks.scheduler.fleet.simulated_gossip import Responder, ZoneGossip
from benchmarks.support.provenance import about
from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.cluster.ports import GOSSIP_PORT
from dray.model import (
    Endpoint,
    EndpointPort,
    Epoch,
    FactView,
    GossipKey,
    ServiceFacts,
    ServiceKey,
    SlotKey,
)
from dray.names import id_text
from dray.node.__main__ import GC_THRESHOLD
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.core.zone import ZoneConfig
from dray.node.dns.service import NodeDns
from dray.node.gossip.core.config import NodeIdentity
from dray.node.gossip.core.facts.packing import encode_service_facts, service_fact_name
from dray.node.gossip.core.interface import GossipAddress
from dray.node.gossip.io.service import GossipConfig, GossipService
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.table.isolation import TaskFirewallInfo, derive_mac_address
from dray.node.network.faults import NetworkFaults
from dray.node.network.linux.port_claims import PortClaims
from dray.node.network.table_writer import TableWriter
from dray.node.network.worker import SerialThreadWorker
from tests.support.builders import CLUSTER_ID
from tests.support.clusters.dns import RANGES, query_bytes
from tests.support.ids import node_id_of

MODULE = "benchmarks.node.endpoint_learning_cost"
SCENARIOS = ("join", "deploy")
TASKS_PER_NODE, REPLICAS_PER_SERVICE, SERVICES_PER_PROJECT = 40, 20, 20
ENDPOINTS_PER_S = 2_000
KEYRING = (GossipKey(1, bytes(32), primary=True),)
POLL_S = 0.1
TIMEOUT_S = 600.0


def identify(number: int) -> NodeIdentity:
    """Return the identity of a node; number 0 is the one that is measured."""
    address = GossipAddress(f"127.1.{number // 250}.{number % 250 + 1}", GOSSIP_PORT)
    return NodeIdentity(CLUSTER_ID, node_id_of(f"n{number}"), f"n{number}", address, 1)


def name_service(number: int) -> tuple[ServiceKey, str]:
    """Return a service's key and its VIP."""
    key = ServiceKey(f"p{number // SERVICES_PER_PROJECT}", f"s{number}")
    return key, str(ipaddress.ip_address("10.224.0.1") + number)


def locate_task(task: int, peers: int) -> tuple[int, str]:
    """Return the number of a task's node, and its address."""
    node = 1 + task % peers
    return node, str(ipaddress.ip_address("10.192.0.2") + 512 * node + task // peers)


def build_fact(task: int, peers: int) -> dict[str, bytes]:
    """Return the fact with a task's endpoint; no node has two replicas of a service."""
    service, vip = name_service(task // REPLICAS_PER_SERVICE)
    endpoint = Endpoint(
        SlotKey(service.project, service.service, 1 + task % REPLICAS_PER_SERVICE),
        id_text(task.to_bytes(16)),
        Epoch(1, 1_000),
        locate_task(task, peers)[1],
        ports=(EndpointPort(80, "tcp", ""),),
        networks=(f"{service.project}_default",),
    )
    facts = ServiceFacts(1, vip, endpoints=(endpoint,))
    return {service_fact_name(service): encode_service_facts(facts)}


async def run_peers(endpoints: int) -> None:
    """Obey the lines of standard input, and print the peers' digest after each."""
    count = endpoints // TASKS_PER_NODE
    zone = ZoneGossip([identify(0).address.host], asyncio.get_running_loop().call_soon)
    peers = {number: Responder(zone, identify(number)) for number in range(1, count + 1)}
    for peer in peers.values():
        peer.listen(KEYRING)
        peer.publish({})
    sending = asyncio.create_task(zone.keep_sending())
    while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
        for task in range(endpoints if command in SCENARIOS else 0):
            peers[locate_task(task, count)[0]].publish(build_fact(task, count))
            if command == "deploy" and task % (ENDPOINTS_PER_S * POLL_S) == 0:
                await asyncio.sleep(POLL_S)
        if command == "join":
            zone.unsent_items.clear()
        print(zone.store.digest, flush=True)
    sending.cancel()


class WatchedGossip(GossipService):
    """Knows whether its readers have followed the newest view."""

    idle_readers = 0

    async def wait_view(self, after_sequence: int) -> FactView:
        """Count a reader as idle while it waits."""
        self.idle_readers += 1
        try:
            return await super().wait_view(after_sequence)
        finally:
            self.idle_readers -= 1


async def measure(endpoints: int, scenario: str) -> dict[str, float]:
    """Let the node learn the endpoints, and return the CPU seconds of each process."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    peers = await asyncio.create_subprocess_exec(
        sys.executable, "-m", MODULE, f"--peers={endpoints}", **pipes
    )

    async def command_peers(command: str) -> int:
        peers.stdin.write(f"{command}\n".encode())
        return int(await peers.stdout.readline())

    async def wait_until_learned() -> None:
        while await command_peers("digest") != gossip._core.digest or gossip.idle_readers < READERS:
            await asyncio.sleep(POLL_S)

    clock, log, own = SystemClock(), structlog.get_logger(), identify(0)
    gossip = WatchedGossip(GossipConfig(own), rng=random.Random(1), log=log, keys=KEYRING)
    config = ServerConfig(ZoneConfig(own.node_id, RANGES), (SERVER,))
    dns = NodeDns(config, gossip, clock=clock, log=log, resolv_conf=Path("/dev/null"))
    faults = NetworkFaults(clock, log)
    writer = TableWriter(PortClaims(), SerialThreadWorker("table"), faults, clock, 0.0)
    await writer.start(
        NetworkConfig(own.node_id, "192.0.2.1", "10.192.0.0/23", *RANGES[:2]),
        dict(attach_task(number, endpoints) for number in range(TASKS_PER_NODE)),
        "",
    )
    await command_peers("join" if scenario == "join" else "digest")
    seeds = [HostPort(identify(1).address.host, GOSSIP_PORT)]
    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
        loops = [group.create_task(job) for job in (dns.run(), writer.sync_with_gossip(gossip))]
        while dns.process_id is None:
            await asyncio.sleep(POLL_S)
        if scenario == "deploy":
            gossip.join(seeds)
            loops.append(group.create_task(gossip.run()))
            await asyncio.sleep(1.0)
            await wait_until_learned()
        (helper,) = {child.pid for child in psutil.Process().children()} - {
            dns.process_id,
            peers.pid,
        }
        before = (time.process_time(), read_cpu_s(helper), read_cpu_s(dns.process_id))
        if scenario == "deploy":
            await command_peers("deploy")
        else:
            gossip.join(seeds)
            loops.append(group.create_task(gossip.run()))
            await asyncio.sleep(1.0)
        await wait_until_learned()
        last, vip = name_service((endpoints - 1) // REPLICAS_PER_SERVICE)
        name = f"{last.service}.{last.project}.dray.internal"
        await asyncio.to_thread(wait_for_dns, name, socket.inet_aton(vip))
        after = (time.process_time(), read_cpu_s(helper), read_cpu_s(dns.process_id))
        for loop in loops:
            loop.cancel()
    assert not faults.list_faults(), faults.list_faults()
    await asyncio.to_thread(check_table, endpoints)
    await writer.close()
    peers.stdin.close()
    await peers.wait()
    used_s = [end_s - start_s for start_s, end_s in zip(before, after, strict=True)]
    names = ("daemon_s", "nft_helper_s", "dns_server_s", "total_s")
    return {name: round(s, 3) for name, s in zip(names, (*used_s, sum(used_s)), strict=True)}


def attach_task(number: int, endpoints: int) -> tuple[str, AttachedTask]:
    """Return one of the measured node's own tasks, which are spread over the projects."""
    service, _ = name_service(number * endpoints // REPLICAS_PER_SERVICE // TASKS_PER_NODE)
    address, networks = f"10.192.0.{number + 2}", (f"{service.project}_default",)
    info = TaskFirewallInfo(address, derive_mac_address(address), networks, True)
    return f"task{number}", AttachedTask(service, info)


def wait_for_dns(name: str, ending: bytes) -> None:
    """Ask the node's DNS server until its response ends with these bytes."""
    deadline_s = time.monotonic() + TIMEOUT_S
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(POLL_S)
        while time.monotonic() < deadline_s:
            client.sendto(query_bytes(name), (SERVER.host, SERVER.port))
            try:
                if client.recv(512).endswith(ending):
                    return
            except TimeoutError:  # it is starting, or busy
                continue
            time.sleep(POLL_S)
    raise TimeoutError(f"{name} does not resolve")


def check_table(endpoints: int) -> None:
    """Check that the kernel has the address of every task."""
    ruleset = subprocess.check_output(["nft", "list", "ruleset"], text=True)
    words = set(ruleset.replace(",", " ").split())
    addresses = {locate_task(task, endpoints // TASKS_PER_NODE)[1] for task in range(endpoints)}
    assert addresses <= words, f"nftables lacks {len(addresses - words)} addresses"


def measure_medians(sizes: list[int], scenario: str, count: int) -> dict[int, dict]:
    """Return the median run of each size. Sizes take turns, since a shared CPU's speed varies."""
    runs = {size: [] for size in sizes}
    for size in sizes * count:
        command = ["unshare", "--net", sys.executable, "-m", MODULE, f"--inside={size},{scenario}"]
        runs[size].append(json.loads(subprocess.check_output(command)))
    medians = {}
    for size, own in runs.items():
        median = sorted(own, key=lambda run: run["total_s"])[count // 2]
        medians[size] = {
            **median,
            "ms_per_endpoint": round(1000 * median["total_s"] / size, 3),
            "each_total_s": [run["total_s"] for run in own],
        }
    return medians


def main() -> None:
    """Measure each size, and print the results as JSON."""
    parser = argparse.ArgumentParser(MODULE, description=__doc__.splitlines()[0])
    parser.add_argument("--endpoints", default="2000,10000,20000", help="sizes of the cluster")
    parser.add_argument("--runs", type=int, default=3, help="the median is reported")
    parser.add_argument("--only", choices=SCENARIOS, help="one scenario")
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    parser.add_argument("--peers", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    sizes = [int(size) for size in options.endpoints.split(",")]
    if options.runs < 1 or not all(800 <= n <= 36_000 and n % TASKS_PER_NODE == 0 for n in sizes):
        parser.error(f"at least one run; multiples of {TASKS_PER_NODE} from 800 to 36000 endpoints")
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    if options.peers:
        asyncio.run(run_peers(options.peers))
    elif options.inside:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        gc.collect()
        gc.freeze()  # as the daemon does
        gc.set_threshold(GC_THRESHOLD)
        size, scenario = options.inside.split(",")
        print(json.dumps(asyncio.run(measure(int(size), scenario))))
    else:
        results = about("endpoint_learning_cost")
        for scenario in [options.only] if options.only else SCENARIOS:
            runs = measure_medians(sizes, scenario, options.runs)
            ratio = round(runs[sizes[-1]]["total_s"] / runs[sizes[0]]["total_s"], 1)
            results[scenario] = {"cpu_by_endpoints": runs, "last_to_first": ratio}
        print(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
