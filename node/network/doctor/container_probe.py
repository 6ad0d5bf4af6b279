"""Tests DNS and overlay connectivity from a temporary, container-like network namespace.

The namespace has an interface on dray's bridge and an address in the node's subnet. This module is
also the program that runs inside it: it reads a JSON request and prints the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import json
import socket
import sys
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from subprocess import TimeoutExpired  # noqa: TID251 - `communicate` raises it
from typing import Final

from dray.errors import DrayError
from dray.machine.tools import CommandFailed, run_tool
from dray.node.network.core.table.isolation import derive_mac_address
from dray.node.network.core.table.ruleset import BRIDGE_NAME, NFT_TABLE_NAME, AddressLayout
from dray.node.network.linux.ping import probe_path_mtus
from dray.utils.programs import PIPE, RunningProgram, start_program

PROBE_INTERFACE_NAME: Final = "dray-test"
PROBE_TIMEOUT_S: Final = 20.0
DNS_ATTEMPTS: Final = 3
DNS_TIMEOUT_S: Final = 1.0
_DNS_PORT: Final = 53
_DNS_QUERY: Final = (  # an id, one question: the addresses of "node.dray.internal"
    b"\x17\x2a\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x04node\x04dray\x08internal\x00\x00\x01\x00\x01"
)


@dataclass(frozen=True, slots=True)
class ContainerProbeResult:
    """What a container of this node reaches.

    Attributes:
        dns_result: Result of a DNS query: "answered"; "refused": no server; "silent": the query or
            its answer is dropped.
        path_mtus_by_gateway: The largest packet that comes to each gateway and back, bytes; 0: none
            does.
    """

    dns_result: str
    path_mtus_by_gateway: Mapping[str, int]


def probe_as_container(
    layout: AddressLayout, gateways: Collection[str], packet_bytes: int, taken: Collection[str]
) -> ContainerProbeResult:
    """Return what a container of this node reaches; blocks.

    Args:
        gateways: Nodes' addresses in their subnets, to ping.
        taken: Addresses of containers.

    Raises:
        DrayError: The namespace cannot be set up.
    """
    address = _find_free_address(layout, taken)
    request = {
        "address": f"{address}/{ipaddress.ip_network(layout.subnet).prefixlen}",
        "resolver": layout.gateway,
        "gateways": [*gateways],
        "bytes": packet_bytes,
    }
    argv = ["unshare", "--net", sys.executable, "-m", "dray.node.network.doctor.container_probe"]
    with (
        start_program(argv, stdin=PIPE, stdout=PIPE) as process,
        _attach_to_bridge(process, address, packet_bytes),
    ):
        try:
            output, _ = process.communicate(json.dumps(request).encode(), timeout=PROBE_TIMEOUT_S)
            result = json.loads(output)
        except (TimeoutExpired, ValueError) as error:
            raise CommandFailed("could not test what a container can reach") from error
        finally:
            process.kill()
    return ContainerProbeResult(result["names"], result["sizes"])


def _find_free_address(layout: AddressLayout, taken: Collection[str]) -> str:
    network = ipaddress.ip_network(layout.subnet)
    for back in range(2, network.num_addresses - 2):  # the last ones are given out last
        if (address := str(network[-back])) not in taken:
            return address
    raise CommandFailed(f"no address of {layout.subnet} is free to test what a container can reach")


@contextlib.contextmanager
def _attach_to_bridge(process: RunningProgram, address: str, mtu: int) -> Iterator[None]:
    """Give a process's namespace an interface on the bridge, known to the filter."""
    mac_address = derive_mac_address(address)
    source = f"element ip {NFT_TABLE_NAME} sources {{ {address} . {mac_address} }}"
    assert process.stdout is not None
    process.stdout.readline()  # it is in its own namespace now
    try:
        peer = f"peer name eth0 address {mac_address} mtu {mtu} netns {process.pid}"
        run_tool("ip", *f"link add {PROBE_INTERFACE_NAME} mtu {mtu} type veth {peer}".split())
        run_tool("ip", "link", "set", PROBE_INTERFACE_NAME, "master", BRIDGE_NAME, "up")
        run_tool("nft", f"add {source}")
        yield
    finally:
        for command in (
            ["nft", f"delete {source}"],
            ["ip", "link", "delete", PROBE_INTERFACE_NAME],
        ):
            with contextlib.suppress(DrayError):  # what was not made, or is gone with the process
                run_tool(*command)


async def _test_dns(resolver: str) -> str:
    """Return the result of a DNS query; see `ContainerProbeResult`."""
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.connect((resolver, _DNS_PORT))
        for _ in range(DNS_ATTEMPTS):
            try:
                async with asyncio.timeout(DNS_TIMEOUT_S):
                    await loop.sock_sendall(sock, _DNS_QUERY)
                    await loop.sock_recv(sock, 512)
            except TimeoutError:
                continue
            except ConnectionRefusedError:
                return "refused"
            except OSError:  # a firewall rejects it with "host prohibited"
                break
            return "answered"
    return "silent"


async def _run_probes() -> None:
    print("ready", flush=True)
    request = json.loads(await asyncio.to_thread(sys.stdin.read))
    for command in (
        f"address add {request['address']} dev eth0",
        "link set eth0 up",
        f"route add default via {request['resolver']}",
    ):
        await asyncio.to_thread(run_tool, "ip", *command.split())
    names = await _test_dns(request["resolver"])
    sizes = await probe_path_mtus(request["gateways"], request["bytes"])
    print(json.dumps({"names": names, "sizes": sizes}), flush=True)


if __name__ == "__main__":
    asyncio.run(_run_probes())
