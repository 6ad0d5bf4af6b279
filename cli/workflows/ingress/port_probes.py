"""Tests the nodes' ingress ports from this computer, which finds firewalls of any kind.

A firewall's rejection looks like a missing route, so a port only counts as closed if another port
of the same address accepts a connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import ipaddress
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dray.addresses import is_ip
from dray.cluster.ingress import PROXY
from dray.cluster.mesh import PUBLIC_ADDRESS_LABEL, is_mesh_address
from dray.cluster.ports import API_PORT, GOSSIP_PORT
from dray.deploy.host_names import resolve_host_names
from dray.errors import DrayError
from dray.model import IngressScheme
from dray.views import SlotState
from dray.views.text import join_truncated

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.model import ProjectSpec
    from dray.views import Node

INGRESS_PORTS: Final = (80, 443)
CONNECT_TIMEOUT_S: Final = 1.3  # a lost SYN is sent again after 1 s
CONTROL_DELAY_S: Final = 0.3
UP_TIMEOUT_S: Final = 2.0
UP_NODES_MAX: Final = 8
PARALLEL_NODES_MAX: Final = 32  # five descriptors each, and macOS grants 256
_CONTROL_PORTS: Final = (API_PORT, GOSSIP_PORT, 22)
_NEIGHBOUR_BITS: Final = 16
_NAMES_SHOWN_MAX: Final = 5


class PortState(enum.Enum):
    """The result of one connection."""

    OPEN = enum.auto()
    REFUSED = enum.auto()  # nothing listens, or a firewall imitates that
    BLOCKED = enum.auto()  # no response, or an ICMP error
    LOCAL = enum.auto()  # this computer's own address, which firewalls do not filter


async def probe_port(address: str, port: int) -> PortState:
    """Open a TCP connection, and close it without sending anything."""
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            loop = asyncio.get_running_loop()
            transport, _ = await loop.create_connection(asyncio.Protocol, address, port)
    except OSError as error:
        return PortState.REFUSED if isinstance(error, ConnectionRefusedError) else PortState.BLOCKED
    with contextlib.closing(transport):
        is_local = transport.get_extra_info("sockname")[0] == address
    return PortState.LOCAL if is_local else PortState.OPEN


async def find_closed_ports(
    address: str,
    ports: Sequence[int],
    *,
    is_listening: bool,
    probe: Callable[[str, int], Coroutine[None, None, PortState]] = probe_port,
) -> tuple[int, ...] | None:
    """Return the ports that are closed to this computer; None if it cannot tell.

    Args:
        is_listening: A program listens on them; otherwise a refusal has passed the firewall.
    """
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(probe(address, port)) for port in ports]
        done, _ = await asyncio.wait(tasks, timeout=CONTROL_DELAY_S)
        is_routed = any(task.result() is PortState.OPEN for task in done)
        controls = [group.create_task(probe(address, n)) for n in _CONTROL_PORTS if not is_routed]
    if all(task.result() is not PortState.OPEN for task in (*tasks, *controls)):
        return None
    closed = (PortState.BLOCKED, PortState.REFUSED) if is_listening else (PortState.BLOCKED,)
    return tuple(port for port, task in zip(ports, tasks, strict=True) if task.result() in closed)


def choose_addresses(nodes: Sequence[Node], entries: Collection[str]) -> dict[str, str]:
    """Return the address to test by node name, omitting nodes that have none for this computer.

    Args:
        entries: The IP addresses of the host through which this computer uses the cluster.
    """
    entries = sorted(entry for entry in entries if not ipaddress.ip_address(entry).is_loopback)
    advertised = {node.record.name: node.info.advertise_address for node in nodes if node.info}
    # From another network, a private address would be some other machine's. The entry itself may
    # no longer be a node, so its neighbours count.
    networks = [ipaddress.ip_network((entry, _NEIGHBOUR_BITS), strict=False) for entry in entries]
    known = map(ipaddress.ip_address, filter(is_ip, advertised.values()))
    is_inside = any(ip in network and not ip.is_global for ip in known for network in networks)
    chosen = {}
    for node in nodes if entries else ():
        name, own = node.record.name, advertised.get(node.record.name, "")
        if not is_ip(own) or is_mesh_address(own):
            continue
        label = dict(node.record.labels).get(PUBLIC_ADDRESS_LABEL, "")
        if public := next(filter(is_ip, label.replace(",", " ").split()), ""):
            chosen[name] = public
        elif is_inside or ipaddress.ip_address(own).is_global:
            chosen[name] = own
        elif len(nodes) == 1:
            chosen[name] = entries[0]
    return chosen


def describe_port_remedy(ports: Sequence[int]) -> str:
    """Return how TCP ports are opened."""
    return (
        "check the cloud's firewall and the host's; with plain iptables rules, as on Oracle Cloud, "
        f"run `iptables -I INPUT -p tcp -m multiport --dports {','.join(map(str, ports))} -j "
        "ACCEPT` there, and add that rule to /etc/iptables/rules.v4"
    )


def describe_closed_ports(closed: Mapping[str, tuple[int, ...] | None]) -> list[str]:
    """Return one sentence for each group of nodes with the same closed ports."""
    groups = defaultdict(list)
    for name, ports in closed.items():
        if ports:
            groups[ports].append(name)
    return [
        f"this computer reaches {join_truncated(names, _NAMES_SHOWN_MAX)}, but not TCP port "
        f"{' or '.join(map(str, ports))}, which ingress needs: {describe_port_remedy(ports)}"
        for ports, names in groups.items()
    ]


async def find_addresses(context: Context, nodes: Sequence[Node]) -> dict[str, str]:
    """Return `choose_addresses` for the first address that the command is configured with."""
    host = context.settings.hosts[0].host
    if is_ip(host):
        return choose_addresses(nodes, [host])
    resolved = await asyncio.to_thread(resolve_host_names, [host])
    return choose_addresses(nodes, resolved.get(host, ()))


async def list_proxy_nodes(client: Client, nodes: Sequence[Node]) -> set[str]:
    """Return the names of the nodes whose proxy runs, as far as the user may see that."""
    try:
        tasks = (await client.list_tasks(PROXY.project)).tasks
    except DrayError:  # a tenant may not list the proxies
        return set()
    running = {task.node_id for task in tasks if task.state is SlotState.RUNNING}
    return {node.record.name for node in nodes if node.record.node_id in running}


async def probe_nodes(
    addresses: Mapping[str, str], ports: Sequence[int], *, is_listening: bool
) -> dict[str, tuple[int, ...] | None]:
    """Return `find_closed_ports` by "NAME (ADDRESS)"."""
    slots = asyncio.Semaphore(PARALLEL_NODES_MAX)

    async def probe(name: str, address: str) -> tuple[str, tuple[int, ...] | None]:
        async with slots:
            closed = await find_closed_ports(address, ports, is_listening=is_listening)
        return f"{name} ({address})", closed

    return dict(await asyncio.gather(*(probe(*item) for item in addresses.items())))


async def warn_of_closed_ports(client: Client, context: Context, project: ProjectSpec) -> None:
    """Warn if the ports of a project's ingress routes are closed on a sample of the proxies."""
    schemes = {route.scheme for service in project.services for route in service.dray.ingress}
    # HTTPS needs port 80 too, for redirects and for the CA's challenges.
    ports = INGRESS_PORTS if IngressScheme.HTTPS in schemes else INGRESS_PORTS[:1]
    with contextlib.suppress(DrayError, TimeoutError):  # the deployment has succeeded
        async with asyncio.timeout(UP_TIMEOUT_S):
            nodes = (await client.list_nodes()).nodes
            addresses, proxies = await asyncio.gather(
                find_addresses(context, nodes), list_proxy_nodes(client, nodes)
            )
            names = sorted(proxies & addresses.keys())
            step = max(1, len(names) // UP_NODES_MAX)
            sample = {name: addresses[name] for name in names[::step][:UP_NODES_MAX]}
            for text in describe_closed_ports(await probe_nodes(sample, ports, is_listening=True)):
                context.warn(f"warning: {text}")
