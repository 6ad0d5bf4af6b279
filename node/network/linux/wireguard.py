"""Reads and changes the host's WireGuard interfaces, routing rules and guard table.

`wg` drives both the kernel's module and wireguard-go. The functions block.
"""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from dray.addresses import HostPort
from dray.cluster.ports import WIREGUARD_PORTS
from dray.errors import FailedPrecondition
from dray.machine.os_release import describe_remedy
from dray.machine.tools import TOOL_SEARCH_PATH, CommandFailed, run_tool
from dray.node.network.core.mesh.routing import MESH_ROUTING_TABLE, PROBE_TABLE_NAME
from dray.node.network.core.observed import Link, Route, parse_links, parse_routes
from dray.node.network.core.routing_rules import ROUTING_TABLE, parse_rules
from dray.node.network.core.table.ruleset import TUNNEL_NAME
from dray.node.network.core.wireguard import (
    GUARD_TABLE_NAME,
    INTERFACE_NAMES,
    ObservedWireGuard,
    WireGuardInterface,
    WireGuardStep,
    WireGuardStepKind,
    get_interface_name,
    parse_wireguard_dump,
    plan_wireguard_removal,
    render_guard_table,
)
from dray.node.network.linux.kernel import set_sysctl
from dray.node.system.systemd import start_detached

_INTERFACES: Final = Path("/sys/class/net")
_GRO_TIMEOUT_NS: Final = 100_000  # 20 µs gains half as much, 400 µs no more


def read_state(*, with_keys: bool = True) -> ObservedWireGuard:
    """Return the host's state; without keys, `wg` is not needed.

    Raises:
        DrayError: A tool is missing or failed.
    """
    links = parse_links(run_tool("ip", "-j", "-d", "address", "show"))
    names = [name for name in INTERFACE_NAMES if name in links and with_keys]
    rules = []
    with contextlib.suppress(CommandFailed):  # the kernel has no policy routing
        rules = json.loads(run_tool("ip", "-j", "-4", "rule", "show") or "[]")
    return ObservedWireGuard(
        links,
        {name: found for name in names if (found := _read_interface(links[name]))},
        {name: _read_rp_filter(name) for name in names},
        parse_rules(rules),
        _read_routes(ROUTING_TABLE),
        _read_routes(MESH_ROUTING_TABLE),
    )


def _read_routes(table: int) -> tuple[Route, ...]:
    try:
        return parse_routes(run_tool("ip", "-j", "-4", "route", "show", "table", str(table)))
    except CommandFailed:  # the table does not exist
        return ()


def read_endpoints(key_number: int) -> dict[str, HostPort]:
    """Return the peers' endpoints by public key.

    Raises:
        DrayError: The interface does not exist.
    """
    dump = run_tool("wg", "show", get_interface_name(key_number), "dump")
    return dict(parse_wireguard_dump(dump).endpoints)


def set_endpoints(key_number: int, endpoints: Mapping[str, HostPort]) -> None:
    """Set peers' endpoints by public key; their sessions stay.

    Raises:
        DrayError: The interface does not exist.
    """
    words = (word for key, at in endpoints.items() for word in ("peer", key, "endpoint", str(at)))
    run_tool("wg", "set", get_interface_name(key_number), *words)


def _read_interface(link: Link) -> WireGuardInterface | None:
    """Return None if nothing configures the interface, as after its control socket was deleted."""
    try:
        return parse_wireguard_dump(run_tool("wg", "show", link.name, "dump"))
    except CommandFailed:
        if link.kind == "wireguard":
            raise
        return None


def _read_rp_filter(name: str) -> str:
    try:
        return Path("/proc/sys/net/ipv4/conf", name, "rp_filter").read_text().strip()
    except OSError:  # the interface does not exist
        return ""


def apply_steps(steps: Iterable[WireGuardStep], get_private_key: Callable[[int], str]) -> None:
    """Apply steps in order.

    Raises:
        DrayError: One failed; the later ones were not tried.
    """
    for step in steps:
        if step.kind is WireGuardStepKind.IP_COMMAND:
            run_tool("ip", *step.text.split())
        elif step.kind is WireGuardStepKind.SYSCTL:
            set_sysctl(*step.text.split("=", 1))
        elif step.kind is WireGuardStepKind.CREATE_INTERFACE:
            _create_interface(get_interface_name(step.key_number))
        elif step.kind is WireGuardStepKind.SET_KEY:
            _set_key(step.key_number, get_private_key(step.key_number))
        elif step.kind is WireGuardStepKind.ADD_PEERS:
            _add_config(step.key_number, step.text)
        else:
            words = (word for key in step.text.split() for word in ("peer", key, "remove"))
            run_tool("wg", "set", get_interface_name(step.key_number), *words)


def _add_config(key_number: int, text: str) -> None:
    run_tool("wg", "addconf", get_interface_name(key_number), "/dev/stdin", text=text)


def _set_key(key_number: int, private_key: str) -> None:
    port = WIREGUARD_PORTS[key_number % 2]
    try:
        # Up first: only then is the port bound, so that a conflict shows here.
        run_tool("ip", "link", "set", get_interface_name(key_number), "up")
        _add_config(key_number, f"[Interface]\nPrivateKey = {private_key}\nListenPort = {port}\n")
    except CommandFailed as error:
        if "in use" not in error.message:
            raise
        raise FailedPrecondition(
            f"another program uses WireGuard's UDP port {port}",
            hint=f"`ss -ulnp sport = {port}` shows it",
        ) from error


def _create_interface(name: str) -> None:
    run_tool("wg", "--version")  # so that no interface is left that nothing can configure
    try:
        run_tool("ip", "link", "add", name, "type", "wireguard")
    except CommandFailed as error:
        program = shutil.which("wireguard-go", path=TOOL_SEARCH_PATH)
        if program is None:
            raise FailedPrecondition(
                "the kernel has no WireGuard, and wireguard-go is not installed",
                hint=describe_remedy("wireguard-go"),
            ) from error
        if not start_detached((program, name), name, "WireGuard for dray's containers"):
            raise CommandFailed(
                "wireguard-go does not start", hint=f"`wireguard-go -f {name}` shows why"
            ) from error


def tune_tunnel() -> None:
    """Let the tunnel merge received TCP segments while wireguard-go carries its packets.

    wireguard-go delivers one packet at a time, so each would pass the bridge and the firewall alone
    and cause more acknowledgements. The last segment of a write does not wait.
    """
    in_user_space = any((_INTERFACES / name / "tun_flags").exists() for name in INTERFACE_NAMES)
    timeout_ns = _GRO_TIMEOUT_NS if in_user_space else 0
    setting = _INTERFACES / TUNNEL_NAME / "gro_flush_timeout"
    with contextlib.suppress(OSError):  # no tunnel yet, or /sys is read-only
        if int(setting.read_text()) != timeout_ns:
            setting.write_text(str(timeout_ns))


def list_guard_table(*, with_probes: bool = False) -> str:
    """Return the guard table, and that of probes, as `nft` lists them; empty: one is missing."""
    tables = [("ip", GUARD_TABLE_NAME), *[("inet", PROBE_TABLE_NAME)] * with_probes]
    try:  # one command each, since nft 1.0.6 loads only one table for a whole command line
        return "".join(run_tool("nft", "-s", "-t", "list", "table", *table) for table in tables)
    except CommandFailed:  # the table does not exist
        return ""


def write_guard_table(transaction: str) -> None:
    """Apply the result of `render_guard_table` or `render_relay_pause`.

    Raises:
        DrayError: The table stays as it was.
    """
    run_tool("nft", "-f", "-", text=transaction)


def remove_wireguard() -> None:
    """Remove all that encryption has added to the host; wireguard-go exits with its interface.

    Raises:
        DrayError: A tool is missing or failed.
    """
    apply_steps(plan_wireguard_removal(read_state(with_keys=False)), lambda _: "")
    write_guard_table(render_guard_table(None))
    tune_tunnel()
