"""dray recognizes its own firewall rules among those of Docker and the administrator."""

from __future__ import annotations

from dray.node.network.core.accept_rules import (
    find_dray_rule_handles,
    find_dray_rules,
    plan_accept_rules,
)
from dray.node.network.core.forward_rules import plan_forward_rules
from dray.node.network.core.observed import DockerNetwork, ObservedNetwork
from dray.node.network.core.table.ruleset import AddressLayout

LAYOUT = AddressLayout("10.192.2.0/23", "10.192.0.0/11", "10.224.0.0/16")
NETWORK = DockerNetwork("10.192.2.0/23", "10.192.2.1", "dray0", 1450, masquerades=False)
OTHERS = [
    "-A FORWARD -i dray0 ! -o dray0 -j ACCEPT",
    "-A FORWARD -i dray0 -o dray0 -j ACCEPT",
    "-A FORWARD -o dray0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    "-A DOCKER-FORWARD -i dray0 -j ACCEPT",
    "-A INPUT -i dray0 -p tcp -m tcp --dport 22 -j ACCEPT",
    "-A INPUT -d 10.192.2.1/32 -i eth0 -p udp -m udp --dport 53 -j ACCEPT",
    "-A PREROUTING -d 10.192.2.9/32 ! -i dray0 -j DROP",
]


def test_find_dray_rules_returns_exactly_the_rules_that_dray_adds() -> None:
    """Whichever chain it is for, and whatever other rules lie around it."""
    observed = ObservedNetwork({}, (), {}, docker_network=NETWORK, raw_prerouting_rules=())
    added = [
        f"-A {step.command.partition('-I ')[2]}" for step in plan_accept_rules(LAYOUT, observed)
    ]
    forward = plan_forward_rules((), ("-A DOCKER-USER -j DROP",), has_mesh=True)
    added += [f"-A FORWARD {step.command.split(maxsplit=3)[3]}" for step in forward]
    added += ["-A DOCKER-USER -o dray0 -j ACCEPT"]  # of an earlier release
    assert len(added) == 4 + 10 + 1
    assert find_dray_rules([*OTHERS, *added]) == added


def test_only_drays_rules_are_found_in_dockers_chain() -> None:
    """They are removed by their handles; Docker's stay."""
    listing = """table ip docker-bridges {
	chain raw-PREROUTING { # handle 7
		iifname "dray-vx" ip daddr 10.192.2.0/23 accept # handle 31
		ip daddr 10.192.2.9 iifname != "dray0" counter packets 0 bytes 0 drop # handle 12
	}
}"""
    assert find_dray_rule_handles(listing) == [31]
