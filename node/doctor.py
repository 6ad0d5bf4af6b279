"""Implements `dray node doctor`: diagnoses the node's network and certificate, and prints fixes."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TextIO

from dray.clock import SystemClock
from dray.cluster.etcd_directories import OWN_FOLDER
from dray.errors import DrayError, FailedPrecondition
from dray.machine.restart_settings import (
    has_engine_settings,
    is_forwarding_persistent,
    restart_problems,
)
from dray.machine.superseded import read_superseded
from dray.node.agent.disk.data_directory import Disk
from dray.node.certificate.doctor import certificate_problems
from dray.node.clones import COPY_HINT, copy_problem, read_host
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.observed import ObservedNetwork, unattached_interfaces
from dray.node.network.core.plan import Plan, Step, StepKind, docker_network, plan
from dray.node.network.core.table.ruleset import BASE_CHAINS, TUNNEL
from dray.node.network.docker_network import OPEN_OPTION, EngineNetworks
from dray.node.network.doctor.connectivity import (
    Connectivity,
    connectivity_problems,
    probe_connectivity,
)
from dray.node.network.linux import kernel
from dray.node.network.linux.firewall import Firewall
from dray.node.network.peer_paths import reduced_mtus
from dray.node.settings import NodeSettings

__all__ = ["Examination", "check_host", "diagnose", "report", "shell_command"]


@dataclass(frozen=True, slots=True)
class Examination:
    """The findings about a host's network and certificate.

    Attributes:
        config: The desired network configuration.
        observed: The observed network state.
        found: The plan that would repair it.
        chains: Chains of dray's nftables table.
        guarded: Nodes whose packets the table admits to the tunnel.
        silent: Peers that do not respond through the tunnel, if only that was tested.
        engine_problem: Why the Docker Engine could not be queried; empty if it responded.
        trials: Connectivity test results; the tests run only if nothing else is wrong.
        later: Problems that a restart or reboot would cause, with their fixes.
        access: Problems that keep the node from reaching the schedulers, with their fixes.
    """

    config: NetworkConfig
    observed: ObservedNetwork
    found: Plan
    chains: frozenset[str] = frozenset()
    guarded: frozenset[str] = frozenset()
    silent: tuple[NetworkPeer, ...] = ()
    engine_problem: str = ""
    trials: Connectivity | None = None
    later: tuple[tuple[str, str], ...] = ()
    access: tuple[tuple[str, str], ...] = ()


async def diagnose(settings: NodeSettings, out: TextIO) -> int:
    """Print problems and how to repair them, without changing anything; return 1 if there are any.

    Raises:
        FailedPrecondition: The node has no network yet.
        DrayError: The host cannot be inspected.
    """
    config = await asyncio.to_thread(Disk(settings.data_dir).read_network)
    access = await asyncio.to_thread(
        certificate_problems, settings.tls_files, settings.scheduler, SystemClock().unix_s()
    )
    access = (*await asyncio.to_thread(_membership_problems, settings), *access)
    if config is None:
        for problem, repair in access:
            print(f"problem  {problem}\nrepair   {repair}", file=out)
        raise FailedPrecondition(
            f"the node in {settings.data_dir} has no network yet",
            hint="name its data directory with --data, or run `dray node run` first",
        )
    engine = EngineNetworks(Path(settings.docker_host.removeprefix("unix://")))
    try:
        return report(replace(await check_host(config, engine), access=access), out)
    finally:
        await engine.close()


def _membership_problems(settings: NodeSettings) -> list[tuple[str, str]]:
    """Return (problem, fix) if this host is a clone or a superseded manager. Blocks."""
    results = []
    if (host := read_host(settings.data_dir)) is not None and host.original:
        results.append((copy_problem(settings.name, host.original), COPY_HINT))
    if (marker := read_superseded(Path(OWN_FOLDER))) is not None:
        results.append((marker.problem, marker.hint))
    return results


async def check_host(config: NetworkConfig, engine: EngineNetworks) -> Examination:
    """Examine the host without changing anything.

    Raises:
        DrayError: A tool is missing, or the process lacks permission.
    """
    firewall = Firewall()
    chains = await asyncio.to_thread(firewall.chain_names)
    observed = replace(await asyncio.to_thread(kernel.observe), is_table_whole=bool(chains))
    problem = ""
    try:
        network = await engine.find()
        veth_indexes = await engine.list_veth_indexes() if network is not None else ()
        unattached = unattached_interfaces(observed.links, veth_indexes)
        opens = await engine.opens_networks()
        docker_chains = await asyncio.to_thread(kernel.docker_chains) if opens else {}
        observed = replace(
            observed,
            docker_network=network,
            strays=unattached,
            opens_networks=opens,
            docker_chains=docker_chains,
        )
    except DrayError as error:
        observed, problem = replace(observed, is_engine_there=False), str(error)
    diagnosis = Examination(
        config,
        observed,
        plan(config, observed, reduced_mtus(observed)),
        chains,
        await asyncio.to_thread(firewall.list_tunnel_peers),
        engine_problem=problem,
    )
    if any(problems(diagnosis)):
        return diagnosis
    known = await asyncio.to_thread(firewall.known_containers)
    later = restart_problems(
        await engine.info(),
        keeps_forwarding=await asyncio.to_thread(is_forwarding_persistent),
        has_settings=await asyncio.to_thread(has_engine_settings),
    )
    return replace(
        diagnosis,
        trials=await probe_connectivity(config, observed.links[TUNNEL].mtu, known),
        later=tuple(later),
    )


def report(diagnosis: Examination, out: TextIO) -> int:
    """Print an examination's problems, each with its repair; return 1 if there are any."""
    count = 0
    for problem, repair in problems(diagnosis):
        count += 1
        print(f"problem  {problem}", file=out)
        if repair:
            print(f"repair   {repair}", file=out)
    if not count:
        print("no problems found", file=out)
        return 0
    print(f"{count} problem{'s' if count > 1 else ''}", file=out)
    if diagnosis.found.steps:
        print("a running daemon (`dray node run`) runs these commands by itself", file=out)
    return 1


def problems(diagnosis: Examination) -> Iterator[tuple[str, str]]:
    """Yield each problem with its repair; an empty repair: the problem's text says what to do."""
    yield from diagnosis.access
    if diagnosis.engine_problem:
        yield diagnosis.engine_problem, "start the Docker Engine: systemctl start docker"
    for text in (*diagnosis.found.blocked, *diagnosis.found.waiting):
        yield text, ""
    for step in diagnosis.found.steps:
        yield step.problem, shell_command(step, diagnosis.config, diagnosis.observed)
    if diagnosis.observed.is_table_whole:
        yield from _table_problems(diagnosis)
    connectivity = diagnosis.trials or Connectivity()
    connectivity = replace(connectivity, unreachable=(*diagnosis.silent, *connectivity.unreachable))
    yield from connectivity_problems(diagnosis.config, connectivity)
    yield from diagnosis.later


def _table_problems(diagnosis: Examination) -> Iterator[tuple[str, str]]:
    remedy = "restart the daemon, which writes the table again: systemctl restart dray-node"
    missing = BASE_CHAINS - diagnosis.chains
    if missing:
        yield f"the nftables table dray lacks its chains {_join_sorted(missing)}", remedy
    peers = {
        peer.address for peer in diagnosis.config.peers if peer.node_id != diagnosis.config.node_id
    }
    if unknown_peers := diagnosis.guarded - peers:
        yield f"{_join_sorted(unknown_peers)} may send into the tunnel, but is not a node", remedy
    if blocked_peers := peers - diagnosis.guarded:
        yield f"packets from {_join_sorted(blocked_peers)} are not accepted from the tunnel", remedy


def _join_sorted(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))


def shell_command(step: Step, config: NetworkConfig, observed: ObservedNetwork) -> str:
    """Return the shell command that executes a step."""
    if step.kind is StepKind.DOCKER_NETWORK:
        wanted = docker_network(config, int(step.command))
        return (
            f"docker network create --subnet {wanted.subnet} --gateway {wanted.gateway} "
            f"-o com.docker.network.bridge.name={wanted.bridge} "
            "-o com.docker.network.bridge.enable_ip_masquerade=false "
            f"-o com.docker.network.driver.mtu={wanted.mtu} "
            + (f"-o {OPEN_OPTION} " if observed.opens_networks else "")
            + "dray"
        )
    is_nft = step.kind is StepKind.DOCKER_RULE  # contains quotes
    prefix = {
        StepKind.MODULE: "modprobe ",
        StepKind.REMOVE_DOCKER_NETWORK: "docker network rm ",
        StepKind.IP: "ip ",
        StepKind.BRIDGE: "bridge ",
        StepKind.SYSCTL: "sysctl -w ",
        StepKind.FORWARD_RULE: f"iptables -I {observed.forward_chain} ",
        StepKind.ACCEPT_RULE: "iptables ",
        StepKind.DOCKER_RULE: "nft ",
        StepKind.TABLE: "restart the daemon, which writes the table: systemctl restart dray-node",
    }[step.kind]
    return f"{prefix}{shlex.quote(step.command) if is_nft else step.command}"
