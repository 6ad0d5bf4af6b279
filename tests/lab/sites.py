"""Puts hosts behind a NAT router, as at home or in another cloud.

A router is a network namespace. Its uplink is a port of the lab's switch; the hosts' ports move to
its own bridge. All sites have the same private range, as real ones often do.
"""

import time
from collections.abc import Sequence
from typing import Final

from tests.lab import network
from tests.lab.host import Host
from tests.lab.lab import Lab
from tests.lab.process import run
from tests.lab.wait import wait_for

FIRST_ADDRESS: Final = 220  # last byte of the first router's public address
GATEWAY: Final = "192.168.1.1"
# `random` gives every connection another public port, which defeats hole punching.
RULES: Final = """
table ip router {{
    chain input {{ type filter hook input priority 0; iifname "wan" drop; }}
    chain forward {{ type filter hook forward priority 0; iifname "wan" ct state new drop; }}
    chain out {{ type nat hook postrouting priority 100; oifname "wan" masquerade {random}; }}
}}
"""


class Router:
    """The router of one site. It ends with the lab."""

    def __init__(
        self,
        lab: Lab,
        number: int,
        hosts: Sequence[Host],
        *,
        translates_ports: bool = True,
        delay_ms: int = 0,
        loss_percent: float = 0.0,
    ) -> None:
        """Move running hosts behind it.

        Args:
            lab: Their lab.
            number: Of the site, from 0 to 15.
            hosts: They get addresses in 192.168.1.0/24, until their next boot.
            translates_ports: Otherwise a source port is kept where it is free.
            delay_ms: Of the uplink, each way; it needs the package vde2.
            loss_percent: Likewise.
        """
        self.lab, self.number = lab, number
        self.address = str(network.subnet(lab.number)[FIRST_ADDRESS + number])
        holder = "unshare --net sh -c 'echo $$; exec sleep infinity >&- 2>&-' &"
        self.pid = int(self._start(holder))
        self._add_uplink(delay_ms, loss_percent)
        self.run("ip link set lo up; sysctl -qw net.ipv4.ip_forward=1")
        self.run("sysctl -qw net.bridge.bridge-nf-call-iptables=0 || true")
        self.run(f"ip link add lan up type bridge; ip address add {GATEWAY}/24 dev lan")
        self._connect()
        rules = RULES.format(random="random" if translates_ports else "")
        network.tool(self.pid, ["nft", "-f", "-"], rules)
        for host in hosts:
            self.attach(host)

    def _start(self, script: str) -> str:
        """Run a script in the switch's cgroup, so that what it leaves running ends with the lab."""
        return run(["sh", "-c", script], self.lab.switch_place()).stdout

    def _on_switch(self, script: str) -> str:
        return network.tool(self.lab.switch.pid, ["sh", "-ec", script])

    def run(self, script: str) -> str:
        """Run a shell script on the router."""
        return network.tool(self.pid, ["sh", "-ec", script])

    def _add_uplink(self, delay_ms: int, loss_percent: float) -> None:
        outer, inner = f"site{self.number}", f"wan{self.number}"
        if delay_ms or loss_percent:
            wire = f"wirefilter -d {delay_ms} -l {loss_percent}"
            pipe = f"dpipe vde_plug tap://{outer} = {wire} = vde_plug tap://{inner}"
            self._start(f"{pipe} >/dev/null 2>&1 &")
            wait_for(
                lambda: all(name in self._on_switch("ip link") for name in (outer, inner)),
                "the wire has its two ends",
                deadline_s=10.0,
            )
        else:
            self._on_switch(f"ip link add {outer} type veth peer name {inner}")
        self._on_switch(f"ip link set {outer} master br0 up; ip link set {inner} netns {self.pid}")
        self.run(f"ip link set {inner} name wan")

    def _connect(self) -> None:
        self.run(
            f"ip address add {self.address}/24 dev wan; ip link set wan up; "
            f"ip route add default via {self.lab.switch_address}"
        )

    def attach(self, host: Host, last_byte: int = 0) -> None:
        """Connect a host to this router; again with `last_byte`, give it another address."""
        port = network.port(host.index)
        if not last_byte:
            self._on_switch(f"ip link set {port} netns {self.pid}")
            self.run(f"ip link set {port} master lan up")
        host.address = f"192.168.1.{last_byte or 10 + host.index}"
        commands = (
            f"ip -4 address flush dev eth0; ip address add {host.address}/24 dev eth0; "
            f"ip route replace default via {GATEWAY}"
        )
        network.tool(host.init_pid, ["sh", "-ec", commands])

    def restart(self, away_s: float = 0.0, *, changes_address: bool = False) -> None:
        """Lose the uplink for a while, and all translations with it."""
        self.run("ip address flush dev wan; ip link set wan down")  # masquerading forgets then
        time.sleep(away_s)
        if changes_address:
            last_byte = int(self.address.rpartition(".")[2])
            self.address = str(
                network.subnet(self.lab.number)[
                    last_byte + (16 if last_byte < FIRST_ADDRESS + 16 else -16)
                ]
            )
        self._connect()
