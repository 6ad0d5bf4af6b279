"""Plans the accept rules that dray's traffic needs in the host's other firewall chains.

An accept in dray's table does not override a drop in another table. So dray's filter decides first
(`ruleset.py`), and a few accept rules in other chains let the permitted packets through:

- `FORWARD`: packets to containers and through the tunnel; see `forward_rules.py`.
- `INPUT`: DNS queries from containers and pings from other nodes, which ufw would drop, and the
  tunnel's packets after WireGuard has decrypted them, with gossip of nodes behind NAT.
- `PREROUTING` of the `raw` table: Docker 28.2 and later drops packets to a container's address
  that do not come from its bridge. New networks are created without that drop (`is_open`);
  networks created by an older engine need the accept rule.
- Two chains of Docker's nftables backend, for those older networks. Docker rewrites them when
  containers start and stop, and the next check adds the rules again.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from dray.cluster.ports import GOSSIP_PORT, NODE_UDP_PORTS, TUNNEL_PORT, WIREGUARD_PORTS
from dray.node.network.core.forward_rules import DRAY_FORWARD_RULES
from dray.node.network.core.observed import ObservedNetwork
from dray.node.network.core.steps import RepairStep, RepairStepKind
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME, AddressLayout
from dray.node.network.core.wireguard import INTERFACE_PREFIX

DOCKER_NFT_TABLE: Final = "docker-bridges"  # of Docker's nftables backend
DOCKER_RAW_CHAIN: Final = "raw-PREROUTING"
_DOCKER_FORWARD_CHAIN: Final = f"filter-forward-in__{BRIDGE_NAME}"
_DNS_PORT: Final = 53
_DECRYPTED_MATCH: Final = f"INPUT -i {INTERFACE_PREFIX}+ -p udp -m udp --dport {TUNNEL_PORT}"
_MESH_INPUT_MATCHES: Final = tuple(
    f"INPUT -i {INTERFACE_PREFIX}+ -p {match}"
    for match in (
        *(f"udp -m udp --dport {port}" for port in (*NODE_UDP_PORTS, *WIREGUARD_PORTS)),
        f"tcp -m tcp --dport {GOSSIP_PORT}",
    )
)
# What `plan_accept_rules` has added for whichever subnet the node had, as `iptables -S` prints it.
_DRAY_RULE_PATTERN: Final = re.compile(
    rf"-A (?:INPUT -d \S+ -i {BRIDGE_NAME} -p (?:udp -m udp|tcp -m tcp) --dport {_DNS_PORT}"
    rf"|INPUT -d \S+ -i {TUNNEL_NAME} -p icmp -m icmp --icmp-type 8"
    rf"|{'|'.join(map(re.escape, (_DECRYPTED_MATCH, *_MESH_INPUT_MATCHES)))}"
    rf"|PREROUTING -d \S+ -i {TUNNEL_NAME}) -j ACCEPT"
)
_DRAY_RULE_HANDLE_PATTERN: Final = re.compile(
    rf'iifname "{TUNNEL_NAME}" ip daddr \S+ accept # handle (\d+)'
)


def plan_accept_rules(layout: AddressLayout, observed: ObservedNetwork) -> Iterator[RepairStep]:
    """Yield steps for the rules that are missing in the host's other firewall chains."""
    yield from _plan_input_rules(layout, observed)
    network = observed.docker_network
    if network is not None and not network.is_nat_unprotected:
        yield from _plan_docker_accept_rules(layout, observed)


def plan_wireguard_accept_rule(observed: ObservedNetwork) -> Iterator[RepairStep]:
    """Yield a step if the host's firewall may drop the tunnel's decrypted packets."""
    if f"-A {_DECRYPTED_MATCH} -j ACCEPT" not in observed.input_rules:
        problem = "the host's firewall does not accept decrypted packets of the tunnel"
        yield RepairStep(RepairStepKind.ACCEPT_RULE, f"-I {_DECRYPTED_MATCH} -j ACCEPT", problem)


def plan_mesh_accept_rules(observed: ObservedNetwork) -> Iterator[RepairStep]:
    """Yield steps if the host's firewall may drop what nodes behind NAT send inside WireGuard."""
    problem = "the host's firewall does not accept packets of nodes behind NAT"
    for match in _MESH_INPUT_MATCHES:
        if f"-A {match} -j ACCEPT" not in observed.input_rules:
            yield RepairStep(RepairStepKind.ACCEPT_RULE, f"-I {match} -j ACCEPT", problem)


def _plan_input_rules(layout: AddressLayout, observed: ObservedNetwork) -> Iterator[RepairStep]:
    gateway = f"-d {layout.gateway}/32"
    dns_problem = "the host's firewall does not accept containers' DNS queries"
    for rule, problem in (
        (
            f"{gateway} -i {BRIDGE_NAME} -p udp -m udp --dport {_DNS_PORT} -j ACCEPT",
            f"{dns_problem} (UDP)",
        ),
        (
            f"{gateway} -i {BRIDGE_NAME} -p tcp -m tcp --dport {_DNS_PORT} -j ACCEPT",
            f"{dns_problem} (TCP)",
        ),
        (
            f"{gateway} -i {TUNNEL_NAME} -p icmp -m icmp --icmp-type 8 -j ACCEPT",
            "the host's firewall does not accept other nodes' pings through the tunnel",
        ),
    ):
        if f"-A INPUT {rule}" not in observed.input_rules:
            yield RepairStep(RepairStepKind.ACCEPT_RULE, f"-I INPUT {rule}", problem)


def _plan_docker_accept_rules(
    layout: AddressLayout, observed: ObservedNetwork
) -> Iterator[RepairStep]:
    problem = "Docker drops what other nodes send to containers of this node"
    if observed.raw_prerouting_rules is not None:
        rule = f"PREROUTING -d {layout.subnet} -i {TUNNEL_NAME} -j ACCEPT"
        if f"-A {rule}" not in _rules_before(observed.raw_prerouting_rules, "-j DROP"):
            yield RepairStep(RepairStepKind.ACCEPT_RULE, f"-t raw -I {rule}", problem)
    for chain, rule in (
        (DOCKER_RAW_CHAIN, f'iifname "{TUNNEL_NAME}" ip daddr {layout.subnet} accept'),
        (_DOCKER_FORWARD_CHAIN, "accept"),
    ):
        rules = observed.docker_chains.get(chain)
        if rules is not None and rule not in map(str.strip, rules.splitlines()):
            command = f"insert rule ip {DOCKER_NFT_TABLE} {chain} {rule}"
            yield RepairStep(RepairStepKind.DOCKER_NFT_RULE, command, f"{problem} ({chain})")


def _rules_before(rules: Sequence[str], end: str) -> Sequence[str]:
    """Return the rules before the first one that ends with `end`."""
    index = next((index for index, rule in enumerate(rules) if rule.endswith(end)), len(rules))
    return rules[:index]


def find_dray_rules(rules: Iterable[str]) -> list[str]:
    """Return dray's own rules among iptables rules; see `ObservedNetwork`."""
    return [
        rule for rule in rules if rule in DRAY_FORWARD_RULES or _DRAY_RULE_PATTERN.fullmatch(rule)
    ]


def find_dray_rule_handles(listing: str) -> list[int]:
    """Return the handles of dray's rules in `DOCKER_RAW_CHAIN`, from `nft -a list chain`."""
    return [int(match[1]) for match in _DRAY_RULE_HANDLE_PATTERN.finditer(listing)]
