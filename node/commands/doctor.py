"""Implements `dray node doctor`: diagnoses the node's network and certificate, and prints fixes."""

from __future__ import annotations

import asyncio
import itertools
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TextIO

from dray.access.certificate_info import read_validity
from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.cluster.etcd_directories import OWN_FOLDER
from dray.errors import DrayError, FailedPrecondition
from dray.machine.core.capabilities import NODE_USES, REPORTED_USES, find_gaps
from dray.machine.os_release import read_os_ids
from dray.machine.probes import Prober
from dray.machine.restart_settings import (
    find_restart_risks,
    has_daemon_json,
    is_ip_forwarding_persistent,
)
from dray.machine.superseded import read_stale_etcd_marker
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.certificate.core.renewal_timing import format_utc_time, is_expiring_soon
from dray.node.certificate.core.tls_diagnosis import diagnose_tls_failure
from dray.node.certificate.renewal import probe_schedulers
from dray.node.features.identity.clones import CLONE_HINT, describe_clone, read_host_record
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.observed import ObservedNetwork, find_detached_container_veths
from dray.node.network.core.plan import RepairPlan, desired_docker_network, plan_network_repairs
from dray.node.network.core.steps import RepairStep, RepairStepKind
from dray.node.network.core.table.ruleset import BASE_CHAINS, TUNNEL_NAME
from dray.node.network.docker_network import NAT_UNPROTECTED_OPTION, DockerNetworkClient
from dray.node.network.doctor.connectivity import (
    ConnectivityReport,
    connectivity_problems,
    find_encryption_problems,
    probe_connectivity,
)
from dray.node.network.linux import kernel
from dray.node.network.linux.firewall import Firewall
from dray.node.network.peer_paths import read_route_mtus
from dray.node.settings import NodeSettings
from dray.tls import TlsFiles


@dataclass(frozen=True, slots=True)
class HostDiagnosis:
    """The findings about a host's network and certificate.

    Attributes:
        config: The desired network configuration.
        observed: The observed network state.
        repair_plan: The plan that would repair it.
        nftables_chains: Chains of dray's nftables table.
        admitted_tunnel_peers: Nodes whose packets the table admits to the tunnel.
        unresponsive_peers: Peers that do not respond through the tunnel, if only that was tested.
        engine_problem: Why the Docker Engine could not be queried; empty if it responded.
        connectivity: Connectivity test results; the tests run only if nothing else is wrong.
        restart_problems: Problems that a restart or reboot would cause, with their fixes.
        access_problems: Problems that keep the node from reaching the schedulers, with their fixes.
        encryption_problems: What is wrong with WireGuard, with the fixes.
    """

    config: NetworkConfig
    observed: ObservedNetwork
    repair_plan: RepairPlan
    nftables_chains: frozenset[str] = frozenset()
    admitted_tunnel_peers: frozenset[str] = frozenset()
    unresponsive_peers: tuple[NetworkPeer, ...] = ()
    engine_problem: str = ""
    connectivity: ConnectivityReport | None = None
    restart_problems: tuple[tuple[str, str], ...] = ()
    access_problems: tuple[tuple[str, str], ...] = ()
    encryption_problems: tuple[tuple[str, str], ...] = ()


async def diagnose(settings: NodeSettings, out: TextIO) -> int:
    """Print problems and how to repair them, without changing anything; return 1 if there are any.

    Raises:
        FailedPrecondition: The node has no network yet.
        DrayError: The host cannot be inspected.
    """
    config = await asyncio.to_thread(DataDirectory(settings.data_dir).read_network)
    access = await asyncio.to_thread(
        find_certificate_problems, settings.tls_files, settings.scheduler, SystemClock().unix_s()
    )
    access = (*await asyncio.to_thread(_membership_problems, settings), *access)
    if config is None:
        for problem, repair in access:
            print(f"problem  {problem}\nrepair   {repair}", file=out)
        raise FailedPrecondition(
            f"the node in {settings.data_dir} has no network yet",
            hint="name its data directory with --data, or run `dray node run` first; on a computer "
            "that is no node, use `dray doctor`",
        )
    for note in await asyncio.to_thread(_list_notes, settings):
        print(f"note     {note}", file=out)
    engine = DockerNetworkClient(settings.engine_socket)
    try:
        return print_problems(
            replace(await check_host(config, engine), access_problems=access), out
        )
    finally:
        await engine.close()


def _list_notes(settings: NodeSettings) -> list[str]:
    """Return the optional features that this host cannot serve. Blocks."""
    config = DataDirectory(settings.data_dir).read_config()
    uses = REPORTED_USES if config and config.record.is_manager else NODE_USES
    missing = Prober().list_missing(*uses, has_pool_directory=settings.pool is not None)
    return [
        *(gap.describe("this host") for gap in find_gaps(missing, read_os_ids(), uses)),
        "to test the ports from outside, run `dray doctor` on your own computer",
    ]


def _membership_problems(settings: NodeSettings) -> list[tuple[str, str]]:
    """Return (problem, fix) if this host is a clone or a superseded manager. Blocks."""
    results = []
    if (host := read_host_record(settings.data_dir)) is not None and host.original:
        results.append((describe_clone(settings.name, host.original), CLONE_HINT))
    if (marker := read_stale_etcd_marker(Path(OWN_FOLDER))) is not None:
        results.append((marker.error_message, marker.hint))
    return results


async def check_host(config: NetworkConfig, engine: DockerNetworkClient) -> HostDiagnosis:
    """Examine the host without changing anything.

    Raises:
        DrayError: A tool is missing, or the process lacks permission.
    """
    firewall = Firewall()
    chains = await asyncio.to_thread(firewall.chain_names)
    observed = replace(
        await asyncio.to_thread(kernel.read_network_state), is_nft_table_intact=bool(chains)
    )
    problem = ""
    try:
        network = await engine.inspect_network()
        veth_indexes = await engine.list_veth_indexes() if network is not None else ()
        unattached = find_detached_container_veths(observed.links, veth_indexes)
        opens = await engine.supports_nat_unprotected()
        docker_chains = await asyncio.to_thread(kernel.read_docker_nft_chains) if opens else {}
        observed = replace(
            observed,
            docker_network=network,
            detached_veths=unattached,
            supports_nat_unprotected=opens,
            docker_chains=docker_chains,
        )
    except DrayError as error:
        observed, problem = replace(observed, is_engine_reachable=False), str(error)
    diagnosis = HostDiagnosis(
        config,
        observed,
        plan_network_repairs(config, observed, read_route_mtus(observed)),
        chains,
        await asyncio.to_thread(firewall.list_tunnel_peers),
        engine_problem=problem,
        encryption_problems=await asyncio.to_thread(find_encryption_problems, config),
    )
    if any(list_problems(diagnosis)):
        return diagnosis
    known = await asyncio.to_thread(firewall.list_known_container_ips)
    later = find_restart_risks(
        await engine.get_engine_info(),
        keeps_forwarding=await asyncio.to_thread(is_ip_forwarding_persistent),
        has_settings=await asyncio.to_thread(has_daemon_json),
    )
    return replace(
        diagnosis,
        connectivity=await probe_connectivity(config, observed.links[TUNNEL_NAME].mtu, known),
        restart_problems=tuple(later),
    )


def print_problems(diagnosis: HostDiagnosis, out: TextIO) -> int:
    """Print an examination's problems, each with its repair; return 1 if there are any."""
    count = 0
    for path in diagnosis.connectivity.paths if diagnosis.connectivity else ():
        print(f"path     {path}", file=out)
    for problem, repair in list_problems(diagnosis):
        count += 1
        print(f"problem  {problem}", file=out)
        if repair:
            print(f"repair   {repair}", file=out)
    if not count:
        print("no problems found", file=out)
        return 0
    print(f"{count} problem{'s' if count > 1 else ''}", file=out)
    if diagnosis.repair_plan.steps:
        print("a running daemon (`dray node run`) runs these commands by itself", file=out)
    return 1


def list_problems(diagnosis: HostDiagnosis) -> Iterator[tuple[str, str]]:
    """Yield each problem with its repair; an empty repair: the problem's text says what to do."""
    yield from diagnosis.access_problems
    yield from diagnosis.encryption_problems
    if diagnosis.engine_problem:
        yield diagnosis.engine_problem, "start the Docker Engine: systemctl start docker"
    for text in (
        *diagnosis.repair_plan.blocking_problems,
        *diagnosis.repair_plan.transient_problems,
    ):
        yield text, ""
    for problem, steps in itertools.groupby(diagnosis.repair_plan.steps, lambda step: step.problem):
        commands = (
            format_repair_command(step, diagnosis.config, diagnosis.observed) for step in steps
        )
        yield problem, "; ".join(commands)
    if diagnosis.observed.is_nft_table_intact:
        yield from _table_problems(diagnosis)
    connectivity = diagnosis.connectivity or ConnectivityReport()
    connectivity = replace(
        connectivity,
        unreachable_peers=(*diagnosis.unresponsive_peers, *connectivity.unreachable_peers),
    )
    yield from connectivity_problems(diagnosis.config, connectivity)
    yield from diagnosis.restart_problems


def _table_problems(diagnosis: HostDiagnosis) -> Iterator[tuple[str, str]]:
    remedy = "restart the daemon, which writes the table again: systemctl restart dray-node"
    missing = BASE_CHAINS - diagnosis.nftables_chains
    if missing:
        yield f"the nftables table dray lacks its chains {_join_sorted(missing)}", remedy
    peers = {
        peer.address for peer in diagnosis.config.peers if peer.node_id != diagnosis.config.node_id
    }
    if unknown_peers := diagnosis.admitted_tunnel_peers - peers:
        yield f"{_join_sorted(unknown_peers)} may send into the tunnel, but is not a node", remedy
    if blocked_peers := peers - diagnosis.admitted_tunnel_peers:
        yield f"packets from {_join_sorted(blocked_peers)} are not accepted from the tunnel", remedy


def _join_sorted(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))


def format_repair_command(
    step: RepairStep, config: NetworkConfig, observed: ObservedNetwork
) -> str:
    """Return the shell command that executes a step."""
    if step.kind is RepairStepKind.CREATE_DOCKER_NETWORK:
        wanted = desired_docker_network(config, int(step.command))
        return (
            f"docker network create --subnet {wanted.subnet} --gateway {wanted.gateway} "
            f"-o com.docker.network.bridge.name={wanted.bridge} "
            "-o com.docker.network.bridge.enable_ip_masquerade=false "
            f"-o com.docker.network.driver.mtu={wanted.mtu} "
            + (f"-o {NAT_UNPROTECTED_OPTION} " if observed.supports_nat_unprotected else "")
            + "dray"
        )
    is_nft = step.kind is RepairStepKind.DOCKER_NFT_RULE  # contains quotes
    prefix = {
        RepairStepKind.LOAD_KERNEL_MODULE: "modprobe ",
        RepairStepKind.REMOVE_DOCKER_NETWORK: "docker network rm ",
        RepairStepKind.IP_COMMAND: "ip ",
        RepairStepKind.BRIDGE_COMMAND: "bridge ",
        RepairStepKind.SYSCTL: "sysctl -w ",
        RepairStepKind.FORWARD_RULE: "iptables ",
        RepairStepKind.ACCEPT_RULE: "iptables ",
        RepairStepKind.DOCKER_NFT_RULE: "nft ",
        RepairStepKind.REBUILD_NFT_TABLE: (
            "restart the daemon, which writes the table: systemctl restart dray-node"
        ),
    }[step.kind]
    return f"{prefix}{shlex.quote(step.command) if is_nft else step.command}"


def find_certificate_problems(
    files: TlsFiles | None, schedulers: tuple[HostPort, ...], now_unix_s: float
) -> tuple[tuple[str, str], ...]:
    """Return (problem, fix) pairs for the node's certificate and clock. Blocks.

    Args:
        files: The certificate; None: the node has none.
        schedulers: The schedulers that the node connects to.
    """
    if files is None:
        return ()
    try:
        tls = files.read()
    except FailedPrecondition as error:
        return ((error.message, "restore the file, or join again: `dray join ADDRESS --token …`"),)
    validity, is_issued = read_validity(tls.cert), bool(tls.server_name)
    handshake = probe_schedulers(schedulers, files)
    diagnosis = diagnose_tls_failure(validity, handshake, now_unix_s, is_issued=is_issued)
    if diagnosis is not None:
        return ((diagnosis.problem, diagnosis.remedy),)
    if is_expiring_soon(validity, now_unix_s):
        reason = "the log says why it was not renewed: journalctl -u dray-node"
        repair = (
            reason if is_issued else "replace it before then; the daemon reloads it automatically"
        )
        return (
            (
                f"this node's certificate expires on {format_utc_time(validity.expires_unix_s)}",
                repair,
            ),
        )
    return ()
