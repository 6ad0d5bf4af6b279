"""Reads and changes the host's interfaces, routes, sysctls, iptables rules and firewalld zones.

The functions block.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from dray.errors import DrayError
from dray.machine.tools import TOOL_SEARCH_PATH, CommandFailed, run_tool
from dray.node.network.core.accept_rules import DOCKER_NFT_TABLE
from dray.node.network.core.forward_rules import USER_CHAIN
from dray.node.network.core.observed import (
    Link,
    ObservedNetwork,
    Route,
    parse_fdb,
    parse_iptables_rules,
    parse_links,
    parse_neighbours,
    parse_nft_chains,
    parse_routes,
)
from dray.node.network.core.plan import REQUIRED_SYSCTLS
from dray.node.network.core.steps import RepairStep, RepairStepKind
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME

_SYSCTL_DIRECTORY: Final = Path("/proc/sys")
_BRIDGE_NETFILTER_SYSCTL: Final = "net.bridge.bridge-nf-call-iptables"
_STEP_ORDER: Final = (
    RepairStepKind.LOAD_KERNEL_MODULE,
    RepairStepKind.IP_COMMAND,
    RepairStepKind.BRIDGE_COMMAND,
    RepairStepKind.SYSCTL,
    RepairStepKind.FORWARD_RULE,
    RepairStepKind.ACCEPT_RULE,
    RepairStepKind.DOCKER_NFT_RULE,
)
IPTABLES_COMMAND: Final = ("iptables", "-w", "5")  # waits that long for its lock, seconds


def read_network_state() -> ObservedNetwork:
    """Read the kernel's part of the state; the engine's, and that of dray's table, are left out.

    Raises:
        DrayError: A tool is missing or failed.
    """
    rules = parse_iptables_rules(run_tool(*IPTABLES_COMMAND, "-S"))
    links = read_links()
    neighbours, ends = _read_tunnel_entries() if TUNNEL_NAME in links else ({}, {})
    return ObservedNetwork(
        links=links,
        routes=read_routes(),
        sysctls=dict(_read_sysctls((*REQUIRED_SYSCTLS, _BRIDGE_NETFILTER_SYSCTL))),
        forward_rules=rules.get("FORWARD", ()),
        user_rules=rules.get(USER_CHAIN, ()),
        input_rules=rules.get("INPUT", ()),
        raw_prerouting_rules=_read_raw_prerouting_rules(),
        tunnel_neighbours=neighbours,
        tunnel_fdb=ends,
    )


def read_links() -> dict[str, Link]:
    """Return the interfaces by name.

    Raises:
        DrayError: The tool is missing or failed.
    """
    return parse_links(run_tool("ip", "-j", "-d", "address", "show"))


def read_routes() -> tuple[Route, ...]:
    """Return the IPv4 routes of the main table.

    Raises:
        DrayError: The tool is missing or failed.
    """
    return parse_routes(run_tool("ip", "-j", "-4", "route", "show", "table", "main"))


def list_unused_docker_bridges() -> frozenset[str]:
    """Return the bridges of Docker networks on which no container runs."""
    return frozenset(
        path.name
        for path in Path("/sys/class/net").glob("br-" + "[0-9a-f]" * 12)
        if not any(path.glob("brif/*"))
    )


def apply_steps(steps: Sequence[RepairStep]) -> None:
    """Apply the kernel steps of a plan, in the order of `_STEP_ORDER`.

    Raises:
        DrayError: A step failed; all others were tried.
    """
    errors: list[DrayError] = []
    for kind in _STEP_ORDER:
        commands = [step.command for step in steps if step.kind is kind]
        try:
            if commands:
                _apply_commands(kind, commands)
        except DrayError as error:
            errors.append(error)
    if errors:
        raise errors[0]


def is_any_still_unbridged(links: Iterable[Link]) -> bool:
    """Return whether any of these interfaces still exists and is in no bridge."""
    return any(
        _read_int(directory / "ifindex") == link.index and not (directory / "master").exists()
        for link in links
        for directory in (Path("/sys/class/net") / link.name,)
    )


def _read_int(file: Path) -> int:
    try:
        return int(file.read_text())
    except OSError, ValueError:  # it has gone with its container
        return 0


def _apply_commands(kind: RepairStepKind, commands: list[str]) -> None:
    if kind is RepairStepKind.LOAD_KERNEL_MODULE:
        for module in commands:
            run_tool("modprobe", module)
    elif kind is RepairStepKind.IP_COMMAND:
        # With -force, a line that fails (its interface has gone) does not stop the others.
        run_tool("ip", "-force", "-batch", "-", text="\n".join(commands) + "\n")
    elif kind is RepairStepKind.BRIDGE_COMMAND:
        run_tool("bridge", "-force", "-batch", "-", text="\n".join(commands) + "\n")
    elif kind is RepairStepKind.SYSCTL:
        for command in commands:
            set_sysctl(*command.split("=", 1))
    elif kind is RepairStepKind.FORWARD_RULE:
        change_filter_rules(commands)
    elif kind is RepairStepKind.ACCEPT_RULE:
        for rule in commands:
            run_tool(*IPTABLES_COMMAND, *rule.split())
    elif kind is RepairStepKind.DOCKER_NFT_RULE:
        for command in commands:
            run_tool("nft", command)


def change_filter_rules(commands: Sequence[str], *, is_ipv6: bool = False) -> None:
    """Run iptables commands as one transaction, so that no packet sees a rule being moved.

    Raises:
        DrayError: Nothing was changed.
    """
    if commands:
        program = "ip6tables-restore" if is_ipv6 else "iptables-restore"
        run_tool(
            program, "-w", "5", "--noflush", text="\n".join(("*filter", *commands, "COMMIT\n"))
        )


def _read_tunnel_entries() -> tuple[dict[str, str], dict[str, str]]:
    """Return the tunnel's neighbours and its forwarding table; none if it is removed meanwhile."""
    with contextlib.suppress(CommandFailed):  # the tunnel was removed meanwhile
        output = run_tool(
            "ip", "-j", "-4", "neighbour", "show", "nud", "permanent", "dev", TUNNEL_NAME
        )
        return parse_neighbours(output), parse_fdb(
            run_tool("bridge", "-j", "fdb", "show", "dev", TUNNEL_NAME)
        )
    return {}, {}


def _read_sysctls(names: Iterable[str]) -> Iterable[tuple[str, str]]:
    for name in names:
        with contextlib.suppress(OSError):  # this kernel lacks the setting
            yield name, _sysctl_path(name).read_text().strip()


def _sysctl_path(name: str) -> Path:
    return _SYSCTL_DIRECTORY / name.replace(".", "/")


def set_sysctl(name: str, value: str) -> None:
    """Change a kernel setting.

    Raises:
        CommandFailed: The kernel refuses.
    """
    try:
        _sysctl_path(name).write_text(value)
    except OSError as error:
        raise CommandFailed(f"kernel setting {name}: {error.strerror}") from error


def _read_raw_prerouting_rules() -> tuple[str, ...] | None:
    """Return iptables' rules for arriving packets; None: the kernel has no table `raw`."""
    try:
        output = run_tool(*IPTABLES_COMMAND, "-t", "raw", "-S", "PREROUTING")
    except CommandFailed:  # the table does not exist
        return None
    return parse_iptables_rules(output).get("PREROUTING", ())


def read_docker_nft_chains() -> dict[str, str]:
    """Return the chains of Docker's nftables backend; none if it uses iptables.

    Raises:
        DrayError: The tool is missing or timed out.
    """
    try:
        output = run_tool("nft", "-s", "-t", "list", "table", "ip", DOCKER_NFT_TABLE)
    except CommandFailed:  # the table does not exist
        return {}
    return parse_nft_chains(output, f"ip {DOCKER_NFT_TABLE}")


# ---- firewalld -----------------------------------------------------------------------------------
# Adds the tunnel's interfaces to firewalld's `trusted` zone, if firewalld is running. firewalld
# rejects forwarded packets from an interface without a zone. Docker assigns a zone to its bridges,
# including dray's, and fails if they are in another, so only the tunnel is touched. Only the
# runtime configuration is changed. firewalld loses it on reload or restart, but both change
# nftables, which triggers a check that adds the tunnel again.


def add_tunnel_to_trusted_zone(name: str = TUNNEL_NAME) -> None:
    """Add the tunnel to the zone, unless it has a zone or firewalld is not running; blocks.

    Raises:
        DrayError: firewalld refuses, or does not answer.
    """
    if _is_in_zone(name) is False:
        run_tool("firewall-cmd", "--zone=trusted", f"--change-interface={name}")


def remove_tunnel_from_trusted_zone(name: str = TUNNEL_NAME) -> None:
    """Take the tunnel out of the zone, where firewalld runs; blocks.

    Raises:
        DrayError: firewalld refuses, or does not answer.
    """
    if _is_in_zone(name):
        run_tool("firewall-cmd", "--zone=trusted", f"--remove-interface={name}")


def is_bridge_without_zone() -> bool:
    """Return whether firewalld runs and Docker has not assigned a zone to dray's bridge; blocks."""
    return _is_in_zone(BRIDGE_NAME) is False


def _is_in_zone(name: str) -> bool | None:
    """Return whether an interface is in a zone; None: firewalld does not run."""
    rules = read_firewalld_rules()
    return None if rules is None else f'"{name}"' in rules


def read_firewalld_rules() -> str | None:
    """Return firewalld's nftables table; None: it does not run."""
    if shutil.which("firewall-cmd", path=TOOL_SEARCH_PATH) is None:
        return None
    try:  # this takes a tenth of the time of a question to firewalld
        return run_tool("nft", "-s", "-t", "list", "table", "inet", "firewalld")
    except CommandFailed:  # it does not run
        return None
