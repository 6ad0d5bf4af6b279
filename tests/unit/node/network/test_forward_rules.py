"""dray's accept rules never override those of the administrator, in any order of events."""

from __future__ import annotations

import itertools

import pytest

from dray.node.network.core.forward_rules import plan_forward_rules
from dray.node.network.core.ipv6_port_rules import plan_port_jumps

USER, DOCKER, OLD_DOCKER = "-j DOCKER-USER", "-j DOCKER-FORWARD", "-j DOCKER-ISOLATION-STAGE-1"
CLUSTER = [
    "-i dray-vx -j ACCEPT",
    "-i dray0 -o dray-vx -j ACCEPT",
    "-i dray0 -o dray0+ -j ACCEPT",
]
INBOUND = ["-o dray0 -j ACCEPT", "-o dray-vx -j ACCEPT"]
EGRESS = "-i dray0 -j ACCEPT"
DROP = "-i eth0 -p tcp -j DROP"
PORTS = "-o docker0 -j DOCKER"
NO_ICC = "-i br-1 -o br-1 -j DROP"


def repair(rules, user_rules=(), **options):
    """Return the chain after the plan, which must leave nothing to do."""
    chain = [f"-A FORWARD {rule}" for rule in rules]
    for step in plan_forward_rules(tuple(chain), user_rules, **options):
        verb, _, rest = step.command.split(maxsplit=2)
        if verb == "-D":
            chain.remove(f"-A FORWARD {rest}")
        else:
            number, rule = rest.split(maxsplit=1)
            assert int(number) <= len(chain) + 1
            chain.insert(int(number) - 1, f"-A FORWARD {rule}")
    assert not list(plan_forward_rules(chain, user_rules, **options))
    return [rule.removeprefix("-A FORWARD ") for rule in chain]


def test_repair_puts_inbound_accept_rules_after_docker_user_from_any_order() -> None:
    """A reload or a reboot can leave the rules in any order."""
    for order in itertools.permutations([USER, DOCKER, DROP, CLUSTER[0], *INBOUND]):
        chain = repair(order)
        first = chain.index(INBOUND[0])
        assert chain.index(CLUSTER[-1]) < chain.index(USER) < first
        assert chain.index(DROP) < first or chain.index(DOCKER) < chain.index(DROP)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([USER, DOCKER, "-j REJECT"], [USER, *INBOUND, DOCKER, "-j REJECT"]),
        ([USER, OLD_DOCKER, NO_ICC, PORTS], [USER, *INBOUND, OLD_DOCKER, NO_ICC, PORTS]),
        ([USER, OLD_DOCKER, DROP, PORTS], [USER, OLD_DOCKER, DROP, *INBOUND, PORTS]),
        ([USER], [USER, *INBOUND, EGRESS]),  # Docker was switched to nftables
        ([*INBOUND, EGRESS, "-j ufw-forward"], ["-j ufw-forward", *INBOUND, EGRESS]),
    ],
)
def test_inbound_accept_rules_are_inserted_just_before_dockers_port_rules(before, after) -> None:
    """Rules that Docker's ports pass come first, and no others."""
    assert repair(before) == [*CLUSTER, *after]


def test_repair_adds_jumps_to_docker_user_if_dockers_own_jump_is_missing() -> None:
    """A reload of the whole table removes that jump."""
    jumps = [rule.replace("ACCEPT", "DOCKER-USER") for rule in (*INBOUND, EGRESS)]
    assert repair([], [f"-A DOCKER-USER {DROP}"]) == [*CLUSTER, *jumps, *INBOUND, EGRESS]


def test_only_the_rules_that_an_earlier_release_wrote_to_docker_user_are_removed() -> None:
    """They accept before the administrator's rules can drop."""
    forward_rules = [f"-A FORWARD {rule}" for rule in repair([USER, DOCKER])]
    user_rules = [f"-A DOCKER-USER {rule}" for rule in (INBOUND[0], DROP)]
    steps = plan_forward_rules(forward_rules, user_rules)
    assert [step.command for step in steps] == [f"-D DOCKER-USER {INBOUND[0]}"]


def test_the_ipv6_egress_rule_is_moved_after_the_docker_user_jump() -> None:
    """Earlier releases accepted it at the top."""
    chain = repair([EGRESS, INBOUND[0], USER, DOCKER], is_ipv6=True)
    assert chain == [*CLUSTER, USER, *INBOUND, EGRESS, DOCKER]


def test_proxy_ports_jump_to_docker_user_only_if_the_input_policy_is_accept() -> None:
    """The jumps stay last in INPUT, and go with the ports or the policy."""
    listeners = [("tcp", "::", port) for port in range(1, 17)] + [("udp", "2001:db8::1", 53)]
    assert plan_port_jumps("-P INPUT ACCEPT\n-A DOCKER-USER -j RETURN", listeners) == []
    listing = f"-P INPUT ACCEPT\n-A DOCKER-USER {DROP}\n"
    jumps = plan_port_jumps(listing, [*listeners, ("tcp", "::x", 1)])
    assert len(jumps) == 3
    listing += "\n".join(jumps)
    removals = [f"-D{jump[2:]}" for jump in jumps]
    assert plan_port_jumps(listing, listeners) == []
    assert plan_port_jumps(listing, [], keeps_others=True) == []
    assert plan_port_jumps(listing, []) == removals
    assert plan_port_jumps(listing.replace("INPUT ACCEPT", "INPUT DROP"), listeners) == removals
    assert plan_port_jumps(f"{listing}\n-A INPUT -j DROP", listeners) == [*removals, *jumps]
