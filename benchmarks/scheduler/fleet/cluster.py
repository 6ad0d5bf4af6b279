"""Sets up three managers, real nodes and simulated nodes in five zones, and breaks them."""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.scheduler.fleet.container_counts import write_atomically
from benchmarks.scheduler.fleet.hosts import Cgroup, Host, cut_power
from dray.access.authority import (
    CertificateAuthority,
    create_csr,
    generate_private_key,
    private_key_to_pem,
)
from dray.access.ca_rotation import CaBundle
from dray.access.files import write_certificate
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.access.token import Token
from dray.addresses import HostPort
from dray.client import Client, ClientLimits
from dray.client.joining import join_with_token
from dray.cluster.ports import API_PORT, STORE_PORT
from dray.errors import DrayError
from dray.host.layout import HostLayout
from dray.host.store.certificate import issue_etcd_certificate, write_etcd_ca
from dray.host.store.settings import build_etcd_options, client_url, peer_url
from dray.host.supervision.daemons import list_daemons
from dray.names import id_text
from dray.node.agent.disk.data_directory import DataDirectory
from dray.scheduler.setup.bootstrap import bootstrap_cluster
from dray.scheduler.setup.init import IpRanges
from dray.tls import Tls
from dray.views import TokenKind

MANAGERS = 3
ZONES = 5
# Nodes renew within a sixtieth of this after a new CA (at most 4 minutes), and not before that.
CERTIFICATE_LIFE_S = 1_200
# Managers have their own machines in real life, so they are served first. Simulated nodes need
# little CPU time, but many of them wait for one process.
MANAGERS_WEIGHT, SIMULATED_WEIGHT, REAL_WEIGHT = 8, 4, 1
CONCURRENT_JOINS = 100


@dataclass(frozen=True)
class Program:
    """A process that starts with its host, and its cgroup."""

    host: Host
    name: str
    command: tuple[str, ...]
    group: Cgroup

    def start(self) -> None:
        """Start it on its host."""
        self.host.start(self.name, self.command, self.group)


@dataclass(frozen=True)
class Node:
    """A real or simulated node, and where its files are."""

    name: str
    node_id: str
    zone: int
    is_real: bool
    layout: HostLayout

    def read_boot_number(self) -> int:
        """Return the boot number of its running daemon."""
        return json.loads((self.layout.node_data_directory / "identity.json").read_text())["life"]


class Cluster:
    """The hosts and programs of one run. The first real nodes are on the managers' hosts."""

    def __init__(
        self,
        real: int,
        total: int,
        disk: Path,
        memory: Path,
        group: Cgroup,
        *,
        has_full_gossip: bool,
    ) -> None:
        """Describe the cluster. Managers keep their data in `disk`, nodes in `memory`.

        With `has_full_gossip` the simulated nodes take part in gossip.
        """
        self.has_full_gossip = has_full_gossip
        self.nodes: list[Node] = []
        self.hosts_by_zone: list[list[Host]] = [[] for _ in range(ZONES)]
        self.addresses = [HostPort(f"10.77.1.{n + 1}", API_PORT) for n in range(MANAGERS)]
        self.client: Client | None = None
        self._token = ""
        real_group = group.create_child("real", REAL_WEIGHT)
        self.real = [self._add_real_node(n, memory, real_group) for n in range(real)]
        simulated_group = group.create_child("simulated", SIMULATED_WEIGHT)
        self.simulated = [
            self._add_simulated_nodes(zone, numbers, memory, simulated_group)
            for zone in range(ZONES)
            if (numbers := [n for n in range(real, total) if n % ZONES == zone])
        ]
        managers_group = group.create_child("managers", MANAGERS_WEIGHT)
        self._layouts = [HostLayout(disk / f"manager{n}") for n in range(MANAGERS)]
        self.etcds = [self._define_etcd(n, managers_group) for n in range(MANAGERS)]
        self.schedulers = [self._define_scheduler(n, managers_group) for n in range(MANAGERS)]

    @property
    def hosts(self) -> list[Host]:
        """The hosts that have not been lost."""
        return [host for hosts in self.hosts_by_zone for host in hosts]

    def _add_node(self, name: str, number: int, root: Path, *, is_real: bool) -> HostLayout:
        # Gossip's seeds are the next nodes by id, so those that gossip must be neighbours.
        prefix = b"" if self.has_full_gossip else bytes([0 if is_real else 16])
        node_id = id_text((prefix + secrets.token_bytes(16))[:16])
        self.nodes.append(Node(name, node_id, number % ZONES, is_real, HostLayout(root)))
        return self.nodes[-1].layout

    def _add_real_node(self, number: int, memory: Path, parent: Cgroup) -> Program:
        name = f"real{number}"
        host = Host(name, f"10.77.1.{number + 1}", "", memory / name)
        self.hosts_by_zone[number % ZONES].append(host)
        layout = self._add_node(name, number, host.directory, is_real=True)
        files = layout.node_tls_files
        command = (
            *(
                sys.executable,
                "-m",
                "benchmarks.scheduler.fleet.node_with_fake_runtime",
                str(host.directory),
            ),
            f"--scheduler={','.join(map(str, self.addresses))}",
            *(f"--name={name}", f"--advertise={host.address}", f"--label=zone=z{number % ZONES}"),
            *(f"--tls-cert={files.cert}", f"--tls-key={files.key}", f"--tls-ca={files.ca}"),
            *(f"--data={layout.node_data_directory}", "--log-format=json"),
        )
        return Program(host, "node", command, parent.create_child(name))

    def _add_simulated_nodes(
        self, zone: int, numbers: list[int], memory: Path, parent: Cgroup
    ) -> Program:
        name = f"zone{zone}"
        host = Host(name, f"10.77.2.{zone + 1}", f"10.{80 + zone}.0.0/16", memory / name)
        self.hosts_by_zone[zone].append(host)
        addresses = {
            f"sim{n}": f"10.{80 + zone}.{index // 250}.{index % 250 + 1}"
            for index, n in enumerate(numbers)
        }
        for node in addresses:
            self._add_node(node, zone, host.directory / node, is_real=False)
        peers = [program.host.address for program in self.real]
        peers += [f"10.{80 + other}.0.1" for other in range(ZONES) if other != zone]
        description = {
            "name": f"z{zone}",
            "nodes": addresses,
            "schedulers": list(map(str, self.addresses)),
            "gossip_peers": peers if self.has_full_gossip else [],
        }
        (host.directory / "zone.json").write_text(json.dumps(description))
        command = (
            sys.executable,
            "-m",
            "benchmarks.scheduler.fleet.simulated_nodes",
            str(host.directory),
        )
        return Program(host, "node", command, parent.create_child(name))

    def _define_etcd(self, number: int, parent: Cgroup) -> Program:
        layout, host = self._layouts[number], self.real[number].host
        members = (f"real{n}={peer_url(peer.host)}" for n, peer in enumerate(self.addresses))
        options = build_etcd_options(layout, host.name, host.address, ",".join(members))
        layout.settings_directory.mkdir(parents=True)
        layout.etcd_settings_file.write_text(json.dumps(options | {"initial-cluster-state": "new"}))
        command = next(daemon.command for daemon in list_daemons(layout) if daemon.name == "etcd")
        return Program(host, "etcd", command, parent.create_child(f"etcd{number}"))

    def _define_scheduler(self, number: int, parent: Cgroup) -> Program:
        layout, address = self._layouts[number], self.addresses[number]
        files = layout.etcd_tls_files
        command = (
            *(sys.executable, "-m", "dray.cli", "scheduler", "run"),
            *(f"--etcd={client_url(address.host)}", f"--secrets-key={layout.secrets_key_file}"),
            *(f"--etcd-cert={files.cert}", f"--etcd-key={files.key}", f"--etcd-ca={files.ca}"),
            *(f"--listen=0.0.0.0:{API_PORT}", f"--advertise={address}"),
            *(f"--data={layout.data_directory / 'scheduler'}", "--backup-keep=0"),
            *(f"--certificate-life-s={CERTIFICATE_LIFE_S}", "--log-format=json"),
        )
        group = parent.create_child(f"scheduler{number}")
        return Program(self.real[number].host, "scheduler", command, group)

    async def create(self) -> None:
        """Start the managers as `dray init` does, and create a join token."""
        secrets_key, etcd_ca = secrets.token_bytes(32), CertificateAuthority.new(time.time())
        for host in self.hosts:
            host.switch_on()
        for layout, etcd in zip(self._layouts, self.etcds, strict=True):
            write_etcd_ca(layout, CaBundle(etcd_ca))
            issue_etcd_certificate(layout, CaBundle(etcd_ca), etcd.host.address, time.time())
            layout.secrets_key_file.touch(0o600)
            layout.secrets_key_file.write_bytes(secrets_key)
            etcd.start()
        bootstrapped = await retry(
            lambda: bootstrap_cluster(
                HostPort(self.addresses[0].host, STORE_PORT),
                self._layouts[0].etcd_tls_files.read(),
                secrets_key=secrets_key,
                store_authority=etcd_ca,
                admin="admin",
                ranges=IpRanges(),
                is_encrypted=False,
                now_unix_s=time.time(),
            )
        )
        for scheduler in self.schedulers:
            scheduler.start()
        ca, key = bootstrapped.authority, generate_private_key()
        signed = ca.sign_csr(create_csr(key), Identity(IdentityKind.USER, "admin"), time.time())
        admin = Tls(signed, private_key_to_pem(key), ca.pem, SCHEDULER_TLS_SERVER_NAME)
        limits = ClientLimits(call_s=60.0, attempt_s=30.0)
        self.client = Client(self.addresses, tls=admin, limits=limits)
        token = Token.new(ca.key.public_key())
        token_ca = token.derive_ca(time.time())
        await retry(lambda: self.client.create_token(token_ca.pem, TokenKind.WORKER))
        self._token = token.text

    async def join_nodes(self) -> None:
        """Give every node a certificate, as `dray join` does."""
        turns = asyncio.Semaphore(CONCURRENT_JOINS)
        await asyncio.gather(*(self._join(node, self._token, turns) for node in self.nodes))

    async def _join(self, node: Node, token: str, turns: asyncio.Semaphore) -> None:
        disk, key = DataDirectory(node.layout.node_data_directory), generate_private_key()
        disk.open(lambda: node.node_id, time.time())
        disk.close()
        async with turns:
            joined = await retry(
                lambda: join_with_token(
                    self.addresses[0], token, node_id=node.node_id, node_name=node.name, key=key
                )
            )
        node.layout.node_tls_files.cert.parent.mkdir()
        write_certificate(node.layout.node_tls_files, joined.tls)

    def read_etcd_size_bytes(self) -> int:
        """Return the size of the largest member's database file."""
        files = (layout.etcd_data_directory / "member/snap/db" for layout in self._layouts)
        return max(file.stat().st_size for file in files)

    def start_nodes(self) -> None:
        """Start all node daemons at once."""
        for program in (*self.real, *self.simulated):
            program.start()

    def cut_all_power(self) -> None:
        """Switch all hosts off; their containers are gone."""
        cut_power(self.hosts)
        for host in self.hosts:
            (host.directory / "census.json").unlink()

    def restore_power(self) -> None:
        """Switch all hosts on, and start all programs at once."""
        for host in self.hosts:
            host.switch_on()
        for program in (*self.etcds, *self.schedulers):
            program.start()
        self.start_nodes()

    def lose_last_zone(self) -> None:
        """Switch off the last zone, which has no manager, for good."""
        lost_hosts, zone = self.hosts_by_zone.pop(), len(self.hosts_by_zone)
        lives = {
            node.node_id: node.read_boot_number()
            for node in self.nodes
            if node.zone == zone and (self.has_full_gossip or not node.is_real)
        }
        self.nodes = [node for node in self.nodes if node.zone != zone]
        self.real = [program for program in self.real if program.host not in lost_hosts]
        self.simulated = [program for program in self.simulated if program.host not in lost_hosts]
        loss = {"lost": lives, "survivors": sorted(node.node_id for node in self.nodes)}
        for program in self.simulated:
            write_atomically(program.host.directory / "lost.json", json.dumps(loss))
        cut_power(lost_hosts)


async def retry(call, timeout_s: float = 60.0):
    """Repeat a call until the program that it needs has started."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        try:
            return await call()
        except DrayError:
            if time.monotonic() > deadline_s:
                raise
        await asyncio.sleep(0.5)
