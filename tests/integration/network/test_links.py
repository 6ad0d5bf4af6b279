"""Interface state is read and set as planned, in separate network namespaces."""

from __future__ import annotations

import subprocess
import sys

IP = """
import subprocess
def ip(command):
    subprocess.run(["ip", *command.split()], check=True)
"""
LOOSE = """
from dray.node.network.linux.kernel import is_any_still_unbridged
from dray.node.network.core.observed import Link

def number():
    return int(open("/sys/class/net/veth1/ifindex").read())

ip("link add veth1 type veth peer name inside")
ip("link add bridge1 type bridge")
seen = Link("veth1", kind="veth", index=number())
print(is_any_still_unbridged([seen]))
ip("link set veth1 master bridge1")
print(is_any_still_unbridged([seen]))
ip("link set veth1 nomaster")
print(is_any_still_unbridged([Link("veth0", kind="veth", index=seen.index), seen]))
ip("link delete veth1")
print(is_any_still_unbridged([seen]))
ip("link add veth1 type veth peer name inside")
assert number() != seen.index
print(is_any_still_unbridged([seen]), is_any_still_unbridged([]))
"""

HAIRPINS = """
from dray.node.network.linux.bridge_ports import HairpinModeTracker

def add(name):
    ip(f"link add {name} type veth peer name {name}-end")
    ip(f"link set {name} master dray0")

def modes():
    return "".join(open(f"/sys/class/net/{name}/brport/hairpin_mode").read(1) for name in ports)

ports = ["veth1", "veth2"]
hairpins = HairpinModeTracker()
hairpins.enable_on_new_ports()
ip("link add dray0 type bridge")
add("veth1")
add("veth2")
print(modes())
hairpins.enable_on_new_ports()
print(modes())
ip("link delete veth1")
hairpins.enable_on_new_ports()
add("veth1")
hairpins.enable_on_new_ports()
print(modes())
"""

# Filters as an earlier daemon attached them, by their priority, each beside one of somebody else's.
FORMER_BPF = """
from dray.node.network.linux.bridge_ports import detach_legacy_bpf

LET_PASS = "1,6 0 0 4294967295,"

def tc(command, *more):
    return subprocess.run(["tc", *command.split(), *more], check=True, stdout=-1, text=True).stdout

def filters():
    return [tc(f"filter show dev {name} ingress").count("handle") for name in names]

names = ["dray-vx", "veth1", "veth2"]
detach_legacy_bpf()
ip("link add dray-vx type vxlan id 7 dstport 7000 local 127.0.0.1")
ip("link add dray0 type bridge")
for name in names[1:]:
    ip(f"link add {name} type veth peer name {name}-end")
    ip(f"link set {name} master dray0")
for name in names[:2]:
    tc(f"qdisc add dev {name} clsact")
    for number in (55209, 7):
        place = f"dev {name} ingress pref {number} handle {number}"
        tc(f"filter add {place} bpf da bytecode", LET_PASS)
print(*filters())
detach_legacy_bpf()
print(*filters())
"""

# A tool that does what firewalld's does for nftables, and says how it was called.
FIREWALLD = """
import os
from dray.node.network.linux.kernel import add_tunnel_to_trusted_zone
from dray.node.network.linux.kernel import remove_tunnel_from_trusted_zone

TOOL = '''#!/bin/sh
echo "$@" >&2
[ "$2" = --remove-interface=dray-vx ] && exec nft flush chain inet firewalld zones
nft 'add rule inet firewalld zones iifname "dray-vx" accept'
'''

def nft(command):
    subprocess.run(["nft", command], check=True)

subprocess.run("mount -t tmpfs t /usr/local/sbin".split(), check=True)
add_tunnel_to_trusted_zone()
with open("/usr/local/sbin/firewall-cmd", "w") as tool:
    tool.write(TOOL)
os.chmod("/usr/local/sbin/firewall-cmd", 0o755)
add_tunnel_to_trusted_zone()
nft("add table inet firewalld")
nft("add chain inet firewalld zones")
add_tunnel_to_trusted_zone()
add_tunnel_to_trusted_zone()

def count():
    shown = subprocess.run("nft list table inet firewalld".split(), stdout=-1, text=True).stdout
    return shown.count("dray-vx")

print(count())
remove_tunnel_from_trusted_zone()
remove_tunnel_from_trusted_zone()
print(count())
"""

INSIDE = """
import socket
from dray.node.network.core.table.ruleset import AddressLayout
from dray.node.network.doctor.container_probe import probe_as_container

def look():
    found = probe_as_container(layout, ["10.192.2.1", "10.192.4.1"], 1450, ["10.192.3.254"])
    print(found.dns_result, *found.path_mtus_by_gateway.values())

layout = AddressLayout("10.192.2.0/23", "10.192.0.0/11", "10.224.0.0/16")
ip("link set lo up")
ip("link add dray0 type bridge")
ip("address add 10.192.2.1/23 dev dray0")
ip("link set dray0 up")
subprocess.run(["nft", "-f", "-"], text=True, check=True, input=(
    "table ip dray { set sources { type ipv4_addr . ether_addr; }; }"
))
look()
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as names:
    names.bind(("10.192.2.1", 53))
    look()
left = subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True)
print("elements" in left.stdout, socket.if_nameindex()[-1][1])
"""


def said(script: str) -> list[str]:
    """Return the lines that a script prints in a network of its own."""
    inside = ["unshare", "--net", "--mount", "sh", "-c", 'mount -t sysfs s /sys && exec "$@"', "-"]
    words = [*inside, sys.executable, "-c", IP + script]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


def test_only_an_existing_interface_without_a_bridge_counts_as_detached() -> None:
    """One that has got a bridge, has gone, or has another's name by now is not."""
    states = " ".join(said(LOOSE)).split()
    assert states == ["True", "False", "True", "False", "False", "False"]


def test_hairpin_mode_is_enabled_on_bridge_ports() -> None:
    """Also one that comes again under its old name, and nothing is amiss without a bridge."""
    assert said(HAIRPINS) == ["00", "11", "11"]


def test_the_container_side_probe_tells_refused_from_silent_dns_and_cleans_up() -> None:
    """Names that nobody serves and those that get no answer are told apart; nothing is left."""
    assert said(INSIDE) == ["refused 1450 0", "silent 1450 0", "False dray0"]


def test_bpf_programs_of_earlier_daemons_are_detached() -> None:
    """From the tunnel and the bridge's ports; filters of others stay."""
    assert said(FORMER_BPF) == ["2 2 0", "1 1 0"]


def test_the_tunnel_is_added_to_firewalld_once_and_removed_again() -> None:
    """It is told so once, and only while it runs; and it forgets the tunnel again."""
    assert said(FIREWALLD) == ["1", "0"]
