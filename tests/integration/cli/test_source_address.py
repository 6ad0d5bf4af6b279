"""A joining host takes the address that the kernel uses towards the manager."""

from __future__ import annotations

import subprocess
import sys

NETWORK = """
link set lo up
link add public type veth peer name private
address add 203.0.113.5/24 dev public
address add 10.0.0.3/32 dev private
link set public up
link set private up
route add default via 203.0.113.1
route add 10.0.0.0/16 via 10.0.0.1 dev private onlink
"""
PROGRAM = """
from dray.addresses import HostPort
from dray.host.addresses import find_source_address, list_interface_addresses
for hosts in (["10.0.0.2"], ["198.51.100.1"], ["127.0.0.1", "2001:db8::1", "10.0.7.7"]):
    print(find_source_address([HostPort(host, 7400) for host in hosts])[0])
print(*sorted(list_interface_addresses()))
"""


def test_the_source_address_comes_from_the_route_to_the_manager() -> None:
    """Not the default route; loopback and IPv6 addresses of managers are skipped."""
    script = 'ip -batch - && exec "$0" -c "$1"'
    argv = ["unshare", "--net", "sh", "-c", script, sys.executable, PROGRAM]
    output = subprocess.check_output(argv, input=NETWORK, text=True, timeout=50)
    assert output.splitlines() == ["10.0.0.3", "203.0.113.5", "10.0.0.3", "10.0.0.3 203.0.113.5"]
