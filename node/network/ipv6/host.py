"""Makes the host an IPv6 router for its containers, and undoes that. The functions block.

The host is no router until the node has a task with IPv6. What that changes outside dray's own
interfaces is recorded first, in the run directory: a reboot resets both.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from dray.cluster.ipv6 import map_to_ipv6
from dray.errors import DrayError, FailedPrecondition
from dray.machine.tools import CommandFailed, run_tool
from dray.node.network.core.forward_rules import DRAY_FORWARD_RULES, USER_CHAIN, plan_forward_rules
from dray.node.network.core.ipv6_plan import (
    IPV6_MTU_MIN,
    ROUTER_ADDRESS,
    TunnelEntries,
    list_bridge_commands,
    list_container_commands,
    list_router_advertisement_users,
    plan_tunnel_entries,
)
from dray.node.network.core.ipv6_port_rules import plan_port_jumps
from dray.node.network.core.observed import (
    find_links_with_address,
    parse_iptables_rules,
    parse_links,
    parse_neighbours,
    parse_routes,
)
from dray.node.network.core.plan import UNREACHABLE_ROUTE_METRIC
from dray.node.network.core.table.ipv6 import TABLE6
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME
from dray.node.network.linux.kernel import change_filter_rules
from dray.node.network.linux.removal import remove_empty_chain
from dray.utils.atomic_files import write_file

_SETTINGS: Final = Path("/proc/sys/net/ipv6/conf")
_RECORD_NAME: Final = "ipv6-host.json"
_IP6TABLES: Final = ("ip6tables", "-w", "5")


@dataclass(frozen=True, slots=True)
class HostChanges:
    """What dray has changed on the host.

    Attributes:
        range6: The range that it routes.
        owns_forwarding: It has switched forwarding on.
        accept_ra_raised: Interfaces whose `accept_ra` it has changed from 1 to 2.
        uplinks: The host's interfaces at that time, except bridges and their ports.
    """

    range6: str
    owns_forwarding: bool = False
    accept_ra_raised: tuple[str, ...] = ()
    uplinks: tuple[str, ...] = ()


def is_ipv6_enabled() -> bool:
    """Return whether the kernel has IPv6, and the administrator has not disabled it."""
    return _read_setting("all", "disable_ipv6") == "0"


def read_changes(run_dir: Path) -> HostChanges | None:
    """Return the recorded changes; None: there are none."""
    try:
        fields = json.loads((run_dir / _RECORD_NAME).read_bytes())
        lists = (tuple(fields[name]) for name in ("accept_ra_raised", "uplinks"))
        return HostChanges(fields["range6"], fields["owns_forwarding"], *lists)
    except OSError, ValueError, KeyError:  # a missing or damaged file counts as none
        return None


def record_changes(run_dir: Path, range6: str) -> HostChanges:
    """Record and return what `configure_router` changes."""
    before = read_changes(run_dir)
    changes = replace(before, range6=range6) if before else HostChanges(range6)
    if _read_setting("all", "forwarding") == "0":
        users = list_router_advertisement_users(
            (name, _read_setting(name, "accept_ra"), _read_setting(name, "forwarding"))
            for name in {path.name for path in _SETTINGS.iterdir()} - {BRIDGE_NAME, TUNNEL_NAME}
        )
        uplinks = sorted(
            link.name
            for link in parse_links(run_tool("ip", "-j", "-d", "address", "show")).values()
            if link.kind != "bridge" and not link.master and '"' not in link.name
            if _read_setting(link.name, "forwarding") == "0"
        )
        raised = tuple(sorted({*changes.accept_ra_raised, *users}))
        changes = HostChanges(range6, True, raised, tuple(uplinks))
    if changes != before:
        run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(run_dir / _RECORD_NAME, json.dumps(asdict(changes)).encode(), is_lasting=False)
    return changes


def configure_router(changes: HostChanges, gateway_cidr: str) -> None:
    """Give the bridge its addresses, and forward its packets. The table must be written first."""
    for name in (BRIDGE_NAME, TUNNEL_NAME):
        _write_setting(name, "accept_ra", "0")
        _write_setting(name, "disable_ipv6", "0")
    if not _is_bridge_configured(changes.range6, gateway_cidr):
        _run_ip_commands(list_bridge_commands(changes.range6, gateway_cidr))
    if _read_setting("all", "forwarding") == "0":
        for name in changes.accept_ra_raised:
            _write_setting(name, "accept_ra", "2")
        _write_setting("all", "forwarding", "1")
    chains = parse_iptables_rules(run_tool(*_IP6TABLES, "-S"))
    steps = plan_forward_rules(chains.get("FORWARD", ()), chains.get(USER_CHAIN, ()), is_ipv6=True)
    change_filter_rules([step.command for step in steps], is_ipv6=True)


def filter_proxy_ports(
    listeners: Iterable[tuple[str, str, int]], *, keeps_others: bool = False
) -> None:
    """Apply the administrator's rules in `DOCKER-USER` to these ports of the proxy.

    Raises:
        DrayError: The rules could not be written.
    """
    try:
        listing = run_tool(*_IP6TABLES, "-S")
    except DrayError:  # without ip6tables, the host has no such rules
        return
    change_filter_rules(
        plan_port_jumps(listing, listeners, keeps_others=keeps_others), is_ipv6=True
    )


def _is_bridge_configured(range6: str, gateway_cidr: str) -> bool:
    """Check before changing: the change of a link starts the next check of the node."""
    (bridge,) = json.loads(run_tool("ip", "-j", "-d", "address", "show", "dev", BRIDGE_NAME))
    addresses = {f"{item['local']}/{item['prefixlen']}" for item in bridge["addr_info"]}
    return (
        bridge["linkinfo"]["info_data"].get("nf_call_ip6tables") == 1
        and {f"{ROUTER_ADDRESS}/64", map_to_ipv6(range6, gateway_cidr)} <= addresses
        and bool(run_tool("ip", "-6", "route", "show", "exact", range6))
    )


def configure_tunnel(range6: str) -> None:
    """Route the other nodes' IPv6 subnets as their IPv4 ones are routed."""
    entries = _read_tunnel_entries("-4")
    if entries.routes and not (_SETTINGS / TUNNEL_NAME).exists():
        raise FailedPrecondition(
            f"the MTU of the tunnel {TUNNEL_NAME} is below {IPV6_MTU_MIN}: "
            "raise that of the node's interface"
        )
    _run_ip_commands(plan_tunnel_entries(range6, entries, _read_tunnel_entries("-6")))


def _read_tunnel_entries(family: str) -> TunnelEntries:
    ip, device = ("ip", "-j", family), ("dev", TUNNEL_NAME)
    return TunnelEntries(
        parse_routes(run_tool(*ip, "route", "show", *device)),
        parse_neighbours(run_tool(*ip, "neighbour", "show", "nud", "permanent", *device)),
    )


def configure_container(pid: int, address: str, address6: str) -> None:
    """Add an IPv6 address and a default route to a running container; nothing if it has exited.

    Docker cannot add IPv6 to a network that has containers, so it does not know this address.
    """
    try:
        namespace = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY)
    except FileNotFoundError, ProcessLookupError:
        return
    try:
        enter = ("nsenter", f"--net=/proc/{os.getpid()}/fd/{namespace}")
        links = parse_links(run_tool(*enter, "ip", "-j", "address", "show"))
        # By its IPv4 address, which also shows that the pid still belongs to this container.
        for link in find_links_with_address(address, links):
            # Docker disables both; without `lo` the container does not reach itself.
            switches = (str(_SETTINGS / name / "disable_ipv6") for name in ("lo", link.name))
            run_tool(*enter, "tee", *switches, text="0")
            commands = "\n".join(list_container_commands(link.name, address6)) + "\n"
            run_tool(*enter, "ip", "-6", "-batch", "-", text=commands)
    except CommandFailed:
        if Path(f"/proc/{pid}/ns/net").exists():
            raise
    finally:
        os.close(namespace)


def undo_changes(run_dir: Path) -> None:
    """Undo the recorded changes; those of the bridge and the tunnel go with these interfaces."""
    changes = read_changes(run_dir)
    if changes is None:
        return
    if changes.owns_forwarding and not _has_other_ipv6_bridge():
        _write_setting("all", "forwarding", "0")
        for name in changes.accept_ra_raised:
            _write_setting(name, "accept_ra", "1")
    rules = run_tool(*_IP6TABLES, "-S", "FORWARD").splitlines()
    change_filter_rules([f"-D{r[2:]}" for r in rules if r in DRAY_FORWARD_RULES], is_ipv6=True)
    if set(rules) <= {"-P FORWARD ACCEPT", *DRAY_FORWARD_RULES}:
        remove_empty_chain("filter", "FORWARD", "ip6")
    if run_tool("ip", "-6", "route", "show", "exact", changes.range6):
        metric = f"metric {UNREACHABLE_ROUTE_METRIC}"
        _run_ip_commands([f"route delete unreachable {changes.range6} {metric}"])
    run_tool("nft", f"add table {TABLE6}; delete table {TABLE6}")
    (run_dir / _RECORD_NAME).unlink()


def _has_other_ipv6_bridge() -> bool:
    """Return whether another network, such as a new one of Docker, may need forwarding."""
    output = run_tool("ip", "-j", "-6", "address", "show", "type", "bridge", "scope", "global")
    return any(
        link.get("ifname") != BRIDGE_NAME and any(link.get("addr_info", ()))
        for link in json.loads(output)
    )


def _run_ip_commands(commands: list[str]) -> None:
    if commands:
        run_tool("ip", "-6", "-force", "-batch", "-", text="\n".join(commands) + "\n")


def _read_setting(interface: str, name: str) -> str:
    with contextlib.suppress(OSError):  # IPv6 is disabled here
        return (_SETTINGS / interface / name).read_text().strip()
    return ""


def _write_setting(interface: str, name: str, value: str) -> None:
    """Change a setting, unless its interface has gone or has no IPv6."""
    if _read_setting(interface, name) not in ("", value):
        with contextlib.suppress(FileNotFoundError):
            (_SETTINGS / interface / name).write_text(value)
