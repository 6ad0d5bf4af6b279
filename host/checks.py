"""Inspects the host for the preflight checks of `dray init` and `dray join`; changes nothing."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import importlib.metadata
import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

from dray.bundle.running import list_bundled_etcd
from dray.cluster.ports import API_PORT, GOSSIP_PORT, PEER_PORT, STORE_PORT, TUNNEL_PORT
from dray.errors import DeadlineExceeded, DrayError, Unavailable
from dray.host.addresses import read_interface_address
from dray.host.core import proc
from dray.host.core.network_requirements import (
    ENCRYPTION_PORTS,
    check_cidr_overlaps,
    choose_cluster_cidrs,
)
from dray.host.core.preflight import (
    EncryptionNeed,
    EngineFacts,
    EngineState,
    HostFacts,
    InitSystem,
    KernelFacts,
    PreflightFinding,
    SetupPlan,
)
from dray.host.core.requirements import check_requirements
from dray.host.layout import HostLayout
from dray.host.live_restore import fetch_docker_info
from dray.machine.admin_firewall import list_active_firewalls, read_open_ports
from dray.machine.core.capabilities import Probe, Use, list_capabilities, list_programs
from dray.machine.core.firewall_rules import find_blocked_ports
from dray.machine.core.ranges import HostRoute
from dray.machine.local_addresses import parse_local_addresses
from dray.machine.os_release import read_os_ids
from dray.machine.probes import Prober
from dray.machine.restart_settings import find_restart_risks, is_ip_forwarding_persistent
from dray.machine.tools import TOOL_SEARCH_PATH, run_tool
from dray.node.network.core.table import ruleset
from dray.node.network.core.wireguard import INTERFACE_NAMES

ENGINE_TIMEOUT_S: Final = 5.0
_NODE_PORTS: Final = (f"{GOSSIP_PORT}/tcp", f"{GOSSIP_PORT}/udp", f"{TUNNEL_PORT}/udp")
_MANAGER_PORTS: Final = (f"{API_PORT}/tcp", f"{STORE_PORT}/tcp", f"{PEER_PORT}/tcp")
_DRAY_INTERFACES: Final = frozenset({ruleset.BRIDGE_NAME, ruleset.TUNNEL_NAME})
_TIMEX_BUFFER_LONGS: Final = 64  # more than the kernel's struct timex has
_TIMEX_MAXERROR_INDEX: Final = 3  # the field maxerror, in microseconds
_SYNCED_CLOCK_ERROR_MAX_US: Final = 16_000_000  # the same threshold as systemd's


async def run_preflight_checks(
    layout: HostLayout,
    *,
    advertise: str,
    is_manager: bool,
    ranges: Sequence[str],
    docker_host: str = "unix:///var/run/docker.sock",
    is_resumed: bool = False,
    is_new_cluster: bool = True,
    encryption: EncryptionNeed = EncryptionNeed.NONE,
) -> tuple[PreflightFinding, ...]:
    """Return all problems and warnings for this host.

    Args:
        advertise: The address at which other nodes reach it; see `detect_advertise_address`.
        is_manager: Whether the host will run etcd and a scheduler.
        ranges: The cluster's container and service ranges; empty if not known yet.
        is_resumed: An earlier attempt is being resumed, so its files and daemons may exist.
        is_new_cluster: Whether the cluster is created here, so that its ranges can still change.
        encryption: Whether the host must be able to encrypt.
    """
    wireguard_ports = () if encryption is EncryptionNeed.NONE else ENCRYPTION_PORTS
    needs_etcd = is_manager and not await asyncio.to_thread(list_bundled_etcd)
    plan = SetupPlan(
        advertise,
        required_programs=list_programs(Use.NETWORK, *((Use.MANAGER,) if needs_etcd else ())),
        required_ports=(*(_MANAGER_PORTS if is_manager else ()), *_NODE_PORTS, *wireguard_ports),
        cluster_cidrs=tuple(ranges),
        is_new_cluster=is_new_cluster,
        is_resuming_setup=is_resumed,
        dray_interface_names=_DRAY_INTERFACES,
        data_directory=str(layout.data_directory),
        encryption=encryption,
    )
    is_root = os.geteuid() == 0
    engine = await _inspect_engine(docker_host) if is_root else None
    facts = await asyncio.to_thread(_inspect_host, layout, plan, engine, is_root=is_root)
    if encryption is EncryptionNeed.UNKNOWN:  # a join, which compares the clock with the cluster's
        facts = replace(facts, is_clock_synchronized=None)
    return check_requirements(facts, plan)


def detect_advertise_address(root: Path = Path("/")) -> str:
    """Return the IPv4 address of the host's outward interface; empty if that is ambiguous."""
    device = proc.default_interface(read_routes(root))
    return read_interface_address(device) if device else ""


def choose_ranges(
    root: Path, address: str, requested: Sequence[str | None], defaults: Sequence[str]
) -> tuple[str, ...]:
    """Return the ranges for a new cluster on this host; see `choose_cluster_cidrs`."""
    plan = SetupPlan(address, cluster_cidrs=tuple(defaults), dray_interface_names=_DRAY_INTERFACES)
    return choose_cluster_cidrs(requested, _inspect_network(root), plan)


def check_ranges(root: Path, address: str, ranges: Sequence[str]) -> tuple[PreflightFinding, ...]:
    """Return the conflicts between an existing cluster's ranges and this host's networks."""
    plan = SetupPlan(
        address,
        cluster_cidrs=tuple(ranges),
        is_new_cluster=False,
        dray_interface_names=_DRAY_INTERFACES,
    )
    return tuple(check_cidr_overlaps(_inspect_network(root), plan))


def _inspect_network(root: Path) -> HostFacts:
    """Return only the facts that determine which address ranges are free."""
    return HostFacts(
        addresses=parse_local_addresses(_read_text_or_empty(root / "proc/net/fib_trie")),
        ipv6_addresses=proc.parse_ipv6_addresses(_read_text_or_empty(root / "proc/net/if_inet6")),
        routes=read_routes(root),
        product_name=_read_text_or_empty(root / "sys/class/dmi/id/product_name").strip(),
    )


def _inspect_host(
    layout: HostLayout, plan: SetupPlan, engine: EngineFacts | None, *, is_root: bool
) -> HostFacts:
    root = layout.root
    prober = Prober(root, run_tool, TOOL_SEARCH_PATH)
    others = list_programs(Use.ENGINE, Use.ENCRYPTION, Use.USERSPACE_ENCRYPTION)
    programs = frozenset(
        name for name in (*plan.required_programs, *others) if not prober.lacks(name)
    )
    if not (root / "lib/modules").is_dir():
        programs |= {"modprobe"}  # this kernel has everything built in
    holders, own_ports = _find_port_owners(root, plan)
    return replace(
        _inspect_network(root),
        is_root=is_root,
        os_ids=read_os_ids(root),
        services=_detect_init_system(root),
        programs=programs,
        etcd_version=_etcd_version() if "etcd" in programs & {*plan.required_programs} else "",
        missing_requirements=tuple(_find_missing_python_packages("etcd" in plan.required_programs)),
        python=sys.executable,
        engine=engine,
        missing_capabilities=prober.list_missing(Use.REPLICATION),
        kernel=_probe_kernel(root, prober) if is_root else KernelFacts(),
        holders=holders,
        own_ports=own_ports,
        is_selinux_enforcing=_read_text_or_empty(root / "sys/fs/selinux/enforce").strip() == "1",
        free_bytes=_free_disk_bytes(layout.data_directory),
        is_clock_synchronized=_is_clock_synchronized(),
        has_time_service=any((root / "usr/lib/systemd/ntp-units.d").glob("*.list")),
        closed=_find_blocked_ports_by_firewall(plan.required_ports),
        cluster_files=tuple(
            str(file)
            for file in (layout.node_settings_file, layout.scheduler_settings_file)
            if file.exists()
        ),
    )


def _read_text_or_empty(file: Path) -> str:
    """Return a file's text; empty if it is missing or unreadable."""
    try:
        return file.read_text(errors="replace")
    except OSError:  # the file is optional
        return ""


def read_routes(root: Path) -> tuple[HostRoute, ...]:
    """Return the host's IPv4 routes, those of the lowest metric first."""
    return proc.parse_routes(_read_text_or_empty(root / "proc/net/route"))


def _detect_init_system(root: Path) -> InitSystem:
    if (root / "run/systemd/system").is_dir():
        return InitSystem.SYSTEMD
    return InitSystem.OPENRC if (root / "run/openrc").is_dir() else InitSystem.OTHER


def _etcd_version() -> str:
    with contextlib.suppress(DrayError):  # the version is then unknown
        if matched := re.search(r"etcd Version: (\S+)", run_tool("etcd", "--version")):
            return matched[1]
    return ""


def _find_missing_python_packages(is_manager: bool) -> Iterator[str]:
    """Yield the requirements of the daemons that this Python does not have."""
    extras = ("node", "scheduler") if is_manager else ("node",)
    try:
        required = importlib.metadata.requires("dray") or []
    except importlib.metadata.PackageNotFoundError:  # a checkout that was not installed
        return
    # A marker may also name Python versions: a backport is not needed by the newest.
    for name, specifier in dict.fromkeys(
        (requirement.name, requirement.specifier)
        for requirement in map(Requirement, required)
        if requirement.marker
        and any(requirement.marker.evaluate({"extra": extra}) for extra in extras)
    ):
        try:
            importlib.metadata.distribution(name)
        except importlib.metadata.PackageNotFoundError:
            yield f"{name}{specifier}"


async def _inspect_engine(docker_host: str) -> EngineFacts:
    """Query the Docker Engine's state and `/info`."""
    path = Path(docker_host.removeprefix("unix://"))
    try:
        async with asyncio.timeout(ENGINE_TIMEOUT_S):
            info = await fetch_docker_info(docker_host, ENGINE_TIMEOUT_S)
    except TimeoutError, DeadlineExceeded:  # the result says so
        problem = f"the Docker Engine did not respond within {ENGINE_TIMEOUT_S:g} s"
        return EngineFacts(EngineState.TIMED_OUT, problem)
    except Unavailable as error:
        return EngineFacts(EngineState.UNREACHABLE, error.message)
    except DrayError as error:
        return EngineFacts(EngineState.INCOMPATIBLE, str(error))
    except LookupError, TypeError, ValueError:
        return EngineFacts(EngineState.INCOMPATIBLE, f"the server on {path} is not a Docker Engine")
    keeps_forwarding = await asyncio.to_thread(is_ip_forwarding_persistent)
    # `live_restore` switches that on, and says so if it cannot.
    restart_risks = find_restart_risks(
        {**info, "LiveRestoreEnabled": True}, keeps_forwarding=keeps_forwarding
    )
    return EngineFacts(EngineState.RESPONDING, docker_info=info, restart_risks=tuple(restart_risks))


def _probe_kernel(root: Path, prober: Prober) -> KernelFacts:
    """Test the kernel features that the node needs, each in a temporary network namespace."""
    release = os.uname().release
    modules = root / "lib/modules"
    is_replaced = modules.is_dir() and not (modules / release).exists()
    if refusal := prober.find_failure(Probe(("true",), is_isolated=True)):
        return KernelFacts(release, probe_error=refusal)
    missing, rules = [], _build_probe_nft_rules()
    for row in list_capabilities(Use.NETWORK):
        if row.probe is not None:
            failure = prober.find_failure(row.probe, rules if "nft" in row.probe.argv else "")
            if failure is not None:
                missing.append(f"{row.name} ({failure})" if failure else row.name)
    return KernelFacts(
        release,
        tuple(missing),
        has_missing_module_directory=is_replaced,
        lacks_wireguard=prober.lacks("WireGuard"),
        lacks_tun=prober.lacks("/dev/net/tun"),
    )


def _build_probe_nft_rules() -> str:
    """Return nftables rules with every expression that the node uses."""
    lines = ruleset.base_table_commands(
        ruleset.AddressLayout("10.192.0.0/23", "10.192.0.0/11", "10.224.0.0/16")
    )
    for position in range(2):
        lines += ruleset.backend_map_commands("vip", position)
    for is_sticky in (False, True):
        lines += ruleset.picker_chain_commands("vip", 2, is_sticky=is_sticky)
    return "\n".join(lines) + "\n"


def _find_port_owners(root: Path, plan: SetupPlan) -> tuple[dict[str, str], frozenset[str]]:
    """Return the owner of each needed port that is in use, and the ports that dray holds."""
    # The kernel owns the ports of tunnels, and the node adopts existing tunnels.
    interfaces = root / "sys/class/net"
    adopted = {
        port
        for name, port in zip(INTERFACE_NAMES, ENCRYPTION_PORTS, strict=True)
        if (interfaces / name).exists()
    }
    if any((interfaces / name).exists() for name in plan.dray_interface_names):
        adopted.add(f"{TUNNEL_PORT}/udp")
    ports_by_inode = {
        bound.inode: bound.port
        for protocol in ("tcp", "udp")
        for version in ("", "6")
        for bound in proc.parse_bound_ports(
            _read_text_or_empty(root / f"proc/net/{protocol}{version}"), protocol
        )
        if bound.port in plan.required_ports and bound.port not in adopted
    }
    holders, own_ports = dict.fromkeys(ports_by_inode.values(), ""), set()
    if ports_by_inode:
        for process, inode in _find_socket_owners(root, ports_by_inode):
            argv = _read_text_or_empty(process / "cmdline").split("\0")[:-1]
            name = proc.process_display_name(argv) or _read_text_or_empty(process / "comm").strip()
            holders[ports_by_inode[inode]] = f"{name} (process {process.name})"
            if name.startswith("dray"):
                own_ports.add(ports_by_inode[inode])
    return holders, frozenset(own_ports)


def _find_socket_owners(root: Path, inodes: Mapping[int, str]) -> Iterator[tuple[Path, int]]:
    """Yield each process that holds one of these sockets, with the socket's inode."""
    links = {f"socket:[{inode}]": inode for inode in inodes}
    for process in (root / "proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it exited, or access is denied
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(OSError):  # the descriptor was closed meanwhile
                    if (inode := links.get(os.readlink(descriptor))) is not None:
                        yield process, inode


def _free_disk_bytes(directory: Path) -> int | None:
    """Return the free space on the file system that holds, or will hold, a directory."""
    for candidate in (directory, *directory.parents):
        with contextlib.suppress(OSError):  # not created yet; try its parent
            return shutil.disk_usage(candidate).free
    return None


def _is_clock_synchronized() -> bool | None:
    """Return whether the kernel considers its clock synchronized; None if unknown."""
    state = (ctypes.c_long * _TIMEX_BUFFER_LONGS)()  # all zeros: read only
    try:
        result = ctypes.CDLL(None).adjtimex(state)
    except OSError, AttributeError:  # this C library has no adjtimex
        return None
    return None if result < 0 else state[_TIMEX_MAXERROR_INDEX] < _SYNCED_CLOCK_ERROR_MAX_US


def _find_blocked_ports_by_firewall(ports: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """Return, for each active firewall tool, the ports that it does not open."""
    closed = {}
    for tool in list_active_firewalls():
        with contextlib.suppress(DrayError):  # unreadable rules show no blocked port
            closed[tool] = find_blocked_ports(ports, tool, read_open_ports(tool))
    return closed
