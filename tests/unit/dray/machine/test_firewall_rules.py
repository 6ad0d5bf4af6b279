"""The administrator's firewall: what it drops, and commands that open ports."""

from __future__ import annotations

import pytest

from dray.machine.core.firewall_rules import (
    find_blocked_ports,
    find_default_drop_chains,
    open_ports_command,
)

ALL = ("7400/tcp", "7401/tcp", "7401/udp")
RULESET = """table ip filter {
\tchain INPUT {
\t\ttype filter hook input priority filter; policy drop;
\t}
}
table inet filter {
\tchain input {
\t\ttype filter hook input priority filter; policy drop;
\t\tiif "lo" accept
\t}

\tchain forward {
\t\ttype filter hook forward priority filter; policy accept;
\t}
}
table inet office {
\tchain way {
\t\ttype filter hook forward priority 10; policy drop;
\t}
}
"""


def test_chains_with_a_drop_policy_are_detected() -> None:
    """Those whose policy is to drop, but iptables' own, in which accepts of others count."""
    assert find_default_drop_chains(RULESET, "input") == ("inet filter input",)
    assert find_default_drop_chains(RULESET, "forward") == ("inet office way",)


@pytest.mark.parametrize(
    ("tools", "said"),
    [
        (("ufw",), "ufw allow 1/tcp && ufw allow 2/udp"),
        (
            ("firewalld",),
            "firewall-cmd --permanent --add-port=1/tcp --add-port=2/udp && firewall-cmd --reload",
        ),
    ],
)
def test_port_opening_commands_match_the_firewall_in_use(tools: tuple[str, ...], said: str) -> None:
    """Those of the tool that is in use; of both while nobody knows."""
    assert open_ports_command(("1/tcp", "2/udp"), tools) == said
    assert said in open_ports_command(("1/tcp", "2/udp"))


def test_one_ufw_rule_opens_several_ports_of_a_protocol() -> None:
    """One rule of ufw opens them all."""
    said = open_ports_command(("7400/tcp", "7401/udp", "7401/tcp"), ("ufw",))
    assert said == "ufw allow 7400,7401/tcp && ufw allow 7401/udp"


@pytest.mark.parametrize(
    ("tool", "said", "closed"),
    [
        ("ufw", "Status: active\n", ALL),
        ("ufw", "7400:7401/tcp              ALLOW       192.0.2.0/24\n", ("7401/udp",)),
        ("ufw", "22,7401                    ALLOW       Anywhere\n", ("7400/tcp",)),
        ("ufw", "192.0.2.1 7400/tcp         ALLOW IN    Anywhere\n", ("7401/tcp", "7401/udp")),
        ("ufw", "Anywhere on eth1           ALLOW       192.0.2.0/24\n", ()),
        ("ufw", "Anywhere                   ALLOW OUT   Anywhere\n", ALL),
        ("ufw", "7400/tcp (v6)              ALLOW       Anywhere (v6)\n", ALL),
        ("ufw", "7400/tcp                   DENY        Anywhere\n", ALL),
        ("ufw", "OpenSSH                    ALLOW       Anywhere\n", ALL),
        ("firewalld", "7400-7401/tcp 4790/udp\n", ("7401/udp",)),
        ("firewalld", "\n", ALL),
    ],
)
def test_ports_without_a_rule_are_reported_as_blocked(
    tool: str, said: str, closed: tuple[str, ...]
) -> None:
    """Those without a rule; who may use the rule does not count."""
    assert find_blocked_ports(ALL, tool, said) == closed
