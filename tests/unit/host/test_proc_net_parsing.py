"""The kernel's files below /proc/net."""

from __future__ import annotations

from dray.host.core.proc import (
    BoundPort,
    default_interface,
    parse_bound_ports,
    parse_routes,
    process_display_name,
)
from dray.machine.core.ranges import HostRoute
from dray.machine.local_addresses import parse_local_addresses

TCP = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1CE8 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 41 1 0
   1: 0100007F:9C42 0100007F:1CE8 01 00000000:00000000 00:00000000 00000000     0        0 42 1 0
"""
UDP6 = """\
  sl  local_address                         remote_address                        st tx_queue
  12: 00000000000000000000000000000000:1CE9 00000000000000000000000000000000:0000 07 \
00000000:00000000 00:00000000 00000000   101        0 43 2 0
"""
ROUTES = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
wlan0\t00000000\t010200C0\t0003\t0\t0\t600\t00000000\t0\t0\t0
eth0\t00000000\t010200C0\t0003\t0\t0\t100\t00000000\t0\t0\t0
eth0\t000200C0\t00000000\t0001\t0\t0\t100\t00FFFFFF\t0\t0\t0
*\t0000C00A\t00000000\t0201\t0\t0\t0\t0000E0FF\t0\t0\t0
"""
FIB = """\
Main:
  +-- 0.0.0.0/0 3 0 5
     |-- 0.0.0.0
        /0 universe UNICAST
     |-- 10.1.2.0
        /32 link BROADCAST
        /24 link UNICAST
     |-- 10.1.2.3
        /32 host LOCAL
     |-- 127.0.0.0
        /8 host LOCAL
     |-- 9.0.0.1
        /32 host LOCAL
"""


def test_listening_tcp_and_all_udp_ports_are_parsed() -> None:
    """Of TCP those that are listened on; of UDP all."""
    assert parse_bound_ports(TCP, "tcp") == (BoundPort("7400/tcp", 41),)
    assert parse_bound_ports(UDP6, "udp") == (BoundPort("7401/udp", 43),)


def test_routes_are_parsed_with_the_active_default_preferred() -> None:
    """The default route that is used comes before the others."""
    assert parse_routes(ROUTES) == (
        HostRoute("10.192.0.0/11"),
        HostRoute("default", "eth0", False),
        HostRoute("192.0.2.0/24", "eth0"),
        HostRoute("default", "wlan0", False),
    )


def test_local_addresses_are_parsed() -> None:
    """Those of the machine itself."""
    assert parse_local_addresses(FIB) == ("9.0.0.1", "10.1.2.3")


def test_unrecognized_text_parses_to_nothing() -> None:
    """A file that is not there, or says something else, tells nothing."""
    for text in ("", "unknown\nformat 1 2 3\n", "|--\n/32 host LOCAL\n"):
        assert (
            parse_bound_ports(text, "tcp"),
            parse_routes(text),
            parse_local_addresses(text),
        ) == ((), (), ())


def test_command_lines_become_short_process_names() -> None:
    """As people call them."""
    dray = ["/opt/dray/bin/python", "/usr/local/bin/dray", "node", "run", "--name", "n1"]
    assert process_display_name(dray) == "dray node run"
    assert process_display_name(["python", "-P", "-m", "dray.cli", "run"]) == "dray run"
    assert process_display_name(["etcd", "--config-file=/etc/dray/etcd.yaml"]) == "dray's etcd"
    assert process_display_name(["nginx: master process /usr/sbin/nginx"]) == "nginx"
    assert (
        process_display_name(["sshd: /usr/sbin/sshd -D [listener] 0 of 10-100 startups"]) == "sshd"
    )
    assert process_display_name(["/usr/bin/docker-proxy", "-proto", "tcp"]) == "docker-proxy"
    assert process_display_name([]) == ""


def test_the_outgoing_interface_is_the_default_routes_or_the_only_one() -> None:
    """It is the default route's, or the only interface that is not for containers."""
    own = HostRoute("192.0.2.0/24", "eth0", is_on_link=True)
    bridge = HostRoute("172.17.0.0/16", "docker0", is_on_link=True)
    second = HostRoute("198.51.100.0/24", "eth1", is_on_link=True)
    default = HostRoute("default", "eth1", is_on_link=False)
    assert default_interface([bridge, own]) == "eth0"
    assert default_interface([own, bridge, second]) == ""
    assert default_interface([own, second, default]) == "eth1"
    assert default_interface([]) == ""
