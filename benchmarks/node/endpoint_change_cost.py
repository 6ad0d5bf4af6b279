"""Measures a node's CPU time for one endpoint change, in a small and a large service. Needs root.

    python -m benchmarks.node.endpoint_change_cost [--replicas 20,2000] [--nodes 50] [--affinity]

The path is the daemon's: a fact is merged into the gossip store, the table writer changes the
kernel's nftables table, and the DNS server process is updated and asked for the service's name.
The changes are those of a rolling update, one at a time. CPU time is that of all three processes.
The scan of the kernel's conntrack table is listed apart: it does not depend on the service, and
would hide what does. Each size runs in a private network namespace.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import psutil
import structlog

from benchmarks.support.provenance import about
from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.model import Endpoint, FactView, Health, PublishedPort, ServiceFacts, ServiceRevision
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.core.zone import ZoneConfig
from dray.node.dns.service import NodeDns
from dray.node.gossip.core.facts.packing import encode_service_facts
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.table.isolation import TaskFirewallInfo, derive_mac_address
from dray.node.network.faults import NetworkFaults
from dray.node.network.linux import firewall
from dray.node.network.linux.port_claims import PortClaims
from dray.node.network.table_writer import TableWriter
from dray.node.network.worker import SerialThreadWorker
from tests.support.clusters.dns import HOME, RANGES, WEB, World, an_endpoint, node_id, query_bytes

SERVER = HostPort("127.0.0.1", 53)
VIP = "10.224.0.1"
REPLACED_TASKS = 15  # four changes each
SINGLE_STARTS = 64  # each size leaves chains in the table; the others start node by node
READERS = 2


class Gossip:
    """The store, with the facts that each node would send."""

    def __init__(self, nodes: int, *, has_affinity: bool) -> None:
        self.names = [f"n{number}" for number in range(nodes)]
        self.world = World(HOME, *self.names)
        self.endpoints: list[dict[int, Endpoint]] = [{} for _ in self.names]
        self._facts = ServiceFacts(
            ServiceRevision(1), VIP, (PublishedPort(80, 8080),), has_affinity
        )
        self._changed = asyncio.Condition()
        self._waiting_after: list[int] = []

    def view(self) -> FactView:
        """Return the newest view."""
        return self.world.view()

    async def wait_view(self, after_sequence: int) -> FactView:
        """Return a newer view, once there is one."""
        async with self._changed:
            self._waiting_after.append(after_sequence)
            self._changed.notify_all()
            try:
                await self._changed.wait_for(lambda: self.view().sequence > after_sequence)
            finally:
                self._waiting_after.remove(after_sequence)
            return self.view()

    def make_endpoint(self, slot: int, task: int) -> Endpoint:
        """Return a healthy task of a slot."""
        return an_endpoint(slot, f"10.193.{task // 250}.{task % 250 + 1}", task=task)

    def pack(self, node: int) -> tuple[str, bytes]:
        """Return a node's name and its fact."""
        endpoints = tuple(self.endpoints[node].values())
        return self.names[node], encode_service_facts(replace(self._facts, endpoints=endpoints))

    def pack_update(self, replicas: int) -> Iterator[tuple[str, bytes]]:
        """Yield the facts of a rolling update: start, become healthy, drain, stop."""
        for slot in range(1, REPLACED_TASKS + 1):
            node, task = slot % len(self.names), replicas + slot
            tasks, new = self.endpoints[node], self.make_endpoint(slot, task)
            for number, endpoint in (
                (task, replace(new, health=Health.STARTING)),
                (task, new),
                (slot, replace(tasks[slot], draining=True)),
            ):
                tasks[number] = endpoint
                yield self.pack(node)
            del tasks[slot]
            yield self.pack(node)

    async def receive(self, name: str, value: bytes) -> None:
        """Merge a fact, and wait until both readers have followed."""
        self.world.merge(name, WEB, value)
        sequence = self.view().sequence
        async with self._changed:
            self._changed.notify_all()
            await self._changed.wait_for(lambda: self._waiting_after.count(sequence) == READERS)


def read_cpu_s(pid: int) -> float:
    """Return the CPU time of a process's threads, to the nanosecond."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


async def measure(replicas: int, options: argparse.Namespace) -> dict[str, float]:
    """Deploy the service, update some tasks, and return milliseconds per change."""
    gossip = Gossip(min(options.nodes, replicas), has_affinity=options.affinity)
    clock, log = SystemClock(), structlog.get_logger()
    config = ServerConfig(ZoneConfig(node_id(HOME), RANGES), (SERVER,))
    dns = NodeDns(config, gossip, clock=clock, log=log, resolv_conf=Path("/dev/null"))
    faults = NetworkFaults(clock, log)
    writer = TableWriter(PortClaims(), SerialThreadWorker("table"), faults, clock, 0.0)
    address = "10.192.2.2"
    local = TaskFirewallInfo(address, derive_mac_address(address), ("shop_default",), True)
    network = NetworkConfig(node_id(HOME), "192.0.2.1", "10.192.2.0/23", *RANGES[:2])
    await writer.start(network, {"client": AttachedTask(WEB, local)}, "")
    scans_s, delete_flows = [], firewall.delete_flows

    def scan(wanted) -> None:
        begin_s = time.thread_time()
        delete_flows(wanted)
        scans_s.append(time.thread_time() - begin_s)

    with (
        mock.patch.object(firewall, "delete_flows", scan),
        socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        async with asyncio.TaskGroup() as group:
            loops = [group.create_task(job) for job in (dns.run(), writer.sync_with_gossip(gossip))]
            for slot in range(1, replicas + 1):
                gossip.endpoints[slot % len(gossip.names)][slot] = gossip.make_endpoint(slot, slot)
                if slot <= SINGLE_STARTS:
                    await gossip.receive(*gossip.pack(slot % len(gossip.names)))
            for node in range(len(gossip.names)):
                await gossip.receive(*gossip.pack(node))
            (helper,) = {child.pid for child in psutil.Process().children()} - {dns.process_id}
            client.settimeout(30)
            client.connect((SERVER.host, SERVER.port))
            query, samples = query_bytes("web.shop.dray.internal"), []
            for fact in list(gossip.pack_update(replicas)):
                before = (read_cpu_s(helper), read_cpu_s(dns.process_id))
                begin_s = time.process_time() - sum(scans_s)
                await gossip.receive(*fact)
                client.send(query)
                assert client.recv(512).endswith(socket.inet_aton(VIP))
                daemon_s = time.process_time() - sum(scans_s) - begin_s
                after = (read_cpu_s(helper), read_cpu_s(dns.process_id))
                samples.append((daemon_s, after[0] - before[0], after[1] - before[1]))
            for loop in loops:
                loop.cancel()
    assert not faults.list_faults(), faults.list_faults()
    await writer.close()
    means_ms = [1_000 * statistics.mean(column) for column in zip(*samples, strict=True)]
    figures = dict(zip(("daemon_ms", "nft_helper_ms", "dns_server_ms"), means_ms, strict=True))
    figures |= {
        "total_ms": sum(means_ms),
        "one_conntrack_scan_ms": 1_000 * statistics.mean(scans_s),
    }
    return {name: round(value, 2) for name, value in figures.items()}


def main() -> None:
    """Measure each size, and print the results as JSON."""
    parser = argparse.ArgumentParser(
        "benchmarks.node.endpoint_change_cost", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--replicas", default="20,2000", help="sizes of the service")
    parser.add_argument("--nodes", type=int, default=50, help="that the replicas are spread over")
    parser.add_argument("--affinity", action="store_true", help="with session affinity")
    parser.add_argument("--inside", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    sizes = [int(size) for size in options.replicas.split(",")]
    if not all(REPLACED_TASKS <= size <= 400 * options.nodes <= 100_000 for size in sizes):
        parser.error(f"at least {REPLACED_TASKS} replicas; at most 400 per node, and 250 nodes")
    if options.inside:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
        print(json.dumps(asyncio.run(measure(options.inside, options))))
        return
    results, runs = about("endpoint_change_cost"), {}
    for size in sizes:
        command = [
            sys.executable,
            "-m",
            "benchmarks.node.endpoint_change_cost",
            *sys.argv[1:],
            f"--inside={size}",
        ]
        runs[size] = json.loads(subprocess.check_output(["unshare", "--net", *command]))
    ratio = round(runs[sizes[-1]]["total_ms"] / runs[sizes[0]]["total_ms"], 2)
    print(json.dumps({**results, "cpu_per_change": runs, "last_to_first": ratio}, indent=2))


if __name__ == "__main__":
    main()
